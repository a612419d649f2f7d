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

    /// Whether a check waits for checksums, or for a corrupt replica to leave.
    pub(crate) fn is_being_checked(&self) -> bool {
        let is_member = |peer: &PeerMeta| self.descriptor.peer(peer.id).is_some();
        let check = self.check.as_ref();
        check.is_some_and(|check| check.is_awaited() || check.corrupt().iter().any(is_member))
    }

    /// This peer no longer leads. It still waits for the checksums in flight: the next leader acts on
    /// them, and a second check would not name a replica that is removed by then. It does not wait
    /// long, because its entry may be lost and it cannot tell which replicas respond.
    pub(crate) fn abandon_check_soon(&mut self, now: Time) {
        if let Some(check) = &mut self.check {
            check.abandon_at.get_or_insert(now + CHECK_POLL_INTERVAL);
        }
    }

    /// The checksum of this replica is here. The others get it, too.
    pub fn on_checksum(&mut self, now: Time, sum: RegionChecksum, out: &mut Outputs) {
        if self.check_here().is_ok() {
            self.broadcast(&Content::Checksum(sum), out);
            self.compare(now, self.me.id, sum);
        }
    }

    /// The checksum of another replica is here.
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
        // A leader that says it again lacks a checksum, which may have been lost on its way from here.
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
            // The next leader's check needs this replica.
            Some(mut check) if check.abandon_at.is_some() && sum.applied > check.index => {
                check.fail(&self.not_leader());
                Box::new(Check::new(now, sum.applied, &self.descriptor, None))
            }
            // Somebody waits for another one, or this one is older.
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
                "the data of this replica is corrupt: it differs from what most of the others hold"
            );
        }
        self.check = Some(check);
        self.drive_check(now);
    }

    /// Polls a check that is not over, when it is time.
    pub(crate) fn poll_check(&mut self, now: Time, out: &mut Outputs) {
        let Some(check) = self.check.as_ref().filter(|check| now >= check.check_at) else { return };
        // Messages are lost at times. A leader gets what it lacks as the response to this. A
        // corrupt one that does not know of its corruption hears it from those that do.
        if let Some(own) = check.of(self.me.id).filter(|_| now < check.until) {
            self.broadcast(&Content::Checksum(own), out);
        }
        self.drive_check(now);
    }

    /// Responds to whoever waits, when there is nothing left to wait for. Handles corrupt replicas
    /// until they have left the region.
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
            // Again and again, while it leads: the others may not be able to take over at once.
            self.mark_corrupt(now);
        }
        if !check.is_awaited() {
            // One change at a time.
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

    /// Whether the peer responds, as far as is known here. Only a leader knows.
    fn is_heard(&self, peer: PeerId) -> bool {
        let mut progress = self.group.progress();
        // One on a full disk gets no entries, and not the one that asks for its checksum.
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

    /// Takes a corrupt replica out of the region, if this peer leads and the others can decide
    /// without it. It could lead, and pass on its data by snapshots. Placement makes another one.
    fn remove_corrupt(&mut self, now: Time, corrupt: &PeerMeta) {
        // A region that waits to be merged keeps its members. The merge is given up for this one.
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
        // Where another change is in flight, it is tried again at the next check.
        let nobody = oneshot::channel().0.into();
        self.change_peers(now, &[PeerChange::Remove(corrupt.into())], nobody);
    }
}
