//! The calls: their names, the checks that every member makes, and their execution on the sequencer.

use std::sync::Arc;

use axum::response::Response;
use bytes::Bytes;
use esker_common::quota::Permit;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::task::JoinSet;

use super::grpc::{self, Requests, decode, encoded};
use super::{paced, placement_pairs};
use crate::election::{Caller, Observer};
use crate::error::{Error, Result};
use crate::eval::batch::{Command, Outcome};
use crate::eval::validate::{check_txn_elements, is_read_only, validate};
use crate::proto::etcdrestorepb::StepRequest;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request as Kv;
use crate::proto::etcdserverpb::response_op::Response as KvResponse;
use crate::proto::etcdserverpb::*;
use crate::proto::v3electionpb::*;
use crate::proto::v3lockpb::*;
use crate::quotas::SMALL_MESSAGE_BYTES;
use crate::recipe;
use crate::rights::Rights;
use crate::watch::Watches;

/// The maximum number of renewals of one stream that are served at once, so that they can share a
/// commit.
const MAX_CONCURRENT_RENEWALS: usize = 256;

pub const RANGE_PATH: &str = "/etcdserverpb.KV/Range";
pub const PUT_PATH: &str = "/etcdserverpb.KV/Put";
pub const TXN_PATH: &str = "/etcdserverpb.KV/Txn";
pub const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
pub const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

#[derive(Debug)]
pub enum Call {
    Kv(Kv),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    Lock(LockRequest),
    Unlock(UnlockRequest),
    Campaign(CampaignRequest),
    Proclaim(ProclaimRequest),
    Resign(ResignRequest),
    Leader(LeaderRequest),
    Observe(LeaderRequest),
    Restore(StepRequest),
    Status,
    Alarm(AlarmRequest),
    Watch,
    KeepAlive,
}

type Decoder = fn(&Bytes) -> Result<Call>;

/// The decoder of a method's only message. Unsupported methods are refused by name.
pub fn decoder(path: &str) -> Result<Decoder> {
    let decoder: Decoder = match path {
        RANGE_PATH => |it| decode(it).map(Kv::RequestRange).map(Call::Kv),
        PUT_PATH => |it| decode(it).map(Kv::RequestPut).map(Call::Kv),
        "/etcdserverpb.KV/DeleteRange" => |it| decode(it).map(Kv::RequestDeleteRange).map(Call::Kv),
        TXN_PATH => |it| {
            check_txn_elements(grpc::content(it))?;
            decode(it).map(Kv::RequestTxn).map(Call::Kv)
        },
        "/etcdserverpb.KV/Compact" => |it| decode(it).map(Call::Compact),
        "/etcdserverpb.Lease/LeaseGrant" => |it| decode(it).map(Call::Grant),
        "/etcdserverpb.Lease/LeaseRevoke" => |it| decode(it).map(Call::Revoke),
        "/etcdserverpb.Lease/LeaseTimeToLive" => |it| decode(it).map(Call::TimeToLive),
        "/etcdserverpb.Lease/LeaseLeases" => |_| Ok(Call::Leases),
        "/etcdserverpb.Maintenance/Status" => |_| Ok(Call::Status),
        "/etcdserverpb.Maintenance/Alarm" => |it| decode(it).map(Call::Alarm),
        "/v3lockpb.Lock/Lock" => |it| decode(it).map(Call::Lock),
        "/v3lockpb.Lock/Unlock" => |it| decode(it).map(Call::Unlock),
        "/v3electionpb.Election/Campaign" => |it| decode(it).map(Call::Campaign),
        "/v3electionpb.Election/Proclaim" => |it| decode(it).map(Call::Proclaim),
        "/v3electionpb.Election/Resign" => |it| decode(it).map(Call::Resign),
        "/v3electionpb.Election/Leader" => |it| decode(it).map(Call::Leader),
        "/v3electionpb.Election/Observe" => |it| decode(it).map(Call::Observe),
        "/etcdrestorepb.Restore/Step" => |it| decode(it).map(Call::Restore),
        _ => return Err(unserved(path)),
    };
    Ok(decoder)
}

fn unserved(path: &str) -> Error {
    let name: String = path.trim_start_matches('/').chars().take(80).collect();
    let instead = match name.split_once('/').unwrap_or_default() {
        ("etcdserverpb.Auth", _) => ": certificates carry roles; see `esker cert`",
        ("etcdserverpb.Cluster", _) | (_, "MoveLeader") => ": see `esker placement`",
        (_, "Snapshot") => ": see `esker backup`",
        (_, "Defragment") => ": the space of compacted revisions is reclaimed without it",
        (_, "RangeStream") => ": use Range with a limit",
        _ => "",
    };
    Error::Unsupported(format!("Esker does not serve etcd's {name}{instead}"))
}

impl Call {
    /// Whether the call may be repeated when its outcome is unknown.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Call::Kv(request) => is_read_only(request),
            Call::Lock(LockRequest { lease, .. })
            | Call::Campaign(CampaignRequest { lease, .. }) => *lease != 0,
            Call::TimeToLive(_)
            | Call::Leases
            | Call::Leader(_)
            | Call::Observe(_)
            | Call::Status => true,
            _ => false,
        }
    }

    /// The call's request, if it reads more than one key.
    pub fn as_scan(&self) -> Option<&Kv> {
        match self {
            Call::Kv(Kv::RequestRange(get)) if get.range_end.is_empty() => None,
            Call::Kv(request) if is_read_only(request) => Some(request),
            _ => None,
        }
    }

    /// Whether the call may run without a time limit.
    pub fn is_long(&self) -> bool {
        match self {
            Call::Compact(request) => request.physical,
            Call::Lock(_) | Call::Campaign(_) => true,
            other => other.is_stream(),
        }
    }

    pub fn is_stream(&self) -> bool {
        matches!(self, Call::Watch | Call::KeepAlive | Call::Observe(_))
    }

    /// The checks that need no data. They run on the member that the client called, so that its
    /// audit log names the client.
    pub fn check(&self, rights: &Rights) -> Result<()> {
        let check_name = |name: &[u8]| {
            let queue = recipe::queue(name);
            rights.check_keys(&queue.start, &queue.range_end())
        };
        let check_leader = |leader: &Option<LeaderKey>| {
            let leader = leader.as_ref().ok_or(Error::MissingLeaderKey)?;
            rights.check_write().and_then(|()| rights.check_keys(&leader.key, b""))
        };
        match self {
            Call::Kv(request) => {
                validate(request)?;
                rights.check_request(request)?;
                placement_pairs::check_not_named(request)
            }
            Call::Compact(_) => rights.check_compact(),
            Call::Grant(_) | Call::Revoke(_) | Call::KeepAlive => rights.check_write(),
            Call::Lock(LockRequest { name, .. }) | Call::Campaign(CampaignRequest { name, .. }) => {
                rights.check_write().and_then(|()| check_name(name))
            }
            Call::Unlock(request) => {
                rights.check_write().and_then(|()| rights.check_keys(&request.key, b""))
            }
            Call::Proclaim(ProclaimRequest { leader, .. })
            | Call::Resign(ResignRequest { leader }) => check_leader(leader),
            Call::Leader(request) | Call::Observe(request) => check_name(&request.name),
            Call::Alarm(request) if request.action() == AlarmAction::Activate => {
                Err(Error::Unsupported("Esker does not raise etcd's alarms".to_owned()))
            }
            // The table of methods already restricts this call to admins.
            Call::Restore(_) => Ok(()),
            Call::TimeToLive(_) | Call::Leases | Call::Status | Call::Alarm(_) | Call::Watch => {
                Ok(())
            }
        }
    }
}

/// The values that a member writes into the outermost header of each response.
#[derive(Clone, Copy)]
pub struct Stamp(pub ResponseHeader);

impl Stamp {
    pub fn at(self, revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..self.0 })
    }

    fn fill(self, header: &mut Option<ResponseHeader>) {
        *header = self.at(header.map_or(0, |header| header.revision));
    }
}

/// Fills in the header of a response, and encodes it.
macro_rules! stamped {
    ($stamp:expr, $response:expr, $permit:expr) => {{
        let mut response = $response;
        $stamp.fill(&mut response.header);
        encoded(&response, $permit)
    }};
}

/// Serves a call of one request and one response, other than those of `Maintenance`.
pub async fn unary(caller: &Caller, call: &Call, stamp: Stamp) -> Result<Bytes> {
    let Call::Kv(request) = call else { return Box::pin(other_unary(caller, call, stamp)).await };
    let (response, permit) = caller.sequencer.kv(request, &caller.rights.prefix).await?;
    Ok(match response {
        KvResponse::ResponseRange(response) => stamped!(stamp, response, permit),
        KvResponse::ResponsePut(response) => stamped!(stamp, response, permit),
        KvResponse::ResponseDeleteRange(response) => stamped!(stamp, response, permit),
        KvResponse::ResponseTxn(response) => stamped!(stamp, response, permit),
    })
}

/// Serves a scan in a separate task, so that it does not delay its connection. Dropping the future
/// cancels the scan.
pub async fn scan(caller: Caller, request: Kv, stamp: Stamp) -> Result<Bytes> {
    let mut task = JoinSet::new();
    task.spawn(metrics::scoped(async move { unary(&caller, &Call::Kv(request), stamp).await }));
    match task.join_next().await {
        Some(Ok(served)) => served,
        Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        _ => Err(Error::LeaderFailed),
    }
}

async fn other_unary(caller: &Caller, call: &Call, stamp: Stamp) -> Result<Bytes> {
    let (sequencer, prefix, free) = (&caller.sequencer, &caller.rights.prefix, Permit::default());
    Ok(match call {
        Call::Compact(request) => {
            let reply = sequencer.submit(Command::Compact(request.revision), prefix).await?;
            if request.physical {
                sequencer.reclaimed(request.revision).await?;
            }
            encoded(&CompactionResponse { header: stamp.at(reply.revision) }, free)
        }
        Call::Grant(request) => {
            let reply = sequencer
                .submit(Command::Grant { id: request.id, ttl: request.ttl }, prefix)
                .await?;
            let Outcome::Lease { id, ttl } = reply.outcome else {
                unreachable!("a grant makes a lease")
            };
            encoded(&LeaseGrantResponse { header: stamp.at(reply.revision), id, ttl }, free)
        }
        Call::Revoke(request) => {
            let header = stamp.at(sequencer.revoke(request.id, prefix).await?);
            encoded(&LeaseRevokeResponse { header }, free)
        }
        Call::TimeToLive(request) => {
            let (response, permit) = sequencer.time_to_live(*request, prefix).await?;
            stamped!(stamp, response, permit)
        }
        Call::Leases => {
            let (response, permit) = sequencer.leases(prefix).await?;
            stamped!(stamp, response, permit)
        }
        Call::Lock(request) => {
            let (leader, revision) = caller.campaign(&request.name, request.lease, None).await?;
            encoded(&LockResponse { header: stamp.at(revision), key: leader.key }, free)
        }
        Call::Unlock(request) => encoded(
            &UnlockResponse { header: stamp.at(caller.resign(&request.key, None).await?) },
            free,
        ),
        Call::Campaign(CampaignRequest { name, lease, value }) => {
            let (leader, revision) = caller.campaign(name, *lease, Some(value)).await?;
            encoded(&CampaignResponse { header: stamp.at(revision), leader: Some(leader) }, free)
        }
        Call::Proclaim(ProclaimRequest { leader, value }) => {
            let leader = leader.as_ref().ok_or(Error::MissingLeaderKey)?;
            let header = stamp.at(caller.proclaim(leader, value.clone()).await?);
            encoded(&ProclaimResponse { header }, free)
        }
        Call::Resign(ResignRequest { leader }) => {
            let leader = leader.as_ref().ok_or(Error::MissingLeaderKey)?;
            let header = stamp.at(caller.resign(&leader.key, Some(leader.rev)).await?);
            encoded(&ResignResponse { header }, free)
        }
        Call::Leader(request) => {
            let (leader, revision) = recipe::leader(caller, &recipe::queue(&request.name)).await?;
            let kv = Some(leader.ok_or(Error::NobodyElected)?);
            encoded(&LeaderResponse { header: stamp.at(revision), kv }, free)
        }
        Call::Restore(request) => encoded(&sequencer.restore(request).await?, free),
        other => unreachable!("{other:?} is not served here"),
    })
}

/// Serves a call with a stream of responses. It ends when the sequencer closes.
pub fn stream(
    caller: Caller,
    call: &Call,
    requests: Option<Requests>,
    stamp: Stamp,
) -> Result<Response> {
    let messages = match (call, requests) {
        (Call::Watch, Some(requests)) => watch(caller, requests, stamp)?,
        (Call::KeepAlive, Some(requests)) => keep_alive(caller, requests, stamp),
        (Call::Observe(request), _) => {
            let next = move |mut observer: Observer| async move {
                let (pair, revision) = observer.next().await?;
                let response = LeaderResponse { header: stamp.at(revision), kv: Some(pair) };
                Ok::<_, Error>(Some((encoded(&response, Permit::default()), observer)))
            };
            stream::try_unfold(Observer::new(caller, &request.name), next).boxed()
        }
        (other, _) => unreachable!("{other:?} has no stream"),
    };
    Ok(grpc::respond(messages))
}

fn watch(
    caller: Caller,
    requests: Requests,
    stamp: Stamp,
) -> Result<BoxStream<'static, Result<Bytes>>> {
    let quotas = &caller.sequencer.quotas;
    let (quota, wanted) = (Arc::clone(&quotas.events), Arc::clone(&quotas.events_wanted));
    let watches = Watches::new(caller.sequencer, caller.rights, requests.decoded())?;
    let next = move |mut watches: Watches| {
        let quota = Arc::clone(&quota);
        async move {
            // Responses that are ready share a frame.
            let (mut next, mut buffer) = (Some(watches.next().await?), Vec::new());
            while let Some(mut response) = next {
                stamp.fill(&mut response.header);
                grpc::encode(&response, &mut buffer);
                next = (buffer.len() < SMALL_MESSAGE_BYTES).then(|| watches.pop()).flatten();
            }
            let permit = quota.force_acquire(buffer.capacity());
            Ok::<_, Error>(Some((grpc::held(buffer, permit), watches)))
        }
    };
    Ok(paced::pace(stream::try_unfold(watches, next), wanted))
}

fn keep_alive(
    caller: Caller,
    requests: Requests,
    stamp: Stamp,
) -> BoxStream<'static, Result<Bytes>> {
    let sequencer = Arc::clone(&caller.sequencer);
    let renew = move |request: LeaseKeepAliveRequest| {
        let Caller { sequencer, rights } = caller.clone();
        async move {
            let response = sequencer.keep_alive(request.id, &rights.prefix).await?;
            Ok::<_, Error>(stamped!(stamp, response, Permit::default()))
        }
    };
    let responses = requests.decoded::<LeaseKeepAliveRequest>().map_ok(renew);
    let responses = responses.try_buffered(MAX_CONCURRENT_RENEWALS).boxed();
    let next = move |mut responses: BoxStream<'static, Result<Bytes>>| {
        let sequencer = Arc::clone(&sequencer);
        async move {
            let response = tokio::select! {
                biased;
                response = responses.try_next() => response?,
                () = sequencer.closed() => return Err(Error::LeaderChanged),
            };
            Ok::<_, Error>(response.map(|response| (response, responses)))
        }
    };
    stream::try_unfold(responses, next).boxed()
}
