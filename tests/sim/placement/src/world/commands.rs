//! The execution of placement's commands by the regions' leaders.

use esker_model::{Action, Peer, PeerId, PeerLocation, RegionId, Role, SchedulingCommand, StoreId};

use super::{
    COMMAND_MS, Event, JOINT_MS, MERGE_MS, RETRY_MS, SNAPSHOT_START_MS, World, split_keys,
};
use crate::region::Region;
use crate::store::Store;

impl World {
    pub(super) fn send(&mut self, commands: impl IntoIterator<Item = SchedulingCommand>) {
        for command in commands {
            self.commands.push_back(command);
            self.events.add(self.now + COMMAND_MS, Event::SchedulingCommand);
        }
    }

    /// Executes the oldest command, unless its region's epoch or leader has changed since it was
    /// issued.
    pub(super) fn execute_command(&mut self) {
        let Some(SchedulingCommand { region: id, epoch, leader, action }) =
            self.commands.pop_front()
        else {
            return;
        };
        let Some(region) = self.regions.get_mut(id) else { return };
        let leads = region.leader.is_some_and(|known| known.id == leader.id);
        if !leads || region.descriptor.epoch != epoch {
            return;
        }
        match action {
            Action::TransferLeader(to) => {
                let target = region.descriptor.peer(to.peer).copied();
                let is_alive = self.stores.get(&to.store).is_some_and(Store::is_alive);
                let is_able = |peer: &Peer| {
                    peer.role == Role::Voter && is_alive && !region.filling.contains(&peer.id)
                };
                let Some(target) = target.filter(is_able) else { return };
                region.lead(target);
            }
            Action::ChangePeers(changes) if changes.is_empty() => region.settle(),
            Action::ChangePeers(changes) => {
                let new = region.change(&changes);
                region.filling.extend(new.iter().map(|location| location.peer));
                if region.descriptor.in_joint() {
                    self.events.add(self.now + JOINT_MS, Event::Settle(id));
                }
                let bytes = region.bytes;
                for location in new {
                    self.copy(id, leader.store, location, bytes);
                }
            }
            action @ (Action::Split(_) | Action::Halve | Action::Divide) => {
                let keys = match action {
                    Action::Split(keys) => keys,
                    // Requests are spread evenly over the keys of a region.
                    _ => split_keys(&region.descriptor.range, 2),
                };
                let part = region.bytes / (keys.len() as u64 + 1);
                return self.split(id, &keys, &vec![part; keys.len()]);
            }
            Action::Merge(into) => {
                return self.events.add(self.now + MERGE_MS, Event::Merge(id, into));
            }
        }
        self.report_change(id, self.now);
    }

    pub(super) fn settle(&mut self, id: RegionId) {
        if let Some(region) = self.regions.get_mut(id).filter(|known| known.descriptor.in_joint()) {
            region.settle();
            self.report_change(id, self.now);
        }
    }

    /// Schedules a snapshot, which starts when both stores have finished their earlier snapshots.
    fn copy(&mut self, id: RegionId, from: StoreId, to: PeerLocation, bytes: u64) {
        let ends = [from, to.store];
        let known = ends.map(|store| self.stores.get(&store));
        let [Some(sender), Some(receiver)] = known else { return };
        let begin = sender.sends_until.max(receiver.receives_until).max(self.now);
        let end = begin + SNAPSHOT_START_MS + bytes * 1_000 / sender.copies.min(receiver.copies);
        if let Some(sender) = self.stores.get_mut(&from) {
            sender.sends_until = end;
        }
        if let Some(receiver) = self.stores.get_mut(&to.store) {
            receiver.receives_until = end;
        }
        self.events.add(end, Event::Filled(id, to.peer));
    }

    pub(super) fn filled(&mut self, id: RegionId, peer: PeerId) {
        let Some(region) = self.regions.get(id) else { return };
        // The replica may have been removed meanwhile.
        let Some(replica) = region.descriptor.peer(peer).copied() else { return };
        if region.leader.is_none() || !self.is_alive(replica.store) {
            return self.events.add(self.now + RETRY_MS, Event::Filled(id, peer));
        }
        self.record.copied += region.bytes;
        if let Some(region) = self.regions.get_mut(id) {
            region.filling.retain(|filling| *filling != peer);
        }
        self.report_change(id, self.now);
    }

    pub(super) fn merge(&mut self, id: RegionId, into: RegionId) {
        let (Some(source), Some(target)) = (self.regions.get(id), self.regions.get(into)) else {
            return;
        };
        let stores = |region: &Region| {
            let peers = region.descriptor.peers.iter();
            let mut stores: Vec<_> = peers.map(|peer| (peer.store, peer.witness)).collect();
            stores.sort_unstable();
            stores
        };
        let leads_on = |region: &Region| region.leader.map(|leader| leader.store);
        let (ours, theirs) = (&source.descriptor, &target.descriptor);
        let are_neighbours = ours.range.end() == Some(theirs.range.start())
            || theirs.range.end() == Some(ours.range.start());
        let are_settled = [source, target]
            .iter()
            .all(|region| region.filling.is_empty() && !region.descriptor.in_joint());
        let are_together = leads_on(source).is_some()
            && leads_on(source) == leads_on(target)
            && stores(source) == stores(target);
        if !are_neighbours || !are_settled || !are_together {
            return;
        }
        let Some(source) = self.regions.remove(id) else { return };
        if let Some(target) = self.regions.get_mut(into) {
            target.commit_merge(source, self.now);
        }
        self.report_change(into, self.now);
    }
}
