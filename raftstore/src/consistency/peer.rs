//! A peer's side of the consistency check: it exchanges checksums, and takes a corrupt replica out
//! of service. See [`crate::consistency`].

use esker_model::{Peer as PeerMeta, PeerChange};
use esker_mutants::bug;
use esker_raft::{PeerId, Time};
use tokio::sync::oneshot;

use crate::command::Body;
use crate::config::CHECK_POLL_INTERVAL;
use crate::consistency::{Check, Finding, RegionCheck};
use crate::envelope::Content;
use crate::error::RequestError;
use crate::message::Reply;
use crate::peer::{Lifecycle, Outputs, Peer, writes};
use crate::split::size_scan::RegionChecksum;

impl Peer {
    /// Begins a check.
    pub fn on_check(&mut self, now: Time, reply: Reply<RegionCheck>) {
        if let Err(error) = self.may_check() {
            let _ = reply.send(Err(error));
            return;
        }
        let command = self.command(Body::Checksum);
        match self.group.propose(now, command.encode()) {
            Ok((index, _)) => {
                let check = Check::new(now, index, &self.descriptor, Some(reply));
                self.check = Some(Box::new(check));
            }
            Err(refused) => {
                let error = writes::refusal(self.id, &refused, || self.not_leader());
                let _ = reply.send(Err(error));
            }
        }
    }

    fn may_check(&self) -> Result<(), RequestError> {
        self.check_here()?;
        if !self.leads() || self.lifecycle == Lifecycle::Corrupt {
            return Err(self.not_leader());
        }
        let why = if self.check.as_ref().is_some_and(|check| check.is_awaited()) {
            "its replicas are being compared already"
        } else if self.writes.is_splitting()
            || self.merging.is_some()
            || self.group.configuration().is_joint()
        {
            "it is being split or merged, or its members are being changed"
        } else {
            return Ok(());
        };
        Err(RequestError::ServerIsBusy { reason: format!("region {}: {why}", self.id) })
    }

    /// Whether a check is waiting for checksums, or for a corrupt replica to be removed.
    pub(crate) fn is_being_checked(&self) -> bool {
        let is_member = |peer: &PeerMeta| self.descriptor.peer(peer.id).is_some();
        let check = self.check.as_ref();
        check.is_some_and(|check| check.is_awaited() || check.corrupt().iter().any(is_member))
    }

    /// Shortens a check after this peer has lost its leadership. It still waits for the checksums
    /// in flight, because the next leader acts on them, and a repeated check would not report a
    /// replica that has been removed by then. It waits only briefly, because its entry may be lost,
    /// and it can no longer tell which replicas respond.
    pub(crate) fn abandon_check_soon(&mut self, now: Time) {
        if let Some(check) = &mut self.check {
            check.abandon_at.get_or_insert(now + CHECK_POLL_INTERVAL);
        }
    }

    /// Handles this replica's own checksum, and sends it to the others.
    pub fn on_checksum(&mut self, now: Time, sum: RegionChecksum, out: &mut Outputs) {
        if self.check_here().is_ok() {
            self.broadcast(&Content::Checksum(sum), out);
            self.compare(now, self.me.id, sum);
        }
    }

    /// Handles a checksum from another replica.
    pub fn on_checksum_of(
        &mut self,
        now: Time,
        peer: PeerId,
        sum: RegionChecksum,
        out: &mut Outputs,
    ) {
        if self.check_here().is_err() || self.descriptor.peer(peer).is_none() || self.me.witness {
            return;
        }
        // A leader that repeats its checksum is missing one, which may be this replica's. Send it
        // again.
        let known = self.check.as_ref().filter(|check| check.of(peer) == Some(sum));
        if let Some(own) = known.and_then(|check| check.of(self.me.id))
            && self.group.leader() == Some(peer)
        {
            self.broadcast(&Content::Checksum(own), out);
        }
        self.compare(now, peer, sum);
    }

    fn compare(&mut self, now: Time, of: PeerId, sum: RegionChecksum) {
        let mut check = match self.check.take() {
            Some(check) if check.index == sum.applied => check,
            // Give up the old check, because the next leader's check needs this replica.
            Some(mut check) if check.abandon_at.is_some() && sum.applied > check.index => {
                check.fail(&self.not_leader());
                Box::new(Check::new(now, sum.applied, &self.descriptor, None))
            }
            // Ignore the checksum: a caller waits for a different check, or it belongs to an older
            // one.
            Some(check) if check.is_awaited() || sum.applied < check.index => {
                self.check = Some(check);
                return;
            }
            _ => Box::new(Check::new(now, sum.applied, &self.descriptor, None)),
        };
        for corrupt in check.add(of, sum) {
            let PeerMeta { id: peer, store, .. } = corrupt;
            metrics::counter!(
                "esker_region_replicas_damaged_total",
                "region" => self.id.to_string(),
                "store" => store.to_string(),
                "peer" => peer.to_string()
            )
            .increment(1);
            tracing::error!(
                region = %self.id, %store, %peer, index = %sum.applied,
                "the data of this replica is corrupt: it differs from the majority of the replicas"
            );
        }
        self.check = Some(check);
        self.drive_check(now);
    }

    /// Polls an unfinished check when that is due.
    pub(crate) fn poll_check(&mut self, now: Time, out: &mut Outputs) {
        let Some(check) = self.check.as_ref().filter(|check| now >= check.check_at) else { return };
        // Resend, because messages may be lost. A leader gets its missing checksums in reply. A
        // corrupt replica that has not noticed its corruption learns of it from those that have.
        if let Some(own) = check.of(self.me.id).filter(|_| now < check.until) {
            self.broadcast(&Content::Checksum(own), out);
        }
        self.drive_check(now);
    }

    /// Responds to the waiting caller once no more checksums are expected. Keeps handling corrupt
    /// replicas until they have left the region.
    fn drive_check(&mut self, now: Time) {
        let Some(mut check) = self.check.take() else { return };
        let is_over = now >= check.until;
        let is_member = |peer: &PeerMeta| self.descriptor.peer(peer.id).is_some();
        let is_waited_for = |peer: &PeerMeta| is_member(peer) && self.is_heard(peer.id);
        let waits = !is_over && check.missing().any(is_waited_for);
        let mut corrupt = check.corrupt();
        corrupt.retain(is_member);
        let is_corrupt = corrupt.iter().any(|peer| peer.id == self.me.id);
        if !waits || is_corrupt || check.abandon_at.is_some() && !corrupt.is_empty() {
            self.conclude(&mut check);
        } else if check.abandon_at.is_some_and(|at| now >= at) {
            check.fail(&self.not_leader());
        }
        bug!(ServeCorruptReplica, is_corrupt = false);
        if is_corrupt {
            // Repeat this while the replica leads, because the others may not be able to take over
            // at once.
            self.mark_corrupt(now);
        }
        if !check.is_awaited() {
            // Remove only one, because membership changes are made one at a time.
            if let Some(other) = corrupt.iter().find(|peer| peer.id != self.me.id) {
                self.remove_corrupt(now, other);
            }
        }
        if is_corrupt || !is_over {
            let must_poll = check.is_awaited() || !corrupt.is_empty();
            check.check_at = if must_poll { now + CHECK_POLL_INTERVAL } else { check.until };
            self.check = Some(check);
        }
    }

    /// Whether the peer is believed to respond. Only a leader knows.
    fn is_heard(&self, peer: PeerId) -> bool {
        let mut progress = self.group.progress();
        // A peer on a full disk gets no entries, including the one that requests its checksum.
        !self.health.paused_followers().contains(&peer)
            && progress.find(|(known, _)| *known == peer).is_none_or(|(_, it)| it.recently_active)
    }

    fn conclude(&self, check: &mut Check) {
        let Some((reply, result)) = check.conclude() else { return };
        let worst = result.worst();
        metrics::counter!("esker_region_checks_total", "found" => worst.name()).increment(1);
        if worst == Finding::Differs {
            let differ = result.replicas.iter().filter(|replica| replica.finding == worst);
            let stores: Vec<_> = differ.map(|replica| replica.peer.store.to_string()).collect();
            tracing::error!(
                region = %self.id, stores = stores.join(","), index = %result.index,
                "the replicas on these stores differ, and no majority says which is right"
            );
        }
        let _ = reply.send(Ok(result));
    }

    /// Removes a corrupt replica from the region, if this peer leads and the others form a quorum
    /// without it. Otherwise it could become the leader and spread its data by snapshots. Placement
    /// creates a replacement.
    fn remove_corrupt(&mut self, now: Time, corrupt: &PeerMeta) {
        // A region that is waiting to be merged cannot change its members. The corrupt replica
        // never becomes ready, so that merge is abandoned.
        if !self.leads() || self.lifecycle == Lifecycle::Corrupt || self.merging.is_some() {
            return;
        }
        let members = self.group.configuration();
        let others = self
            .group
            .progress()
            .filter(|(peer, _)| *peer != corrupt.id && members.is_voter(*peer));
        let (live, silent): (Vec<_>, Vec<_>) =
            others.partition(|(_, progress)| progress.recently_active);
        if live.len() <= silent.len() {
            return;
        }
        tracing::warn!(
            region = %self.id, store = %corrupt.store, peer = %corrupt.id,
            "this replica is removed from its region, because its data is corrupt"
        );
        // If another change is in flight, the removal is retried at the next poll.
        let nobody = oneshot::channel().0.into();
        self.change_peers(now, &[PeerChange::Remove(corrupt.into())], nobody);
    }
}
