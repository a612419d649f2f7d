//! The model of the store: all versions of all keys, from a replay of the committed writes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};

use super::{OPERANDS, STAMPS};
use crate::attempt::{Attempt, Found, Op, point, show};
use crate::check::Violation;
use crate::history::{Moment, Outcome};
use crate::program::{queue, stamp_prefix};

/// An event that has a place in the serial order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Node {
    /// The attempt with this id.
    Attempt(u64),
    /// The expiry of rows, which acts as a transaction that deletes them.
    Expiry(Timestamp),
    /// The end of an attempt in real time.
    Moment(Moment),
}

pub struct Version {
    pub at: Timestamp,
    pub by: Node,
    pub value: Option<Bytes>,
    expires: Option<Timestamp>,
    /// Whether the value differs from the previous one. No reader can tell other versions apart.
    pub is_change: bool,
}

pub struct Versions<'a> {
    attempts: &'a [Attempt],
    /// Each key's versions, oldest first.
    keys: BTreeMap<Bytes, Vec<Version>>,
    /// The timestamps of all versions.
    times: BTreeSet<Timestamp>,
    /// The keys that transactions with unknown outcomes wrote.
    in_doubt: Vec<KeyRange>,
}

/// The first timestamp at which a row is gone.
fn expiry(commit_ts: Timestamp, ttl: Duration) -> Timestamp {
    Timestamp::new(commit_ts.physical() + ttl.as_millis() as u64, 0)
}

fn bounds(range: &KeyRange) -> (Bound<&Bytes>, Bound<&Bytes>) {
    (Bound::Included(range.start()), range.end().map_or(Bound::Unbounded, Bound::Excluded))
}

/// A key's value after these operations. `None` if an operand has no result.
fn apply(ops: &[Op], key: &Bytes, old: Option<Bytes>) -> Option<Option<Bytes>> {
    // What comes before the last overwrite has no effect, and need not be valid.
    let from = ops.iter().rposition(|op| overwrites(op, key)).unwrap_or(0);
    ops[from..].iter().try_fold(old, |old, op| match op {
        Op::Put { key: own, value, .. } if own == key => Some(Some(value.clone())),
        Op::Apply(own, operand) if own == key => operand.apply(old.as_ref()).map(Some),
        _ if overwrites(op, key) => Some(None),
        _ => Some(old),
    })
}

fn has_overflowed(value: &[u8]) -> bool {
    let number = str::from_utf8(value).ok().and_then(|text| text.parse::<i128>().ok());
    number.is_some_and(|number| i64::try_from(number).is_err())
}

/// Whether a key's value after this operation does not depend on its value before.
pub fn overwrites(op: &Op, key: &[u8]) -> bool {
    match op {
        Op::Put { key: own, .. } | Op::Delete(own) => **own == *key,
        Op::DeleteRange(range) => range.contains(key),
        _ => false,
    }
}

fn push(versions: &mut Vec<Version>, at: Timestamp, by: Node, value: Option<Bytes>) {
    let is_change = versions.last().and_then(|last| last.value.as_ref()) != value.as_ref();
    versions.push(Version { at, by, value, expires: None, is_change });
}

/// Adds the expiry of the newest version, if that comes by `now`.
fn expire(versions: &mut Vec<Version>, now: Timestamp) {
    if let Some(at) = versions.last().and_then(|last| last.expires).filter(|at| *at <= now) {
        push(versions, at, Node::Expiry(at), None);
    }
}

impl<'a> Versions<'a> {
    pub fn replay(attempts: &'a [Attempt]) -> Result<Versions<'a>, Violation> {
        let unknown = attempts.iter().filter(|attempt| attempt.outcome == Outcome::Unknown);
        let in_doubt = unknown.flat_map(|it| &it.ops).filter_map(Op::written_range).collect();
        let (keys, times) = Default::default();
        let mut model = Versions { attempts, keys, times, in_doubt };
        let commits = model.commits()?;
        let mut writers: BTreeMap<&Bytes, Vec<&Attempt>> = BTreeMap::new();
        for attempt in &commits {
            for key in attempt.ops.iter().filter_map(Op::written_key) {
                writers.entry(key).or_default().push(attempt);
            }
        }
        for attempt in &commits {
            for op in &attempt.ops {
                let Op::DeleteRange(range) = op else { continue };
                let covered = writers.range_mut::<Bytes, _>(bounds(range));
                covered.for_each(|(_, writers)| writers.push(attempt));
            }
        }
        writers.retain(|key, _| !model.is_in_doubt(key));
        for (key, mut writers) in writers {
            // A range tombstone hides only older versions, so it comes first among equal timestamps.
            let writes_key = |it: &Attempt| it.ops.iter().any(|op| op.written_key() == Some(key));
            writers.sort_by_key(|it| (it.commit_ts(), writes_key(it), it.start_ts));
            writers.dedup_by_key(|it| it.id);
            let mut versions = Vec::new();
            for writer in writers {
                let at = writer.commit_ts().expect("it has committed");
                expire(&mut versions, at);
                let old = versions.last().and_then(|last| last.value.clone());
                let value = apply(&writer.ops, key, old.clone());
                let Some(value) =
                    value.filter(|value| !value.as_deref().is_some_and(has_overflowed))
                else {
                    let what = format!(
                        "{} was {:?}\n{writer}",
                        show(key),
                        old.as_deref().map(|old| show(old).to_string())
                    );
                    return Err(Violation { invariant: OPERANDS, what });
                };
                // An operand keeps the expiry of its row.
                let expires = match writer.ops.iter().rfind(|op| overwrites(op, key)) {
                    Some(Op::Put { ttl, .. }) => ttl.map(|ttl| expiry(at, ttl)),
                    Some(_) => None,
                    None => versions.last().and_then(|last| last.expires),
                };
                push(&mut versions, at, Node::Attempt(writer.id), value);
                versions.last_mut().expect("just pushed").expires = expires;
            }
            expire(&mut versions, Timestamp::MAX);
            model.times.extend(versions.iter().map(|version| version.at));
            model.keys.insert(key.clone(), versions);
        }
        Ok(model)
    }

    /// The committed attempts. Each item of the queue becomes a put of the key at which readers found it.
    fn commits(&self) -> Result<Vec<Attempt>, Violation> {
        let (mut keys, queue) = (BTreeMap::new(), queue());
        for op in self.attempts.iter().flat_map(|attempt| &attempt.ops) {
            if let Op::Read { found: Found::Rows(rows), .. } = op {
                let items = rows.iter().filter(|(key, _)| queue.contains(key));
                keys.extend(items.map(|(key, value)| (value, key)));
            }
        }
        let mut commits = Vec::new();
        for attempt in self.attempts {
            let Some(commit_ts) = attempt.commit_ts() else { continue };
            let head = stamp_prefix(commit_ts);
            let (mut commit, mut previous) = (attempt.clone(), None);
            for op in commit.ops.iter_mut().filter(|_| !self.is_in_doubt(&head)) {
                let Op::Enqueue(value) = op else { continue };
                // A consumer deletes only what it has read, so somebody has seen every item.
                let key = keys.get(&*value).copied();
                let Some(key) = key.filter(|key| key.starts_with(&head) && Some(*key) > previous)
                else {
                    let found = key.map_or("no key".to_owned(), |key| show(key).to_string());
                    let what = format!("{} was read at {found}\n{attempt}", show(value));
                    return Err(Violation { invariant: STAMPS, what });
                };
                previous = Some(key);
                *op = Op::Put { key: key.clone(), value: value.clone(), ttl: None };
            }
            commits.push(commit);
        }
        Ok(commits)
    }

    fn is_in_doubt(&self, key: &[u8]) -> bool {
        self.in_doubt.iter().any(|range| range.contains(key))
    }

    /// The keys of a range that were ever written, each with its versions.
    pub fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Vec<Version>)> {
        self.keys.range::<Bytes, _>(bounds(range))
    }

    /// The version of a key that a snapshot sees, and all later ones.
    pub fn around(&self, key: &[u8], snapshot: Timestamp) -> (Option<&Version>, &[Version]) {
        let versions = self.keys.get(key).map_or(&[][..], Vec::as_slice);
        let (seen, later) = versions.split_at(versions.partition_point(|it| it.at <= snapshot));
        (seen.last(), later)
    }

    /// One timestamp for each state of the store from `first` to `last`.
    pub fn states(
        &self,
        first: Timestamp,
        last: Timestamp,
    ) -> impl DoubleEndedIterator<Item = Timestamp> {
        let later = self.times.range((Bound::Excluded(first), Bound::Included(last.max(first))));
        std::iter::once(first).chain(later.copied())
    }

    /// Why an attempt's `nth` operation is not a read of this snapshot and of its own earlier writes.
    pub fn mismatch(&self, attempt: &Attempt, nth: usize, snapshot: Timestamp) -> Option<String> {
        let Op::Read { range, found, .. } = &attempt.ops[nth] else { return None };
        let earlier = &attempt.ops[..nth];
        let own = earlier.iter().filter_map(Op::written_key).filter(|key| range.contains(key));
        let keys: BTreeSet<&Bytes> = self.within(range).map(|(key, _)| key).chain(own).collect();
        let value_of = |key: &Bytes| {
            let now = attempt.restored_at.unwrap_or(snapshot);
            let seen =
                self.around(key, snapshot).0.filter(|it| it.expires.is_none_or(|at| at > now));
            let stored = seen.and_then(|seen| seen.value.clone());
            // A read that needs no value succeeds in spite of an operand that has no result.
            apply(earlier, key, stored.clone()).unwrap_or(stored)
        };
        // A transaction keeps the value that it read under a lock, even if the row expires before its
        // snapshot is fixed. A serializable one then fails to commit.
        let may_be_kept = |key: &Bytes| {
            attempt.is_pessimistic
                && !(attempt.is_serializable && attempt.commit_ts().is_some())
                && earlier.iter().any(|op| matches!(op, Op::Lock(locked) if *locked == point(key)))
                && self.around(key, snapshot).0.is_some_and(|it| matches!(it.by, Node::Expiry(_)))
        };
        let is_known = |key: &Bytes| !self.is_in_doubt(key) && !may_be_kept(key);
        let is_all_known = keys.iter().all(|key| is_known(key))
            && !self.in_doubt.iter().any(|doubted| doubted.overlaps(range));
        let keys = keys.into_iter().filter(|key| is_known(key));
        let rows: Vec<_> = keys.filter_map(|key| Some((key.clone(), value_of(key)?))).collect();
        let fits = match found {
            Found::Rows(found) => found.iter().filter(|(key, _)| is_known(key)).eq(&rows),
            Found::Keys(found) => {
                found.iter().filter(|key| is_known(key)).eq(rows.iter().map(|(key, _)| key))
            }
            Found::Count(count) => *count == rows.len() as u64 || !is_all_known,
            Found::Anything => true,
        };
        if fits {
            return None;
        }
        let mut what = format!("T{} {}", attempt.id, attempt.ops[nth]);
        let differs = |key: &Bytes| match found {
            Found::Rows(found) => {
                found.iter().find(|row| row.0 == *key) != rows.iter().find(|row| row.0 == *key)
            }
            _ => false,
        };
        if let Some((key, _)) = self.within(range).find(|(key, _)| differs(key)) {
            let (seen, later) = self.around(key, snapshot);
            for (when, version) in [("last", seen), ("next", later.first())] {
                let Some(version) = version else { continue };
                what +=
                    &format!("\n{} is {when} written by {}", show(key), self.describe(version.by));
            }
        }
        Some(format!("{what}\nat {snapshot} it should be {}", Found::Rows(rows)))
    }

    pub fn describe(&self, node: Node) -> String {
        match node {
            Node::Attempt(id) => {
                let attempt = self.attempts.iter().find(|attempt| attempt.id == id);
                attempt.expect("every writer is in the history").to_string()
            }
            Node::Expiry(at) => format!("the expiry at {at}"),
            Node::Moment(moment) => format!("moment {moment}"),
        }
    }
}
