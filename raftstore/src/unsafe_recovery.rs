//! Unsafe recovery of a region that has permanently lost the majority of its voters.
//!
//! Such a group can no longer decide anything, not even to remove the lost peers. Only a user can
//! know that they will never return, so nothing here runs automatically. One survivor is sent what
//! a leader would send it, in the name of a lost peer ([`recovery_message`]): first that its whole
//! log is committed, and then further entries that remove the lost peers.
//!
//! Everything else follows the normal paths. The entries are synced before they are applied. Splits
//! and membership changes that were already in the log take effect in order. Once the lost peers
//! are gone, the group elects a leader, and the other survivors get its log. So a crash at any
//! moment leaves the region unchanged or partly recovered, and the user repeats the request.
//!
//! This is correct only if the callers ensure three things:
//!
//! - **Only one survivor is told.** Among those that have every entry which any survivor has
//!   applied, it is the one with the greatest [`LogEnd`]. The others' logs may lack acknowledged
//!   entries.
//! - **The lost peers never return.** Two of them that came back together could elect their own
//!   leader. So their stores are first removed from the cluster, and placement lets none of them
//!   start.
//! - **No majority is left.** A region that has one needs no help, and will soon have a leader.
//!
//! The chosen survivor may be a witness, if its log is the most complete. It then brings the others
//! up to date. One of them must have data, because a region with only witnesses left is lost with
//! all its keys. A witness that has truncated entries which all of them lack is removed first, and
//! does not count as a survivor. Neither does a new witness whose log has not reached its
//! descriptor, because it would skip the entries that remove the lost peers.

use std::path::Path;
use std::time::Duration;

use esker_model::{Epoch, Peer, PeerChange, Region, RegionId, Role, StoreId};
use esker_mutants::bug;
use esker_raft::{
    ChangeStep, Entry, GroupId, LogIndex, Message, MessageBody, Payload, PeerId, SnapshotMeta,
    Stamp, Term,
};
use prost::Message as _;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::apply::empty_snapshot;
use crate::command::{Body, Command, Mutation, Write};
use crate::config::{APPLY_BATCH_BYTES, INITIAL_INDEX, INITIAL_TERM};
use crate::envelope::{Address, Consensus, Content, Envelope};
use crate::error::{RequestError, StoreError};
use crate::message::RegionStatus;
use crate::region::{ChangeError, changed, conf_change, configuration, left_joint};
use crate::router::StoreHandle;
use crate::snapshot::ReceivedSnapshot;
use crate::state::{decode_entry, descriptor_index, raft_state};
use crate::store::recovery::term_at;

/// The timeout for recovering one region. Most take milliseconds.
const TIMEOUT: Duration = Duration::from_secs(8);
/// How often the region is polled meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How far each message's term exceeds the last term that the survivor knows. No lost peer has
/// reached such a term. So none of its entries can be mistaken for a recovery entry, and if a
/// single lost peer does return, it gets no vote.
const TERM_GAP: u64 = 1 << 16;
/// Only one caller at a time may recover a region, because two could send it different entries in
/// one term. Regions whose ids are equal modulo the array's length share a lock.
static REGION_LOCKS: [Mutex<()>; 64] = [const { Mutex::const_new(()) }; 64];

/// Where a replica's log ends. The replica with the greatest end has the most complete log, as in
/// an election (Raft §5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    pub term: Term,
    pub index: LogIndex,
}

/// Why a region was not recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("store {store} leads region {region}, which has its majority")]
    Led { region: RegionId, store: StoreId },
    #[error(
        "region {0} has made no progress within {within} s; look at the log of its store, and try \
         again",
        within = TIMEOUT.as_secs()
    )]
    Late(RegionId),
    #[error("a region of store {store} has some of the keys of region {region}")]
    Taken { region: RegionId, store: StoreId },
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The next message for the survivor with this status, in the name of a lost peer. `None` if all
/// peers of its region are on the stores in `survivors`. Call this only when the survivor has
/// applied everything that it knows to be committed.
///
/// The first message commits the survivor's log up to `end`. The next one carries an entry with the
/// `writes`, followed by the entries that remove the lost peers.
///
/// # Errors
/// If the region's membership is inconsistent.
fn recovery_message(
    status: &RegionStatus,
    end: LogEnd,
    survivors: &[StoreId],
    writes: &[Mutation],
) -> Result<Option<Envelope>, ChangeError> {
    let RegionStatus { region, peer: me, .. } = status;
    let is_lost = |peer: &&Peer| peer.id != me.id && !survivors.contains(&peer.store);
    let mut lost: Vec<Peer> = region.peers.iter().filter(is_lost).copied().collect();
    // Remove witnesses first. Otherwise they could be the majority of an intermediate
    // configuration.
    lost.sort_by_key(|peer| !peer.witness);
    let Some(&from) = lost.first() else { return Ok(None) };
    let term = next_term(status);
    let payloads = if end.index > status.commit {
        Vec::new()
    } else {
        removal_entries(region, me.id, &lost, writes)?
    };
    let entries: Vec<Entry> = (end.index.next().0..)
        .zip(payloads)
        .map(|(index, payload)| Entry { term, index: LogIndex(index), payload })
        .collect();
    let body = MessageBody::Append {
        prev_index: end.index,
        prev_term: end.term,
        commit: entries.last().map_or(end.index, |last| last.index),
        entries: entries.into(),
        stamp: Stamp::default(),
    };
    let message = Message { group: GroupId(region.id.0), from: from.id, to: me.id, term, body };
    let consensus = Consensus { message, applied: LogIndex(0), creates: None, short_timeout: None };
    let address = Address { region: region.id, from, to: *me, epoch: region.epoch };
    Ok(Some(Envelope { address, content: Content::Consensus(Box::new(consensus)) }))
}

fn next_term(status: &RegionStatus) -> Term {
    Term(status.term.0.saturating_add(TERM_GAP))
}

/// The entries that remove the `lost` peers and make `me` a voter. If `me` is a witness, all
/// survivors with data become voters too, because any of them may be the only one that its log can
/// catch up. Each entry changes one member, so that none needs a joint configuration.
fn removal_entries(
    region: &Region,
    me: PeerId,
    lost: &[Peer],
    writes: &[Mutation],
) -> Result<Vec<Payload>, ChangeError> {
    let mut region = region.clone();
    let mut payloads = Vec::new();
    if !writes.is_empty() {
        let body = Body::Write(Write { mutations: writes.to_vec(), ..Write::default() });
        payloads.push(Payload::Command(Command { epoch: region.epoch, body }.encode()));
    }
    if region.in_joint() {
        payloads.push(Payload::Change(Box::default()));
        region = left_joint(&region);
    }
    // An outgoing witness has left with the joint configuration, and may be `me`.
    let gone = ChangeError::NoSuchPeer { region: region.id, peer: me };
    let me = region.peer(me).ok_or(gone)?;
    let is_left = |peer: &&Peer| !lost.iter().any(|lost| lost.id == peer.id);
    let may_take_over = |peer: &&Peer| me.witness && !peer.witness && is_left(peer);
    let is_promoted =
        |peer: &&Peer| peer.role != Role::Voter && (peer.id == me.id || may_take_over(peer));
    let promoted = region.peers.iter().filter(is_promoted);
    let promoted = promoted.map(|peer| PeerChange::AddVoter(peer.into()));
    let left = lost.iter().filter(|lost| region.peer(lost.id).is_some());
    let removed = left.map(|lost| PeerChange::Remove(lost.into()));
    let changes: Vec<PeerChange> = promoted.chain(removed).collect();
    for change in changes {
        let body = Body::ChangePeers(vec![change]);
        let command = Command { epoch: region.epoch, body };
        payloads.push(Payload::Change(Box::new(conf_change(&[change], command.encode()))));
        region = changed(&region, &[change])?;
    }
    Ok(payloads)
}

/// The store of the region's leader, unless that store is lost.
fn living_leader(status: &RegionStatus, living: &[StoreId]) -> Option<StoreId> {
    let leader = status.region.peer(status.leader?)?;
    (leader.id == status.peer.id || living.contains(&leader.store)).then_some(leader.store)
}

impl StoreHandle {
    /// The end of the local replica's log. An entry that is not known to be committed and would
    /// remove this very replica is excluded, with everything after it, because the data would be
    /// deleted with the replica. Reads the disk.
    ///
    /// # Errors
    /// When the disk fails, or the log is corrupt.
    pub fn log_end(&self, status: &RegionStatus) -> Result<LogEnd, StoreError> {
        let (id, me, log) = (status.region.id, status.peer.id, &self.log);
        let missing = || StoreError::Corrupt {
            what: format!("the log of region {id}"),
            why: "its end is missing".into(),
        };
        let stored = raft_state(log, id)?.ok_or_else(missing)?;
        let term = term_at(log, id, &stored, status.commit)?.ok_or_else(missing)?;
        let mut end = LogEnd { term, index: status.commit };
        while end.index < stored.last {
            if bug!(DropUncommittedOnRecovery) {
                break;
            }
            let (from, to) = (end.index.next().0, stored.last.next().0);
            for (index, entry) in log.entries(id.0, from, to, APPLY_BATCH_BYTES)? {
                let Entry { term, index, payload } = decode_entry(id, index, entry)?;
                if let Payload::Change(change) = payload
                    && change.steps.contains(&ChangeStep::Remove(me))
                {
                    return Ok(end);
                }
                end = LogEnd { term, index };
            }
        }
        Ok(end)
    }

    /// The term of the last entry that was truncated from a region's local log. Reads the disk.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn truncated_term(&self, region: RegionId) -> Result<Term, StoreError> {
        Ok(raft_state(&self.log, region)?.map_or(Term(0), |stored| stored.truncated.1))
    }

    /// The last entry that has taken effect on the local replica. A new witness gets its descriptor
    /// before the entries that lead to it, so this entry may lie beyond its log. Reads the disk.
    ///
    /// # Errors
    /// When the disk fails, or the record is corrupt.
    pub fn last_effective_index(&self, status: &RegionStatus) -> Result<LogIndex, StoreError> {
        if !status.peer.witness {
            return Ok(status.applied);
        }
        Ok(status.applied.max(descriptor_index(&self.kv, status.region.id)?))
    }

    /// The term of an entry in a region's local log, or of the last truncated one. Reads the disk.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn log_term(&self, region: RegionId, index: LogIndex) -> Result<Option<Term>, StoreError> {
        match raft_state(&self.log, region)? {
            Some(stored) if index >= stored.truncated.0 => {
                term_at(&self.log, region, &stored, index)
            }
            _ => Ok(None),
        }
    }

    /// Recovers a region from the local replica, by removing its permanently lost replicas: those
    /// on stores other than the `survivors`. `living` lists all stores that are not lost, and
    /// nothing is done if one of them leads the region. `writes` are applied before the lost
    /// replicas are removed. Returns the resulting region, whose leader is elected a little later.
    ///
    /// The module's documentation lists what the caller must ensure. The future must run to
    /// completion. After an error, the call may be repeated.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub async fn recover_region(
        &self,
        id: RegionId,
        survivors: &[StoreId],
        living: &[StoreId],
        writes: &[Mutation],
    ) -> Result<Region, RecoverError> {
        self.run_recovery(id, survivors, living, Some(writes)).await
    }

    /// The first step of [`recover_region`](Self::recover_region): makes the local replica apply
    /// its whole log. It is for a caller whose `writes` depend on the region's data.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub async fn apply_whole_log(
        &self,
        id: RegionId,
        survivors: &[StoreId],
        living: &[StoreId],
    ) -> Result<(), RecoverError> {
        self.run_recovery(id, survivors, living, None).await.map(drop)
    }

    /// Runs the recovery. Without `writes`, it stops before the lost peers are removed.
    async fn run_recovery(
        &self,
        id: RegionId,
        survivors: &[StoreId],
        living: &[StoreId],
        writes: Option<&[Mutation]>,
    ) -> Result<Region, RecoverError> {
        let _alone = REGION_LOCKS[id.0 as usize % REGION_LOCKS.len()].lock().await;
        let began = Instant::now();
        let mut told = Term(0);
        while began.elapsed() < TIMEOUT {
            let status = self.status(id).await?;
            // Never send a message twice. The same entries at another index would contradict the
            // first ones.
            if status.term >= told && status.applied >= status.commit {
                let end = self.log_end(&status)?;
                let message =
                    recovery_message(&status, end, survivors, writes.unwrap_or_default())?;
                let Some(message) =
                    message.filter(|_| writes.is_some() || end.index > status.commit)
                else {
                    return Ok(status.region);
                };
                if let Some(store) = living_leader(&status, living) {
                    return Err(RecoverError::Led { region: id, store });
                }
                tracing::warn!(
                    region = %id, store = %self.store, last_term = %end.term,
                    last_index = %end.index,
                    "unsafe recovery forces the region to continue without the majority of its replicas"
                );
                told = next_term(&status);
                self.local_raft_messages(vec![message]);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(RecoverError::Late(id))
    }

    /// Creates an empty region whose only replica is here, for keys that have no replica left in
    /// the cluster. The store receives it like a snapshot. `spare` is the nominal sender of that
    /// snapshot: a new id, lower than the replica's, that no peer will ever have.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub async fn create_region(&self, region: &Region, spare: PeerId) -> Result<(), RecoverError> {
        let (id, store) = (region.id, self.store);
        let to = region.peer_on(store).copied().ok_or_else(|| {
            let reason = format!("it has no peer on store {store}");
            RequestError::Malformed { region: id, reason }
        })?;
        if self.delegates().get(id).is_some() || self.overlaps_other_region(id, &region.range) {
            return Err(RecoverError::Taken { region: id, store });
        }
        let (index, term) = (LogIndex(INITIAL_INDEX), Term(INITIAL_TERM));
        let meta = SnapshotMeta { index, term, configuration: configuration(region) };
        let data = empty_snapshot(region).encode_to_vec().into();
        let body = MessageBody::InstallSnapshot { meta: Box::new(meta), data };
        let message = Message { group: GroupId(id.0), from: spare, to: to.id, term, body };
        let creates = Some(region.range.clone());
        let consensus = Consensus { message, applied: LogIndex(0), creates, short_timeout: None };
        let address =
            Address { region: id, from: Peer::voter(spare, store), to, epoch: region.epoch };
        let message = address.with(Content::Consensus(Box::new(consensus)));
        // There are no pairs, and so no files.
        let files = ReceivedSnapshot::from_record(Path::new(""), &format!("{id}-empty:"))?;
        self.snapshot_received(message, files)?;
        let began = Instant::now();
        while self.delegates().get(id).is_none() {
            if began.elapsed() >= TIMEOUT {
                return Err(RecoverError::Late(id));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Removes the local witnesses of regions that have no replica with data left to use their
    /// logs. They would block the regions that take over these keys. Each is told, in the name of a
    /// lost peer, that it is no longer a member.
    ///
    /// # Errors
    /// [`RecoverError::Late`] if one is still here after the timeout. The call may be repeated.
    pub async fn remove_witnesses(&self, regions: &[RegionId]) -> Result<(), RecoverError> {
        let mut removed = Vec::new();
        for id in regions {
            let Some(region) = self.delegates().get(*id).map(|here| here.descriptor()) else {
                continue;
            };
            let me = region.peer_on(self.store).filter(|me| me.witness);
            let other = region.peers.iter().find(|peer| peer.store != self.store);
            if let (Some(to), Some(from)) = (me, other) {
                let epoch = Epoch { conf_ver: region.epoch.conf_ver + 1, ..region.epoch };
                let address = Address { region: *id, from: *from, to: *to, epoch };
                self.local_raft_messages(vec![Envelope { address, content: Content::Gone }]);
                removed.push(*id);
            }
        }
        let began = Instant::now();
        for id in removed {
            while self.ranges.has(id) {
                if began.elapsed() >= TIMEOUT {
                    return Err(RecoverError::Late(id));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
