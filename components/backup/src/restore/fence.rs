//! The fence of a restore. Stores serve the restore's keys to no other client, from before it checks
//! that they are empty until it ends.
//!
//! So no client sees a part of the backup, and aborting the restore deletes nothing that a client has
//! written.

use esker_client::ErrorKind;
use esker_client::bulk::{Metadata, Space, keyspace_range};
use esker_common::text::display_key;
use esker_model::KeyRange;
use esker_rpc::ownership::{DEFAULT_KEYSPACE_ID, Owner};
use esker_rpc::proto::keyspacepb::{Claim, KeyspaceMeta};

use super::choose::Target;
use super::{check_empty, check_first};
use crate::scan::Session;
use crate::{Error, KeyKind, Result};

/// The keys that the restore may write.
pub(super) fn fenced_ranges(target: &Target) -> Vec<(Space, KeyRange)> {
    target.scope.ranges().into_iter().map(|(kind, range)| (kind.space(), range)).collect()
}

/// Fences the keys of a restore that has written nothing yet, and checks behind the fence that they are
/// empty. After an error the fence is withdrawn, if placement can still be reached.
pub(super) async fn raise(session: &Session, target: &Target, source: &str) -> Result<()> {
    let (client, mark) = (&session.client, target.mark());
    let checked = async {
        client.begin_restore(&mark, source, &fenced_ranges(target)).await?;
        check_first(session, &mark).await?;
        check_unlocked(session, target).await?;
        check_empty(session, &target.scope).await
    };
    if let Err(error) = checked.await {
        // If this fails too, the mark shows in `esker status`, and the same command goes on from here.
        let _ = client.withdraw_restore(&mark).await;
        return Err(error);
    }
    Ok(client.confirm_restore(&mark).await?)
}

/// Checks that the keys have no live locks. A transaction that locked a key before the fence may still
/// commit it.
async fn check_unlocked(session: &Session, target: &Target) -> Result<()> {
    for (_, range) in fenced_ranges(target).into_iter().filter(|(space, _)| *space == Space::Txn) {
        let locks = session.client.txn().resolve_abandoned(range.clone());
        if locks.await?.alive > 0 {
            let message = "a transaction is writing to the keys that are to be restored: stop its \
                           client, and restore into empty keys";
            return Err(Error::new(ErrorKind::AlreadyExists, message));
        }
    }
    Ok(())
}

/// Refuses a restore that would turn plain keys into a keyspace's keys: the target's plain keys through
/// a keyspace of the backup, or the backup's through a keyspace of the target.
pub(super) async fn check_owners(
    session: &Session,
    target: &Target,
    metadata: &Metadata,
) -> Result<()> {
    let ownership = session.client.ownership().await?;
    let claim_of = |id: u32| {
        let keyspaces = metadata.keyspaces();
        let at = keyspaces.binary_search_by_key(&id, KeyspaceMeta::id).ok()?;
        Some(keyspaces[at].esker_claim())
    };
    let ranges = target.scope.ranges();
    for (kind, range) in &ranges {
        let (keys, space) = (kind.space().keys(), kind.space());
        let owners: Vec<Owner<'_>> = ownership.owners_in(keys, &keys.stored_range(range)).collect();
        for owner in owners {
            if owner == Owner::Etcd || claim_of(owner.id()).is_some_and(|it| it != Claim::Unused) {
                continue;
            }
            let Some(part) = keyspace_range(owner.id(), space).intersection(range) else {
                continue;
            };
            if let Some(key) = first_stored(target, *kind, &part).await? {
                let message = format!(
                    "the backup's {kind} key `{key}` lies in the range of {owner} of the target: \
                     restore into a cluster without that keyspace"
                );
                return Err(Error::new(ErrorKind::AlreadyExists, message));
            }
        }
    }
    for keyspace in metadata.keyspaces() {
        let is_unclaimed = matches!(keyspace.esker_claim(), Claim::Inherited | Claim::Unused);
        if ownership.keyspace(keyspace.id()).is_some()
            || keyspace.id() == DEFAULT_KEYSPACE_ID && is_unclaimed
        {
            continue;
        }
        for kind in KeyKind::ALL {
            let whole = keyspace_range(keyspace.id(), kind.space());
            // A range that is restored whole is checked for emptiness anyway.
            if ranges.iter().any(|(of, range)| *of == kind && range.contains_range(&whole)) {
                continue;
            }
            for &space in kind.spaces() {
                let Some(key) = session.client.first_key(space, whole.clone()).await? else {
                    continue;
                };
                let message = format!(
                    "the target's {kind} key `{}` lies in the range of the backup's keyspace `{}`: \
                     restore into another cluster",
                    display_key(&key),
                    keyspace.name
                );
                return Err(Error::new(ErrorKind::AlreadyExists, message));
            }
        }
    }
    Ok(())
}

/// The first key that the restore would write in a range, for a message.
async fn first_stored(target: &Target, kind: KeyKind, range: &KeyRange) -> Result<Option<String>> {
    for &space in kind.spaces() {
        let mut values = target.chain.read(space, range, target.at);
        while let Some(batch) = values.next_batch().await? {
            if let Some(first) = batch.first() {
                return Ok(Some(display_key(&first.key)));
            }
        }
    }
    Ok(None)
}
