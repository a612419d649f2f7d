//! Which keys an operation covers: the user's [`Selection`], the [`Scope`] of ranges that it stands
//! for, and arithmetic on sorted ranges.

use std::fmt;

use bytes::Bytes;
use esker_client::bulk::{Entry, Family, Space, keyspace_range};
use esker_common::text::display_key;
use esker_etcd::backup as etcd;
use esker_model::{KeyRange, memcomparable};
use serde::{Deserialize, Serialize};

use crate::format::Span;
use crate::{Error, Result};

/// The two kinds of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum KeyKind {
    /// Keys of transactions.
    Txn,
    /// Raw keys, of all column families.
    Raw,
}

impl KeyKind {
    pub(crate) const ALL: [KeyKind; 2] = [KeyKind::Txn, KeyKind::Raw];

    pub(crate) fn spaces(self) -> &'static [Space] {
        match self {
            KeyKind::Txn => &[Space::Txn],
            KeyKind::Raw => {
                &[Space::Raw(Family::Default), Space::Raw(Family::Lock), Space::Raw(Family::Write)]
            }
        }
    }

    /// A representative space of this kind, whose keys map to regions as all keys of the kind do.
    pub(crate) fn space(self) -> Space {
        self.spaces()[0]
    }
}

impl fmt::Display for KeyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KeyKind::Txn => "transactional",
            KeyKind::Raw => "raw",
        })
    }
}

/// The keys to back up or restore. The default is all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Selection {
    /// Only the keyspace of this name.
    pub keyspace: Option<String>,
    /// Only this range of keys, as clients write them: within the keyspace, if there is one. Without a keyspace
    /// it also names keys of etcd's API.
    pub range: KeyRange,
    /// Only keys of this kind. etcd's keys count as transactional.
    pub kind: Option<KeyKind>,
}

impl Selection {
    /// All keys of one keyspace.
    pub fn keyspace(name: impl Into<String>) -> Self {
        Selection { keyspace: Some(name.into()), ..Self::default() }
    }

    /// The raw keys, the transactional keys and etcd's keys of a range.
    pub fn range(range: KeyRange) -> Self {
        Selection { range, ..Self::default() }
    }

    /// The selected ranges, given the id of the keyspace if one is selected.
    pub(crate) fn resolve(&self, keyspace_id: Option<u32>) -> Result<Scope> {
        let range = |kind: KeyKind| -> Result<Option<Span>> {
            if self.kind.is_some_and(|only| only != kind) {
                return Ok(None);
            }
            let Some(id) = keyspace_id else { return Ok(Some(Span(self.range.clone()))) };
            let bound = |key: &Bytes| -> Bytes {
                let prefixed = |mode: u8| [&[mode][..], &id.to_be_bytes()[1..], &key[..]].concat();
                match kind {
                    KeyKind::Txn => prefixed(b'x').into(),
                    KeyKind::Raw => memcomparable::encode(&prefixed(b'r')),
                }
            };
            let whole = keyspace_range(id, kind.space());
            let end = self.range.end().map(bound).or_else(|| whole.end().cloned());
            let range = KeyRange::new(bound(self.range.start()), end);
            Ok(Some(Span(range.map_err(|error| Error::invalid(error.to_string()))?)))
        };
        let (txn, raw) = (range(KeyKind::Txn)?, range(KeyKind::Raw)?);
        let etcd = match &txn {
            Some(Span(range)) if keyspace_id.is_none() => Some(etcd_keys(range)?),
            _ => None,
        };
        Ok(Scope::new(self.keyspace.clone(), txn, raw, etcd))
    }
}

/// The etcd keys that a range names. The prefix of etcd's rows names all of them.
fn etcd_keys(range: &KeyRange) -> Result<KeyRange> {
    let rows = etcd::keyspace();
    if *range == rows {
        return Ok(KeyRange::all());
    }
    if rows.contains_range(range) {
        return Err(Error::invalid(format!(
            "the keys {} are a part of etcd's rows, which cannot be restored alone: name etcd's keys \
             as its clients write them",
            describe(range)
        )));
    }
    Ok(range.clone())
}

/// The keys that a backup or a restore covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    keyspace: Option<String>,
    txn: Option<Span>,
    raw: Option<Span>,
    /// The covered keys of etcd's API. It is absent where `txn` implies them, as in every backup of
    /// release 0.2.0: a range that contains etcd's rows covers all of etcd's keys, and any other range
    /// covers none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    etcd: Option<Span>,
}

impl Scope {
    fn new(
        keyspace: Option<String>,
        txn: Option<Span>,
        raw: Option<Span>,
        etcd: Option<KeyRange>,
    ) -> Scope {
        let implied = Scope { keyspace, txn, raw, etcd: None };
        if implied.etcd_range() == etcd {
            implied
        } else {
            Scope { etcd: etcd.map(Span), ..implied }
        }
    }

    /// The covered keys of etcd's API, as its clients write them.
    pub fn etcd_range(&self) -> Option<KeyRange> {
        let has_all_rows = |txn: &KeyRange| txn.contains_range(&etcd::keyspace());
        match &self.etcd {
            Some(Span(keys)) => Some(keys.clone()),
            None => self.range(KeyKind::Txn).is_some_and(has_all_rows).then(KeyRange::all),
        }
    }

    /// The keyspace that the ranges lie in, if one was selected.
    pub fn keyspace(&self) -> Option<&str> {
        self.keyspace.as_deref()
    }

    /// The covered keys of one kind, with their keyspace's prefix. Raw keys are stored keys.
    pub fn range(&self, kind: KeyKind) -> Option<&KeyRange> {
        let span = match kind {
            KeyKind::Txn => &self.txn,
            KeyKind::Raw => &self.raw,
        };
        span.as_ref().map(|span| &span.0)
    }

    /// Whether all keys of both kinds are covered.
    pub fn is_everything(&self) -> bool {
        KeyKind::ALL.iter().all(|kind| self.range(*kind) == Some(&KeyRange::all()))
    }

    /// The range of each kind, as it was selected.
    fn selected(&self) -> Vec<(KeyKind, KeyRange)> {
        KeyKind::ALL.iter().filter_map(|&kind| Some((kind, self.range(kind)?.clone()))).collect()
    }

    /// The ranges that a restore writes itself, which leave out etcd's rows. Those of one kind ascend.
    pub(crate) fn ranges(&self) -> Vec<(KeyKind, KeyRange)> {
        self.with_raw_range(self.plain_txn_ranges())
    }

    /// The ranges that a backup copies. Those of one kind ascend.
    pub(crate) fn stored_ranges(&self) -> Vec<(KeyKind, KeyRange)> {
        self.with_raw_range(self.stored_txn_ranges())
    }

    /// The transactional ranges that a backup copies, with the rows of the covered etcd keys.
    pub(crate) fn stored_txn_ranges(&self) -> Vec<KeyRange> {
        let rows = self.etcd_range().map(|keys| etcd::rows_of(&keys)).unwrap_or_default();
        coalesce([self.plain_txn_ranges(), rows].concat())
    }

    fn plain_txn_ranges(&self) -> Vec<KeyRange> {
        subtract(self.range(KeyKind::Txn).cloned().as_slice(), &etcd::keyspace())
    }

    fn with_raw_range(&self, txn: Vec<KeyRange>) -> Vec<(KeyKind, KeyRange)> {
        let raw = self.range(KeyKind::Raw).map(|range| (KeyKind::Raw, range.clone()));
        txn.into_iter().map(|range| (KeyKind::Txn, range)).chain(raw).collect()
    }

    /// Removes from an entry of the stored transactional ranges whatever it holds about etcd keys
    /// outside the scope.
    pub(crate) fn narrow(&self, entry: Entry) -> Result<Entry> {
        match &self.etcd {
            Some(Span(keys)) => Ok(etcd::narrow(keys, entry)?),
            None => Ok(entry),
        }
    }

    pub(crate) fn intersection(&self, other: &Scope) -> Option<Scope> {
        let common = |kind| self.range(kind)?.intersection(other.range(kind)?).map(Span);
        let (txn, raw) = (common(KeyKind::Txn), common(KeyKind::Raw));
        let keyspace = self.keyspace.clone().or_else(|| other.keyspace.clone());
        let etcd = self.etcd_range().zip(other.etcd_range());
        let etcd = etcd.and_then(|(one, other)| one.intersection(&other));
        (txn.is_some() || raw.is_some() || etcd.is_some())
            .then(|| Scope::new(keyspace, txn, raw, etcd))
    }

    pub(crate) fn overlaps_keyspace(&self, id: u32) -> bool {
        self.ranges().iter().any(|(kind, range)| range.overlaps(&keyspace_range(id, kind.space())))
    }

    /// The range as the user wrote it, without the keyspace's prefix.
    fn client_range(&self) -> Option<KeyRange> {
        const PREFIX_BYTES: usize = 4;
        let Some((kind, range)) = self.selected().into_iter().next() else {
            return self.etcd_range();
        };
        if self.keyspace.is_none() {
            return Some(range);
        }
        let plain = |bound: &Bytes| match kind {
            KeyKind::Txn => bound.clone(),
            KeyKind::Raw => memcomparable::first_key_from(bound),
        };
        let (start, end) = (plain(range.start()), range.end().map(plain));
        let strip = |key: Bytes| key.slice(PREFIX_BYTES.min(key.len())..);
        KeyRange::new(strip(start), end.map(strip).filter(|end| !end.is_empty())).ok()
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = self.client_range().filter(|range| *range != KeyRange::all());
        if range.is_none() {
            f.write_str("all ")?;
        }
        match &self.selected()[..] {
            [] => f.write_str("etcd keys")?,
            [(kind, _)] => write!(f, "{kind} keys")?,
            _ => f.write_str("keys")?,
        }
        if let Some(range) = range {
            write!(f, " {}", describe(&range))?;
        }
        self.keyspace.iter().try_for_each(|name| write!(f, " of keyspace {name}"))
    }
}

/// A range in words, such as ``from `a` up to `b` ``.
pub(crate) fn describe(range: &KeyRange) -> String {
    let start = display_key(range.start());
    match range.end() {
        Some(end) => format!("from `{start}` up to `{}`", display_key(end)),
        None => format!("from `{start}` on"),
    }
}

/// Merges ranges into sorted ones that cover the same keys, and neither overlap nor touch.
pub(crate) fn coalesce(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start().cmp(other.start()));
    let mut merged: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end().is_none_or(|end| end >= range.start()) => {
                *last = last.spanning(&range);
            }
            _ => merged.push(range),
        }
    }
    merged
}

/// The keys of `ranges` that are not in `hole`.
pub(crate) fn subtract(ranges: &[KeyRange], hole: &KeyRange) -> Vec<KeyRange> {
    let below = KeyRange::new(Bytes::new(), Some(hole.start().clone())).ok();
    let above = hole.end().map(|end| KeyRange::from(end.clone()));
    let sides = [below, above];
    let outside = ranges
        .iter()
        .flat_map(|range| sides.iter().flatten().filter_map(move |side| side.intersection(range)));
    outside.collect()
}

/// The consecutive ranges into which ascending keys divide a range. Keys outside it are ignored.
pub(crate) fn divide(range: &KeyRange, keys: impl IntoIterator<Item = Bytes>) -> Vec<KeyRange> {
    let (mut parts, mut start) = (Vec::new(), range.start().clone());
    for key in keys.into_iter().filter(|key| range.contains(key)) {
        if let Ok(part) = KeyRange::new(start.clone(), Some(key.clone())) {
            parts.push(part);
            start = key;
        }
    }
    parts.extend(KeyRange::new(start, range.end().cloned()));
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range((start, length): (u8, u8)) -> KeyRange {
        let key = |byte: u8| Bytes::from(vec![byte]);
        KeyRange::new(key(start), (length > 0).then(|| key(start + length))).expect("not empty")
    }

    proptest! {
        #[test]
        fn ranges_are_merged_and_subtracted_as_sets_of_keys(
            ranges in prop::collection::vec((0..20_u8, 0..6_u8).prop_map(range), 0..5),
            hole in (0..20_u8, 0..6_u8).prop_map(range),
        ) {
            let left = subtract(&coalesce(ranges.clone()), &hole);
            prop_assert!(left.windows(2).all(|two| two[0].end().is_some_and(|end| end < two[1].start())));
            for key in 0..30 {
                let has = |ranges: &[KeyRange]| ranges.iter().any(|range| range.contains(&[key]));
                prop_assert_eq!(has(&left), has(&ranges) && !hole.contains(&[key]));
            }
        }
    }

    #[test]
    fn a_range_names_the_same_etcd_keys_unless_it_is_raw_or_in_a_keyspace() {
        let keys = range((b'a', 2));
        let of = |selection: &Selection, id| selection.resolve(id).expect("valid").etcd_range();
        let mut selection = Selection::range(keys.clone());
        assert_eq!(of(&selection, None), Some(keys));
        assert_eq!(of(&selection, Some(7)), None);
        selection.kind = Some(KeyKind::Raw);
        assert_eq!(of(&selection, None), None);

        let rows = etcd::keyspace();
        assert_eq!(of(&Selection::range(rows.clone()), None), Some(KeyRange::all()));
        let part = rows.intersection(&KeyRange::from(Bytes::from_static(b"x\xff\xff\xfdk")));
        assert!(Selection::range(part.expect("not empty")).resolve(None).is_err());
    }

    #[test]
    fn a_range_around_etcds_rows_copies_only_those_of_its_keys_and_restores_none_directly() {
        let scope = Selection::range(range((b'm', 0))).resolve(None).expect("valid");
        let has = |ranges: Vec<(KeyKind, KeyRange)>, key: &[u8]| {
            ranges.iter().any(|(kind, range)| *kind == KeyKind::Txn && range.contains(key))
        };
        let (named, other) = (b"x\xff\xff\xfdkpod", b"x\xff\xff\xfdkapp");
        assert!(has(scope.stored_ranges(), named) && !has(scope.stored_ranges(), other));
        assert!(has(scope.ranges(), b"z") && !has(scope.ranges(), named));
    }

    #[test]
    fn a_scope_of_an_earlier_backup_has_etcds_keys_if_it_has_their_rows() {
        let read = |start: &str, end: &str| -> Scope {
            let span = serde_json::json!({ "start": start, "end": end });
            let scope = serde_json::json!({ "keyspace": null, "txn": span, "raw": span });
            serde_json::from_value(scope).expect("valid")
        };
        assert_eq!(read("", ""), Selection::default().resolve(None).expect("valid"));
        assert_eq!(read("61", "").etcd_range(), Some(KeyRange::all()));
        assert_eq!(read("61", "62").etcd_range(), None);
    }

    #[test]
    fn a_range_in_a_keyspace_is_described_as_its_clients_write_it() {
        let mut selection = Selection::keyspace("shop");
        let scope = selection.resolve(Some(7)).expect("valid");
        assert_eq!(scope.to_string(), "all keys of keyspace shop");
        for kind in KeyKind::ALL {
            assert_eq!(scope.range(kind), Some(&keyspace_range(7, kind.space())));
        }
        (selection.range, selection.kind) = (range((b'a', 2)), Some(KeyKind::Raw));
        let scope = selection.resolve(Some(7)).expect("valid");
        assert_eq!(scope.to_string(), "raw keys from `a` up to `c` of keyspace shop");
    }
}
