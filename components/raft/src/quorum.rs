//! Quorum arithmetic: the value that a majority has reached, and the tally of votes. While a
//! configuration is joint, each of two sets of voters needs a majority.

use esker_mutants::bug;

use crate::configuration::Configuration;
use crate::peer_set::PeerSet;
use crate::types::PeerId;

/// The maximum number of voters whose values are sorted on the stack. Larger sets use the heap.
const MAX_VOTERS_ON_STACK: usize = 9;

/// The outcome of counting votes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tally {
    /// Every majority that is needed has been reached.
    Won,
    /// Some majority that is needed can no longer be reached.
    Lost,
    /// The outcome depends on voters that have not replied yet.
    Open,
}

/// The highest value that a majority of the voters has reached. In a joint configuration, a
/// majority of the old voters and a majority of the new voters must both have reached it.
///
/// # Panics
/// If there are no voters. Such a group cannot decide anything, so the call is a bug.
pub fn reached<T: Ord + Copy + Default>(
    configuration: &Configuration,
    value: impl Fn(PeerId) -> T,
) -> T {
    let incoming = majority(&configuration.voters, &value);
    let outgoing = majority(&configuration.voters_outgoing, &value);
    bug!(IgnoreOutgoingVoters, outgoing = incoming.or(outgoing));
    match (incoming, outgoing) {
        (Some(incoming), Some(outgoing)) => incoming.min(outgoing),
        (Some(one), None) | (None, Some(one)) => one,
        (None, None) => panic!("a group without voters cannot reach a decision"),
    }
}

fn majority<T: Ord + Copy + Default>(voters: &PeerSet, value: impl Fn(PeerId) -> T) -> Option<T> {
    if voters.is_empty() {
        return None;
    }
    // Most groups have three voters: take the middle value, without sorting.
    if let [a, b, c] = voters.as_slice() {
        let (a, b, c) = (value(*a), value(*b), value(*c));
        return Some(a.min(b).max(a.max(b).min(c)));
    }
    let mut few = [T::default(); MAX_VOTERS_ON_STACK];
    let mut many;
    let values: &mut [T] = if voters.len() <= MAX_VOTERS_ON_STACK {
        &mut few[..voters.len()]
    } else {
        many = vec![T::default(); voters.len()];
        &mut many
    };
    for (slot, &peer) in values.iter_mut().zip(voters) {
        *slot = value(peer);
    }
    values.sort_unstable();
    // Of n sorted values, a majority is at or above the value at (n - 1) / 2.
    Some(values[(values.len() - 1) / 2])
}

/// Counts votes. `vote` returns a peer's reply, or `None` if there is none yet.
pub fn tally(configuration: &Configuration, vote: impl Fn(PeerId) -> Option<bool>) -> Tally {
    let incoming = tally_one(&configuration.voters, &vote);
    let outgoing = tally_one(&configuration.voters_outgoing, &vote);
    if bug!(IgnoreOutgoingVoters) {
        return incoming;
    }
    match (incoming, outgoing) {
        (Tally::Lost, _) | (_, Tally::Lost) => Tally::Lost,
        (Tally::Won, Tally::Won) => Tally::Won,
        _ => Tally::Open,
    }
}

fn tally_one(voters: &PeerSet, vote: impl Fn(PeerId) -> Option<bool>) -> Tally {
    let needed = voters.len() / 2 + 1;
    if voters.is_empty() {
        return Tally::Won;
    }
    let (mut yes, mut no) = (0, 0);
    for &peer in voters {
        match vote(peer) {
            Some(true) => yes += 1,
            Some(false) => no += 1,
            None => {}
        }
    }
    if yes >= needed {
        Tally::Won
    } else if voters.len() - no < needed {
        Tally::Lost
    } else {
        Tally::Open
    }
}
