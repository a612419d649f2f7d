//! A client that writes to every region and reads from it, all the time.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use esker_client::KvClient;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::leaders::{REGIONS, prefix};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// Between two rounds: steady, and not as much as the machine can do.
const PAUSE: Duration = Duration::from_millis(5);

/// Keys in each region.
const KEYS: u64 = 100;

/// What one region's client saw.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Writes that were acknowledged, each of which was read after that.
    pub rounds: u64,
    /// The slowest of them, and the slowest read.
    pub write: Duration,
    pub read: Duration,
    pub errors: Vec<String>,
}

/// Ends when it is dropped.
pub struct Traffic {
    seen: Arc<[Mutex<Seen>; REGIONS]>,
    _clients: JoinSet<()>,
}

impl Traffic {
    /// Begins, and waits until every region has served some of it.
    pub async fn start(client: &KvClient) -> Self {
        let seen: Arc<[Mutex<Seen>; REGIONS]> = Arc::default();
        let mut clients = JoinSet::new();
        for region in 0..REGIONS {
            clients.spawn(work(client.clone(), region, seen.clone()));
        }
        let traffic = Traffic { seen, _clients: clients };
        traffic.goes_on().await;
        traffic.take();
        traffic
    }

    /// Waits until every region has served some more of it.
    pub async fn goes_on(&self) {
        const MIN_OPERATIONS: u64 = 20;
        let rounds = || self.seen.iter().map(|seen| seen.lock().rounds).collect::<Vec<_>>();
        let before = rounds();
        eventually("every region is written to and read", MAX_WAIT, async || {
            let now = rounds();
            let is_enough =
                before.iter().zip(&now).all(|(before, now)| *now >= before + MIN_OPERATIONS);
            if is_enough { Ok(()) } else { Err(format!("{before:?}, then {now:?}")) }
        })
        .await;
    }

    /// What each region's client saw since the last call.
    pub fn take(&self) -> Vec<Seen> {
        let seen: Vec<Seen> = self.seen.iter().map(|seen| mem::take(&mut *seen.lock())).collect();
        for (region, seen) in seen.iter().enumerate() {
            assert_eq!(seen.errors, [""; 0], "an error reached a client of region {region}");
        }
        seen
    }
}

async fn work(client: KvClient, region: usize, seen: Arc<[Mutex<Seen>; REGIONS]>) {
    for number in 0..=u64::MAX {
        let key = format!("{}{}", prefix(region), number % KEYS);
        let value = number.to_string();
        let began = Instant::now();
        let written = client.put(key.clone(), value.clone()).await;
        let (write, began) = (began.elapsed(), Instant::now());
        let found = client.get(key.clone()).await;
        let read = began.elapsed();
        {
            let mut seen = seen[region].lock();
            seen.write = seen.write.max(write);
            seen.read = seen.read.max(read);
            match (written, found) {
                (Ok(()), Ok(Some(found))) if found == value => seen.rounds += 1,
                (written, found) => {
                    seen.errors.push(format!("{key} = {value}: {written:?}, then {found:?}"));
                }
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
