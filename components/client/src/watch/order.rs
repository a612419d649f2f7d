//! The buffer of a watch in commit order. Changes flow in, in any order and perhaps repeatedly. Whole
//! transactions flow out when they are resolved.
//!
//! A full buffer drops its newest changes and sets a **ceiling**, above which it takes none. When the
//! ceiling is resolved, the watch subscribes again from there.

use std::collections::BTreeMap;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};

use super::{Change, Commit};
use crate::error::{ClientError, ErrorKind};

pub(super) struct CommitOrder {
    /// By commit timestamp, start timestamp and key.
    changes: BTreeMap<(Timestamp, Timestamp, Bytes), Change>,
    bytes: usize,
    max_bytes: usize,
    pub ceiling: Option<Timestamp>,
}

fn bytes_of(change: &Change) -> usize {
    let length = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
    2 * size_of::<Change>() + change.key.len() + length(&change.value) + length(&change.previous)
}

impl CommitOrder {
    pub fn new(max_bytes: usize) -> CommitOrder {
        CommitOrder { changes: BTreeMap::new(), bytes: 0, max_bytes, ceiling: None }
    }

    /// Takes a change that is not resolved yet.
    ///
    /// # Errors
    /// Fails if the changes of one commit timestamp exceed the buffer.
    pub fn insert(&mut self, mut change: Change) -> Result<(), ClientError> {
        let (start_ts, commit_ts) =
            (change.start_ts.unwrap_or_default(), change.commit_ts.unwrap_or_default());
        if self.ceiling.is_some_and(|ceiling| commit_ts > ceiling) {
            return Ok(());
        }
        // Copy the bytes, because a slice would keep its whole response in memory.
        for part in [Some(&mut change.key), change.value.as_mut(), change.previous.as_mut()] {
            part.into_iter().for_each(|part| *part = Bytes::copy_from_slice(part));
        }
        self.bytes += bytes_of(&change);
        let repeated = self.changes.insert((commit_ts, start_ts, change.key.clone()), change);
        self.bytes -= repeated.as_ref().map_or(0, bytes_of);
        if self.bytes > self.max_bytes { self.lower_ceiling() } else { Ok(()) }
    }

    /// Drops the newest commits, down to half of the buffer or to the oldest commit.
    fn lower_ceiling(&mut self) -> Result<(), ClientError> {
        let oldest = self.changes.keys().next().map_or(Timestamp::ZERO, |(at, ..)| *at);
        while let Some(newest) = self.changes.last_entry() {
            let at = newest.key().0;
            let is_above = self.ceiling.is_some_and(|ceiling| at > ceiling);
            if !is_above && (at == oldest || self.bytes <= self.max_bytes / 2) {
                break;
            }
            self.bytes -= bytes_of(&newest.remove());
            self.ceiling = Some(at.previous());
        }
        if self.bytes <= self.max_bytes {
            return Ok(());
        }
        let why = format!(
            "the transaction that committed at {} exceeds the watch's buffer of {} bytes: give it a \
             larger one, or do without commit order",
            oldest.0, self.max_bytes
        );
        Err(ClientError::labelled(ErrorKind::InvalidInput, why))
    }

    /// Drops the changes of keys whose range was deleted. They would otherwise be delivered after
    /// the deletion.
    pub fn forget(&mut self, range: &KeyRange) {
        self.changes.retain(|(.., key), _| !range.contains(key));
        self.bytes = self.changes.values().map(bytes_of).sum();
    }

    /// Takes the oldest transaction, if it is resolved.
    pub fn pop(&mut self, resolved: Timestamp) -> Option<Commit> {
        let (commit_ts, start_ts) = self.changes.keys().next().map(|key| (key.0, key.1))?;
        if commit_ts > resolved {
            return None;
        }
        let mut changes = Vec::new();
        while let Some(first) = self.changes.first_entry()
            && (first.key().0, first.key().1) == (commit_ts, start_ts)
        {
            let change = first.remove();
            self.bytes -= bytes_of(&change);
            changes.push(change);
        }
        Some(Commit { start_ts, commit_ts, changes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::ChangeKind;

    fn change(key: &'static str, start: u64, commit: u64) -> Change {
        Change {
            kind: ChangeKind::Delete,
            key: key.into(),
            value: None,
            previous: None,
            start_ts: Some(Timestamp(start)),
            commit_ts: Some(Timestamp(commit)),
            expires_at: None,
            expires_ts: None,
        }
    }

    fn drain(order: &mut CommitOrder, resolved: u64) -> Vec<(u64, usize)> {
        let commits = std::iter::from_fn(|| order.pop(Timestamp(resolved)));
        commits.map(|commit| (commit.start_ts.0, commit.changes.len())).collect()
    }

    #[test]
    fn transactions_that_share_a_commit_timestamp_stay_apart() {
        let mut order = CommitOrder::new(usize::MAX);
        for (key, start, commit) in
            [("c", 1, 9), ("b", 3, 5), ("a", 2, 5), ("d", 2, 5), ("a", 2, 5)]
        {
            order.insert(change(key, start, commit)).unwrap();
        }
        assert_eq!(drain(&mut order, 8), [(2, 2), (3, 1)]);
        assert_eq!(drain(&mut order, 9), [(1, 1)]);
    }

    #[test]
    fn a_full_buffer_keeps_whole_transactions_up_to_its_ceiling() {
        let mut order = CommitOrder::new(4 * bytes_of(&change("a", 0, 0)));
        for (key, at) in
            [("a", 10), ("a", 20), ("b", 20), ("a", 30), ("a", 40), ("c", 20), ("b", 10)]
        {
            order.insert(change(key, at - 1, at)).unwrap();
        }
        assert_eq!(order.ceiling, Some(Timestamp(19)));
        assert_eq!(drain(&mut order, 99), [(9, 2)]);
        let large = ["a", "b", "c", "d", "e"].map(|key| order.insert(change(key, 14, 15)));
        assert!(large[3].is_ok() && large[4].is_err());
    }
}
