//! Conversion of replica kinds, counts and changes between the wire and the model.

use esker_model::limits::MAX_PEERS;
use esker_model::{NewReplica, ReplicaChanges, ReplicaCounts, ReplicaKind, StoreId};

use super::Malformed;
use crate::proto::esker as wire;

fn store_id(id: u64) -> Result<StoreId, Malformed> {
    match id {
        0 => Err(Malformed::Impossible { what: "store", value: 0 }),
        id => Ok(StoreId(id)),
    }
}

impl From<wire::ReplicaKind> for ReplicaKind {
    fn from(kind: wire::ReplicaKind) -> ReplicaKind {
        match kind {
            wire::ReplicaKind::Voter => ReplicaKind::Voter,
            wire::ReplicaKind::Learner => ReplicaKind::Learner,
            wire::ReplicaKind::Witness => ReplicaKind::Witness,
        }
    }
}

impl From<ReplicaKind> for wire::ReplicaKind {
    fn from(kind: ReplicaKind) -> Self {
        match kind {
            ReplicaKind::Voter => wire::ReplicaKind::Voter,
            ReplicaKind::Learner => wire::ReplicaKind::Learner,
            ReplicaKind::Witness => wire::ReplicaKind::Witness,
        }
    }
}

impl TryFrom<wire::NewReplica> for NewReplica {
    type Error = Malformed;

    fn try_from(message: wire::NewReplica) -> Result<NewReplica, Malformed> {
        let kind = wire::ReplicaKind::try_from(message.kind).map_err(|_| {
            let value = message.kind.unsigned_abs().into();
            Malformed::Impossible { what: "kind of replica", value }
        })?;
        Ok(NewReplica { store: store_id(message.store_id)?, kind: kind.into() })
    }
}

impl TryFrom<wire::ReplicaChanges> for ReplicaChanges {
    type Error = Malformed;

    fn try_from(message: wire::ReplicaChanges) -> Result<ReplicaChanges, Malformed> {
        for count in [message.added.len(), message.removed.len(), message.moved.len()] {
            if count > MAX_PEERS {
                let value = count as u64;
                return Err(Malformed::Impossible { what: "number of replicas", value });
            }
        }
        let added = message.added.into_iter().map(NewReplica::try_from);
        let removed = message.removed.into_iter().map(store_id);
        let moved = message
            .moved
            .into_iter()
            .map(|moved| Ok((store_id(moved.from_store_id)?, store_id(moved.to_store_id)?)));
        Ok(ReplicaChanges {
            added: added.collect::<Result<_, _>>()?,
            removed: removed.collect::<Result<_, _>>()?,
            moved: moved.collect::<Result<_, _>>()?,
            leader: Some(StoreId(message.leader_store_id)).filter(|store| *store != StoreId(0)),
            force: message.force,
        })
    }
}

impl From<&ReplicaChanges> for wire::ReplicaChanges {
    fn from(changes: &ReplicaChanges) -> Self {
        let added = changes.added.iter().map(|new| wire::NewReplica {
            store_id: new.store.0,
            kind: wire::ReplicaKind::from(new.kind).into(),
        });
        let moved = changes
            .moved
            .iter()
            .map(|(from, to)| wire::MovedReplica { from_store_id: from.0, to_store_id: to.0 });
        wire::ReplicaChanges {
            added: added.collect(),
            moved: moved.collect(),
            removed: changes.removed.iter().map(|store| store.0).collect(),
            leader_store_id: changes.leader.map_or(0, |store| store.0),
            force: changes.force,
        }
    }
}

impl TryFrom<wire::ReplicaCounts> for ReplicaCounts {
    type Error = Malformed;

    fn try_from(message: wire::ReplicaCounts) -> Result<ReplicaCounts, Malformed> {
        let count = |what, value: u32| match value as usize {
            count @ 0..=MAX_PEERS => Ok(count),
            _ => Err(Malformed::Impossible { what, value: value.into() }),
        };
        Ok(ReplicaCounts {
            voters: count("number of voters", message.voters)?,
            learners: count("number of learners", message.learners)?,
            witnesses: count("number of witnesses", message.witnesses)?,
        })
    }
}

impl From<ReplicaCounts> for wire::ReplicaCounts {
    fn from(counts: ReplicaCounts) -> Self {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        wire::ReplicaCounts {
            voters: count(counts.voters),
            learners: count(counts.learners),
            witnesses: count(counts.witnesses),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_read_back_as_they_were_written_and_senseless_ones_are_refused() {
        let kinds = [ReplicaKind::Voter, ReplicaKind::Learner, ReplicaKind::Witness];
        let added = (4..).map(StoreId).zip(kinds).map(|(store, kind)| NewReplica { store, kind });
        let changes = ReplicaChanges {
            added: added.collect(),
            removed: vec![StoreId(1)],
            moved: vec![(StoreId(2), StoreId(7))],
            leader: Some(StoreId(4)),
            force: true,
        };
        let message = || wire::ReplicaChanges::from(&changes);
        assert_eq!(ReplicaChanges::try_from(message()).as_ref(), Ok(&changes));
        let refused = |change: fn(&mut wire::ReplicaChanges)| {
            let mut message = message();
            change(&mut message);
            ReplicaChanges::try_from(message).expect_err("it makes no sense").to_string()
        };
        assert_eq!(refused(|m| m.removed[0] = 0), "its store cannot be 0");
        assert_eq!(refused(|m| m.added[0].store_id = 0), "its store cannot be 0");
        assert_eq!(refused(|m| m.moved[0].to_store_id = 0), "its store cannot be 0");
        assert_eq!(refused(|m| m.added[0].kind = 7), "its kind of replica cannot be 7");
        let many = refused(|m| m.removed = vec![1; MAX_PEERS + 1]);
        assert_eq!(many, format!("its number of replicas cannot be {}", MAX_PEERS + 1));

        let counts: ReplicaCounts = kinds.into_iter().collect();
        assert_eq!(ReplicaCounts::try_from(wire::ReplicaCounts::from(counts)), Ok(counts));
        let absurd = wire::ReplicaCounts { voters: u32::MAX, ..Default::default() };
        assert!(ReplicaCounts::try_from(absurd).is_err());
    }
}
