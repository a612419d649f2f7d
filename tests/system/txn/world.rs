//! A cluster with three regions on three leaders, and clients whose requests a test can watch,
//! change and lose.

use std::sync::Arc;
use std::time::Duration;

use esker::{AdminClient, Bytes, Cluster, ClusterOptions, KvClient, TxnClient, TxnOptions};
use esker_model::{StoreId, Timestamp, memcomparable};
use esker_rpc::channel;
use esker_rpc::proto::kvrpcpb::GetLockWaitInfoRequest;
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use esker_rpc::service::{Caller, Reply, Request, ResponseFuture, StoreService};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::common::eventually;
use crate::common::operator::Operator;
use crate::common::process::MAX_WAIT;

/// The time to live of locks that a test waits out.
pub const TTL: Duration = Duration::from_millis(600);

pub struct World {
    pub cluster: Cluster,
    pub client: TxnClient,
    stores: Vec<(StoreId, TikvClient<Channel>)>,
}

/// A key in each of the three regions.
pub fn spread(name: &str) -> [Bytes; 3] {
    ["a", "m", "t"].map(|region| format!("{region}/{name}").into())
}

pub fn some(value: &'static str) -> Option<Bytes> {
    Some(value.into())
}

/// The options of the three kinds of commit, for keys in several regions or in one.
pub fn options(async_commit: bool, one_phase: bool, pessimistic: bool) -> TxnOptions {
    TxnOptions { async_commit, one_phase, pessimistic, lock_ttl: TTL, ..TxnOptions::default() }
}

impl World {
    pub async fn start() -> World {
        let cluster = Cluster::start(ClusterOptions::default()).await.expect("the cluster starts");
        let operator = Operator::connect(&[cluster.placement_address().to_owned()]).await;
        let bounds = [b"m", b"t"].map(|bound| memcomparable::encode(bound));
        operator.split(bounds.into(), 3, MAX_WAIT).await;
        let admin = AdminClient::new(cluster.placement().clone());
        let mut stores = Vec::new();
        let known = cluster.placement().calls().get_stores(true).await.expect("placement responds");
        for (store, key) in known.into_iter().zip(spread("")) {
            let found =
                cluster.placement().calls().region_by_key(memcomparable::encode(&key)).await;
            let region = found.expect("placement responds").expect("a region").region.id;
            admin.transfer_leader(region, StoreId(store.id), MAX_WAIT).await.expect("it leads");
            let channel = channel::connect(&store.address).await.expect("the store listens");
            stores.push((StoreId(store.id), TikvClient::new(channel)));
        }
        let client = cluster.txn_client().await.expect("a client");
        World { cluster, client, stores }
    }

    /// A client each of whose requests to a store is delivered as `rule` chooses.
    pub fn tapped(
        &self,
        deadline: Duration,
        rule: impl FnMut(&mut Request) -> Delivery + Send + 'static,
    ) -> (TxnClient, Arc<Tap>) {
        let tap = Arc::new(Tap {
            rule: Mutex::new(Box::new(rule)),
            edit: Mutex::new(Box::new(|_| {})),
            seen: Default::default(),
        });
        let stores = self.stores.iter().cloned().map(|(id, store)| {
            Arc::new(Tapped { id, store, tap: Arc::clone(&tap) }) as Arc<dyn StoreService>
        });
        let kv = KvClient::new(self.cluster.placement().clone(), stores).with_deadline(deadline);
        (TxnClient::new(kv), tap)
    }

    /// Sends a request that a tap has held back.
    pub async fn deliver(&self, store: u64, request: Request) -> Reply {
        let found = self.stores.iter().find(|(id, _)| id.0 == store).expect("a store");
        request.send_alone(&mut found.1.clone()).await.expect("the store responds")
    }

    pub async fn write(&self, keys: &[Bytes], value: &'static str) -> Timestamp {
        let mut txn = self.client.begin_optimistic().await.expect("a timestamp");
        for key in keys {
            txn.put(key.clone(), value).await.expect("it is kept");
        }
        let commit = txn.commit().await.expect("nobody else writes them");
        self.client.flush().await;
        commit
    }

    /// The values of keys, as of now.
    pub async fn read(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        let now = self.client.snapshot(self.client.timestamp().await.expect("a timestamp"));
        let pairs = now.batch_get(keys.to_vec()).await.expect("they are read");
        let value = |key| pairs.iter().find(|pair| pair.0 == key).map(|pair| pair.1.clone());
        keys.iter().map(value).collect()
    }

    /// Returns when a store has queued a request of this transaction.
    pub async fn queued(&self, txn: Timestamp) {
        eventually("the transaction waits for a lock", MAX_WAIT, async || {
            for (_, store) in &self.stores {
                let waits =
                    store.clone().get_lock_wait_info(GetLockWaitInfoRequest::default()).await;
                let waits = waits.expect("the store responds").into_inner().entries;
                if waits.iter().any(|wait| wait.txn == txn.0) {
                    return Ok(());
                }
            }
            Err("no store says so".to_owned())
        })
        .await;
    }

    /// Returns when placement's clock has passed the locks that were written with [`TTL`] until now.
    pub async fn locks_expire(&self) {
        let now = async || self.client.timestamp().await.expect("a timestamp").physical();
        // A lock counts from its transaction's start by two clocks, which tick at other moments.
        let until = now().await + TTL.as_millis() as u64 * 5 / 4;
        let passed = async || if now().await > until { Ok(()) } else { Err("not yet".to_owned()) };
        eventually("the time to live is over", MAX_WAIT, passed).await;
    }

    pub async fn stop(self) {
        self.cluster.stop().await;
    }
}

/// What happens to a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    Arrives,
    /// It is carried out, and the connection breaks before the response.
    ResponseIsLost,
    /// The connection breaks before it arrives.
    IsLost,
    /// It does not arrive, and its sender hears nothing.
    Vanishes,
}

pub type Rule = Box<dyn FnMut(&mut Request) -> Delivery + Send>;
pub type Edit = Box<dyn FnMut(&mut Reply) + Send>;

pub struct Tap {
    pub rule: Mutex<Rule>,
    /// Changes a reply on its way to the client.
    pub edit: Mutex<Edit>,
    pub seen: watch::Sender<Seen>,
}

#[derive(Default)]
pub struct Seen {
    /// Requests that a store has served, with that store.
    pub served_requests: Vec<(u64, Request, Reply)>,
    /// Those that have not arrived.
    pub held: Vec<(u64, Request)>,
    pub in_flight: usize,
}

impl Tap {
    pub async fn until(&self, is_so: impl FnMut(&Seen) -> bool) {
        let mut seen = self.seen.subscribe();
        let waited = tokio::time::timeout(MAX_WAIT, seen.wait_for(is_so)).await;
        assert!(waited.is_ok(), "the client does not get that far");
    }

    /// The names of the requests that were served since the last call, without heartbeats.
    pub fn served(&self) -> Vec<&'static str> {
        let mut names = Vec::new();
        self.seen.send_modify(|seen| {
            let served_requests =
                seen.served_requests.drain(..).filter(|(.., reply)| is_served(reply));
            names.extend(served_requests.map(|(_, request, _)| request.name()));
        });
        names.retain(|name| *name != "TxnHeartBeat");
        names
    }
}

/// Whether a reply has no region error. Leaders may move at any time, and the client then asks again.
pub fn is_served(reply: &Reply) -> bool {
    format!("{reply:?}").contains("region_error: None")
}

struct Tapped {
    id: StoreId,
    store: TikvClient<Channel>,
    tap: Arc<Tap>,
}

impl StoreService for Tapped {
    fn store_id(&self) -> StoreId {
        self.id
    }

    fn handle(&self, mut request: Request, _: Caller) -> ResponseFuture {
        let (id, mut store, tap) = (self.id.0, self.store.clone(), Arc::clone(&self.tap));
        let broken = || Status::unavailable("the test has closed the connection");
        let delivery = (tap.rule.lock())(&mut request);
        if let Delivery::IsLost | Delivery::Vanishes = delivery {
            tap.seen.send_modify(|seen| seen.held.push((id, request)));
            return match delivery {
                Delivery::IsLost => Box::pin(std::future::ready(Err(broken()))),
                _ => Box::pin(std::future::pending()),
            };
        }
        tap.seen.send_modify(|seen| seen.in_flight += 1);
        // It goes on when its sender dies.
        let sent = tokio::spawn(async move {
            let mut reply = request.clone().send_alone(&mut store).await;
            if let Ok(reply) = &mut reply {
                (tap.edit.lock())(reply);
            }
            tap.seen.send_modify(|seen| {
                seen.in_flight -= 1;
                seen.served_requests.extend(reply.clone().ok().map(|reply| (id, request, reply)));
            });
            reply
        });
        Box::pin(async move {
            let reply = sent.await.map_err(|_| broken())??;
            if delivery == Delivery::ResponseIsLost && is_served(&reply) {
                Err(broken())
            } else {
                Ok(reply.into())
            }
        })
    }
}
