//! Chooses the surviving replica from which a region continues.
//!
//! As in an election, that is normally the replica with the most up-to-date log. But the survivors
//! are not a majority. The newest last entry may come from a deposed leader, while another survivor
//! has applied an older entry at the same index that a later leader committed (Raft §5.4.2, figure
//! 8). Only comparing the terms of entries detects this.

use std::cmp::Reverse;

use esker_model::{LogIndex, Region, StoreId, Term};

use super::{LostMajority, Replica};
use crate::error::ClientError;

/// The term of an entry on a store. A store that cannot tell is taken to agree with the others.
type FoundTerm = Result<Option<Term>, ClientError>;

/// The candidates for the source, most up-to-date log first. Between equal logs, a current member
/// wins. The source may be a witness, which then sends its log to the others.
pub(super) fn ranked<'a>(region: &Region, mut replicas: Vec<&'a Replica>) -> Vec<&'a Replica> {
    replicas.retain(|replica| !replica.is_demoting_witness());
    replicas.sort_by_key(|replica| {
        let is_member = region.peer_on(replica.store).is_some();
        (Reverse((replica.last, is_member, replica.has_data())), replica.store)
    });
    replicas
}

/// Sets the source to the first [`ranked`] survivor that has every entry that any survivor has
/// applied. Witnesses that would block the recovery are removed from the survivors.
pub(super) async fn verify<F: Future<Output = FoundTerm>>(
    lost: &mut LostMajority,
    mut survivors: Vec<&Replica>,
    term_at: &impl Fn(StoreId, LogIndex) -> F,
) -> Result<(), ClientError> {
    let count = survivors.len();
    survivors.retain(|replica| replica.last.1 > LogIndex(0));
    // While a log is unreadable, no witness can be shown to be useless.
    let may_remove = survivors.len() == count;
    for witness in survivors.clone() {
        if may_remove && !witness.has_data() && !connects(witness, &survivors, term_at).await? {
            survivors.retain(|replica| replica.store != witness.store);
            remove_witness(lost, witness.store);
        }
    }
    let ranked = ranked(&lost.region, survivors.clone());
    // A demoting witness is not ranked, so perhaps no candidate has the entries that it has
    // applied.
    let mut source = first_with_applied_entries(&ranked, &survivors, term_at).await?;
    if source.is_none() {
        source = first_with_applied_entries(&ranked, &ranked, term_at).await?;
    }
    let Some(source) = source else { return Ok(()) };
    (lost.store, lost.applied) = (source.store, source.applied);
    (lost.last_term, lost.last_index) = source.last;
    // Such a witness cannot be the source, and the source's entries would contradict its own.
    for witness in survivors {
        if may_remove
            && witness.is_demoting_witness()
            && !has_applied_entries(source, witness, term_at).await?
        {
            remove_witness(lost, witness.store);
        }
    }
    Ok(())
}

/// The first of `candidates` that has all entries which any of `others` has applied.
async fn first_with_applied_entries<'a, F: Future<Output = FoundTerm>>(
    candidates: &[&'a Replica],
    others: &[&Replica],
    term_at: &impl Fn(StoreId, LogIndex) -> F,
) -> Result<Option<&'a Replica>, ClientError> {
    let Some(furthest) = others.iter().max_by_key(|other| other.applied) else { return Ok(None) };
    for &candidate in candidates {
        if has_applied_entries(candidate, furthest, term_at).await? {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}

fn remove_witness(lost: &mut LostMajority, store: StoreId) {
    lost.survivors.retain(|survivor| *survivor != store);
    lost.useless_witnesses.push(store);
}

/// Whether a replica with data has the last entry that the witness has truncated.
async fn connects<F: Future<Output = FoundTerm>>(
    witness: &Replica,
    survivors: &[&Replica],
    term_at: &impl Fn(StoreId, LogIndex) -> F,
) -> Result<bool, ClientError> {
    let index = witness.first.prev();
    for replica in survivors {
        if !replica.has_data() || replica.last.1 < index {
            continue;
        }
        if replica.applied >= index || have_same_entry(replica, witness, index, term_at).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether `replica` has all entries that `other` has applied.
async fn has_applied_entries<F: Future<Output = FoundTerm>>(
    replica: &Replica,
    other: &Replica,
    term_at: &impl Fn(StoreId, LogIndex) -> F,
) -> Result<bool, ClientError> {
    let index = other.applied;
    if replica.last.1 < index {
        return Ok(false);
    }
    // Of two logs that end in one term, the longer contains the other.
    if replica.applied >= index || replica.last.0 == other.last.0 {
        return Ok(true);
    }
    have_same_entry(replica, other, index, term_at).await
}

async fn have_same_entry<F: Future<Output = FoundTerm>>(
    one: &Replica,
    other: &Replica,
    index: LogIndex,
    term_at: &impl Fn(StoreId, LogIndex) -> F,
) -> Result<bool, ClientError> {
    let terms = term_at(one.store, index).await?.zip(term_at(other.store, index).await?);
    Ok(terms.is_none_or(|(one, other)| one == other))
}

#[cfg(test)]
mod tests {
    use esker_model::Role;
    use futures_util::FutureExt;

    use super::super::plan::plan_recovery;
    use super::super::plan::tests::{region, replica};
    use super::*;

    /// The terms of a log's entries, and how many of them are applied.
    type Log<'a> = (&'a [u64], u64);

    /// Plans the recovery of a region with seven replicas, of which these logs survive on stores 1,
    /// 2 and so on. Returns the source and the removed witnesses.
    fn plan(logs: &[Log], tells_terms: bool, adjust: impl Fn(&mut Replica)) -> (u64, Vec<u64>) {
        let seven = region(1, ("", ""), &[1, 2, 3, 4, 5, 6, 7]);
        let replicas = logs.iter().zip(1..).map(|((terms, applied), store)| {
            let mut replica =
                replica(&seven, store, (terms.last().copied().unwrap_or(0), terms.len() as u64));
            (replica.first, replica.truncated_term) = (LogIndex(1), Term(0));
            replica.applied = LogIndex(*applied);
            adjust(&mut replica);
            replica
        });
        let replicas: Vec<Replica> = replicas.collect();
        let term_at = |store: StoreId, index: LogIndex| {
            let term = Term(logs[store.0 as usize - 1].0[index.0 as usize - 1]);
            std::future::ready(Ok(tells_terms.then_some(term)))
        };
        let mut lost = plan_recovery(replicas.clone()).regions.remove(0);
        assert_eq!(lost.useless_witnesses, [], "the ends of the logs are enough");
        verify(&mut lost, replicas.iter().collect(), &term_at).now_or_never().unwrap().unwrap();
        assert_eq!(lost.survivors.len() + lost.useless_witnesses.len(), logs.len());
        (lost.store.0, lost.useless_witnesses.iter().map(|store| store.0).collect())
    }

    fn source(logs: &[Log], tells_terms: bool) -> u64 {
        plan(logs, tells_terms, |_| {}).0
    }

    #[test]
    fn a_deposed_leaders_log_does_not_replace_an_applied_entry() {
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 3], 1)], true), 1);
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 3, 3], 1)], true), 1);
        assert_eq!(source(&[(&[1, 2, 2], 3), (&[1, 3], 1)], false), 1, "it ends before it");
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 3], 1), (&[1, 2, 2], 1)], true), 3);
    }

    #[test]
    fn a_later_log_that_has_all_applied_entries_goes_first() {
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 2, 4], 1)], true), 2);
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 2, 4], 1)], false), 2);
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 2, 2], 1)], true), 2);
        assert_eq!(source(&[(&[1, 2], 2), (&[1, 3], 1), (&[1, 2, 4], 1)], true), 3);
        assert_eq!(source(&[(&[], 9), (&[1, 3], 1)], true), 2, "the other log cannot be read");
    }

    #[test]
    fn a_witness_whose_log_continues_another_than_the_data_replicas_is_removed() {
        let truncated = |replica: &mut Replica| {
            replica.region.peers[1].witness = true;
            if replica.store == StoreId(2) {
                (replica.first, replica.truncated_term) = (LogIndex(3), Term(2));
            }
        };
        let witness: Log = (&[1, 2, 4], 3);
        assert_eq!(plan(&[(&[1, 3, 3], 1), witness], true, truncated), (1, vec![2]));
        assert_eq!(plan(&[(&[1, 2, 3], 1), witness], true, truncated), (2, vec![]));
        assert_eq!(plan(&[(&[], 1), witness], true, truncated), (2, vec![]));
    }

    #[test]
    fn a_leaving_witness_that_has_applied_more_than_the_source_holds_is_removed() {
        let leaving = |replica: &mut Replica| {
            replica.region.peers[1].witness = true;
            if replica.store == StoreId(2) {
                replica.region.peers[1].role = Role::DemotingVoter;
            }
        };
        assert_eq!(plan(&[(&[1], 1), (&[1, 1], 2)], true, leaving), (1, vec![2]));
        assert_eq!(plan(&[(&[1, 1], 1), (&[1, 1, 1], 2)], true, leaving), (1, vec![]));
        let logs: [Log; 3] = [(&[1, 3], 1), (&[1, 2], 2), (&[1, 2], 1)];
        assert_eq!(plan(&logs, true, leaving), (3, vec![]), "store 3 has what it has applied");
    }
}
