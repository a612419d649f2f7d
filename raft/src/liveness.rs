//! What the nodes of a group's peers say to each other, for all their groups at once.
//!
//! A group with nothing to do rests: its leader sends nothing, and its followers expect nothing. What
//! its heartbeats would say is said once for each pair of nodes. See
//! `docs/design/quiescence.md`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use esker_mutants::bug;

use crate::types::Time;

/// How long a node that does not answer is still sent beats, from when a driver last asked about it. Its
/// answer tells the groups that are led here that it is back.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60 * 60);

/// The number under which a node keeps a promise to another: that none of its peers that are bound to
/// a leader on the other elects anybody else for one election timeout after each beat. The number
/// stays the same for as long as the promise was never broken, and none is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Support {
    /// The other node: the one that promised to a leader, the one that was promised to a follower.
    pub node: u64,
    /// What it is called.
    pub number: u64,
}

/// What became of a promise that this node gave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SupportStatus {
    /// It binds. The last beat came at this time, less than an election timeout ago.
    Active(Time),
    /// It binds nobody any more. The last beat that counted came at this time.
    Withdrawn(Time),
}

/// How a group learns of the beats between nodes. The driver calls [`Group::tick`](crate::Group::tick)
/// for each group that has a [`Support`] of or to a node when that node falls silent, or breaks its
/// promise.
pub trait Liveness: Debug + Send + Sync {
    /// This node, as others call it in their promises.
    fn node(&self) -> u64;
    /// The number of the promise that this node gives to another. `None` if it has heard no beat of it
    /// for an election timeout.
    fn support_for(&self, node: u64, now: Time) -> Option<u64>;
    /// What became of a promise that this node gave. One that is older than an election timeout at `now`
    /// is broken by this call, if not before.
    fn support_status(&self, given: Support, now: Time) -> SupportStatus;
    /// When the newest beat was sent that was answered under this very promise. `None` if there is none,
    /// or if the newest answer has another number.
    fn last_acked(&self, got: Support) -> Option<Time>;
}

/// As all groups of a node share it. Thin, because there may be many thousands of them.
pub type SharedLiveness = Arc<Box<dyn Liveness>>;

impl<T: Liveness> Liveness for Arc<T> {
    fn node(&self) -> u64 {
        (**self).node()
    }

    fn support_for(&self, node: u64, now: Time) -> Option<u64> {
        (**self).support_for(node, now)
    }

    fn support_status(&self, given: Support, now: Time) -> SupportStatus {
        (**self).support_status(given, now)
    }

    fn last_acked(&self, got: Support) -> Option<Time> {
        (**self).last_acked(got)
    }
}

/// What one node has promised to others, and they to it. A state machine like [`Group`](crate::Group): the
/// driver carries the beats, and asks for news.
///
/// A node sends beats to the nodes that want them, and each answers with the number of its promise:
///
/// ```
/// use std::time::Duration;
/// use esker_raft::{Kept, Promise, Promises, Time};
///
/// let timeout = Duration::from_secs(1);
/// let (mut one, mut two) = (Promises::new(1, timeout), Promises::new(1, timeout));
/// one.want(2, Time(0));
/// assert_eq!(one.wanted().collect::<Vec<_>>(), [2]);
///
/// // A beat that the first sends at 5 reaches the second at 10. The answer is back at 15.
/// let number = two.hear(1, one.start(), Time(10)).expect("a promise");
/// one.answer(2, one.start(), Time(5), number, Time(15));
/// assert_eq!(one.answered(Promise { node: 2, number }), Some(Time(5)));
/// assert_eq!(two.kept(Promise { node: 1, number }, Time(20)), Kept::Since(Time(10)));
/// ```
#[derive(Debug)]
pub struct SupportTracker {
    start: u64,
    timeout: Duration,
    others: BTreeMap<u64, Other>,
    /// Promises that were given since the start.
    given: u64,
}

#[derive(Debug, Default)]
struct Other {
    /// What this node promises it.
    given: Option<Given>,
    /// When the last beat came under a promise that is broken.
    heard_until: Time,
    /// Followers here wait for its beats.
    is_missed: bool,
    /// What it promises this node. `None` while it wants no beats.
    got: Option<Got>,
    /// A promise of or to it was broken, or it is back, and the groups do not know.
    news: bool,
}

#[derive(Debug)]
struct Given {
    start: u64,
    number: u64,
    heard: Time,
}

#[derive(Debug)]
struct Got {
    /// Zero before the first answer.
    number: u64,
    /// When the newest beat was sent that was answered, and when the answer came.
    sent: Time,
    answered: Time,
    /// When a driver last asked whether it is silent.
    asked: Time,
    is_silent: bool,
}

impl Got {
    /// Of a node that is to be sent beats from now on.
    fn nothing(now: Time) -> Got {
        Got { number: 0, sent: Time(0), answered: now, asked: Time(0), is_silent: false }
    }
}

/// What a driver has to do about the other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LivenessChanges {
    /// A promise of or to them was broken, or they are back. Groups at rest with them are to get a tick.
    pub changed: Vec<u64>,
    /// They are to be asked for beats.
    pub missed: Vec<u64>,
}

impl SupportTracker {
    /// For a node that starts now. `start` is higher than for every earlier start of the node. `timeout` is
    /// the election timeout of all groups.
    #[must_use]
    pub fn new(start: u64, timeout: Duration) -> Self {
        SupportTracker { start, timeout, others: BTreeMap::new(), given: 0 }
    }

    /// The number of this start, which this node's beats name.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.start
    }

    /// A beat of another node came, from this start of it. Returns the number of the promise to answer with;
    /// `None` if a later start was heard before. `now` was read when the beat was here.
    pub fn on_heartbeat(&mut self, node: u64, start: u64, now: Time) -> Option<u64> {
        /// Promises of one start that have numbers of their own: one a second for a century.
        const EACH: u64 = 1 << 32;
        let other = self.others.entry(node).or_default();
        if let Some(given) = &mut other.given {
            if start < given.start {
                return None;
            }
            if start == given.start && now < given.heard + self.timeout {
                given.heard = given.heard.max(now);
                return Some(given.number);
            }
            other.break_promise();
        }
        self.given += 1;
        if bug!(KeepSupportEpochAfterSilence) {
            self.given -= 1;
        }
        let here = self.start;
        bug!(ReuseSupportEpochAfterRestart, here = 0);
        let number = here.wrapping_mul(EACH).wrapping_add(self.given);
        other.given = Some(Given { start, number, heard: now });
        Some(number)
    }

    /// Another node has answered the beat that this start of this node sent at `sent`.
    pub fn on_heartbeat_reply(
        &mut self,
        node: u64,
        start: u64,
        sent: Time,
        number: u64,
        now: Time,
    ) {
        let Some(other) = self.others.get_mut(&node) else { return };
        if let Some(got) = &mut other.got
            && start == self.start
            && sent > got.sent
            && sent <= now
        {
            other.news |= got.is_silent || got.number != number && got.number != 0;
            *got = Got { number, sent, answered: now, is_silent: false, ..*got };
        }
    }

    /// Another node wants beats: leaders here would rest with followers there.
    pub fn add_recipient(&mut self, node: u64, now: Time) {
        self.others.entry(node).or_default().got.get_or_insert(Got::nothing(now));
    }

    /// The nodes to send beats to.
    pub fn recipients(&self) -> impl Iterator<Item = u64> + '_ {
        self.others.iter().filter(|(_, other)| other.got.is_some()).map(|(node, _)| *node)
    }

    /// Whether another node does not answer beats any more, as of the last call of [`SupportTracker::take_changes`]. From
    /// now on it is sent some, although it has not asked: it may have been lost before this node started.
    pub fn check_silence(&mut self, node: u64, now: Time) -> bool {
        let got = &mut self.others.entry(node).or_default().got;
        let got = got.get_or_insert(Got::nothing(now));
        got.asked = got.asked.max(now);
        got.is_silent
    }

    /// The same for a node that is sent beats already. Nothing is known of any other.
    #[must_use]
    pub fn has_fallen_silent(&self, node: u64) -> bool {
        self.others.get(&node).and_then(|other| other.got.as_ref()).is_some_and(|got| got.is_silent)
    }

    /// What has changed since the last call. To be asked about as often as beats are sent.
    pub fn take_changes(&mut self, now: Time) -> LivenessChanges {
        let mut news = LivenessChanges::default();
        let timeout = self.timeout;
        self.others.retain(|node, other| {
            if other.given.as_ref().is_some_and(|given| now >= given.heard + timeout) {
                other.break_promise();
            }
            if std::mem::take(&mut other.is_missed) {
                news.missed.push(*node);
            }
            if let Some(got) = &mut other.got {
                let silent = now >= got.answered + timeout;
                other.news |= silent && !got.is_silent;
                got.is_silent = silent;
                if now >= got.answered.max(got.asked) + FORGOTTEN_AFTER {
                    other.got = None;
                }
            }
            if std::mem::take(&mut other.news) {
                news.changed.push(*node);
            }
            other.given.is_some()
                || other.got.is_some()
                || now < other.heard_until + FORGOTTEN_AFTER
        });
        news
    }

    /// When [`SupportTracker::take_changes`] will have some if no node says anything until then.
    #[must_use]
    pub fn next_change(&self) -> Option<Time> {
        if self.others.values().any(|other| other.news) {
            return Some(Time(0));
        }
        let ends = self.others.values().flat_map(|other| {
            let given = other.given.as_ref().map(|given| given.heard);
            let got = other.got.as_ref().filter(|got| !got.is_silent).map(|got| got.answered);
            [given, got]
        });
        ends.flatten().min().map(|last| last + self.timeout)
    }

    /// See [`Liveness::support_for`].
    pub fn support_for(&mut self, node: u64, now: Time) -> Option<u64> {
        let other = self.others.entry(node).or_default();
        let holds = |given: &&Given| now < given.heard + self.timeout;
        let number = other.given.as_ref().filter(holds).map(|given| given.number);
        other.is_missed |= number.is_none();
        number
    }

    /// See [`Liveness::support_status`].
    pub fn support_status(&mut self, given: Support, now: Time) -> SupportStatus {
        let Some(other) = self.others.get_mut(&given.node) else {
            return SupportStatus::Withdrawn(Time(0));
        };
        if let Some(held) = other.given.as_ref().filter(|held| held.number == given.number) {
            if now < held.heard + self.timeout {
                return SupportStatus::Active(held.heard);
            }
            other.break_promise();
        }
        SupportStatus::Withdrawn(other.heard_until)
    }

    /// See [`Liveness::last_acked`].
    #[must_use]
    pub fn last_acked(&self, got: Support) -> Option<Time> {
        let held = self.others.get(&got.node)?.got.as_ref()?;
        if bug!(RenewLeaseAcrossSupportEpochs) {
            return Some(held.sent);
        }
        (held.number == got.number).then_some(held.sent)
    }
}

impl Other {
    fn break_promise(&mut self) {
        if let Some(given) = self.given.take() {
            self.heard_until = self.heard_until.max(given.heard);
            self.news = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn second(number: u64) -> Time {
        Time(number * 1_000_000_000)
    }

    #[test]
    fn an_answer_to_an_earlier_start_or_from_the_future_hides_no_later_one() {
        let mut node = SupportTracker::new(2, TIMEOUT);
        node.add_recipient(9, second(0));
        node.on_heartbeat_reply(9, 1, second(1), 7, second(1));
        node.on_heartbeat_reply(9, 2, second(500), 7, second(1));
        node.on_heartbeat_reply(9, 2, second(1), 8, second(1));
        assert_eq!(node.last_acked(Support { node: 9, number: 7 }), None);
        assert_eq!(node.last_acked(Support { node: 9, number: 8 }), Some(second(1)));
    }

    #[test]
    fn a_node_that_fell_silent_is_news_once_and_is_forgotten_later() {
        let mut node = SupportTracker::new(1, TIMEOUT);
        let number = node.on_heartbeat(9, 1, second(0));
        node.add_recipient(9, second(0));
        assert_eq!(node.take_changes(second(0)), LivenessChanges::default());
        assert_eq!(node.next_change(), Some(second(1)));
        assert!(!node.check_silence(9, second(0)));
        assert_eq!(node.take_changes(second(1)).changed, [9]);
        assert!(node.check_silence(9, second(1)));
        assert_eq!(
            (node.take_changes(second(2)), node.next_change()),
            (LivenessChanges::default(), None)
        );
        assert_eq!(node.support_for(9, second(2)), None);
        assert_eq!(node.take_changes(second(2)).missed, [9]);
        assert_ne!(node.on_heartbeat(9, 1, second(3)), number);
        node.take_changes(second(10_000));
        assert_eq!(node.recipients().count(), 0);
    }

    #[test]
    fn a_node_that_was_lost_before_this_one_started_is_found_silent() {
        let mut node = SupportTracker::new(1, TIMEOUT);
        assert!(!node.check_silence(9, second(0)), "it may answer yet");
        assert_eq!(node.recipients().collect::<Vec<_>>(), [9]);
        assert_eq!(node.take_changes(second(1)).changed, [9]);
        for now in [3_000, 6_000, 9_000].map(second) {
            assert!(node.check_silence(9, now));
            assert_eq!(node.take_changes(now), LivenessChanges::default());
        }
        // It is back.
        node.on_heartbeat_reply(9, 1, second(9_000), 7, second(9_001));
        assert_eq!(node.take_changes(second(9_001)).changed, [9]);
        assert!(!node.check_silence(9, second(9_001)));
        node.take_changes(second(20_000));
        assert_eq!(node.recipients().count(), 0);
    }
}
