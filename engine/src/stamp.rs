//! Directory stamps, which show whether the parts of a data directory belong together.
//!
//! `IDENT`, `kv/` and `log/` may lie on different disks, and be lost, restored from a copy or exchanged
//! one by one. A store that continued with only a part of its durable state would break its promises:
//! votes and acknowledged writes. So each part carries a stamp. The stamp holds the owner, a number
//! drawn when the directory was first used, and the **generation**: how often the directory was
//! started. A start writes the next generation
//!
//! ```text
//! 1. into log/   (synced)      2. into kv/   (made durable)      3. into IDENT
//! ```
//!
//! so a crash between two steps leaves a part that is one generation *ahead* of `IDENT`, never a part
//! that is behind. A part that is behind is an old copy. Within a generation, `kv/` also records the
//! log's sequence number from when `kv/` was last made durable ([`Stamp::log_sequence`]). A log that
//! ends before that is an old copy, too.
//!
//! No stamp can show that a copy of the whole directory was put back. Only placement and the other
//! replicas, which remember the store, can find that out.

use bytes::{Buf, BufMut};

/// The first byte of a stored stamp.
const FORMAT: u8 = 1;
const BYTES: usize = 1 + 5 * 8;

/// Which store of which cluster a directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ident {
    /// The cluster, or, for a placement member, its group.
    pub cluster_id: u64,
    /// The store. A placement member has the top bit set.
    pub store_id: u64,
}

/// The record that one part of a data directory holds about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub owner: Ident,
    /// Drawn at random when the directory was first used: two directories never share it.
    pub lineage: u64,
    /// How often the directory was started.
    pub generation: u64,
    /// The log's sequence number when the stamp was written. The log reached at least this number.
    pub log_sequence: u64,
}

impl Stamp {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(BYTES);
        out.push(FORMAT);
        for field in [
            self.owner.cluster_id,
            self.owner.store_id,
            self.lineage,
            self.generation,
            self.log_sequence,
        ] {
            out.put_u64(field);
        }
        out
    }

    /// Returns `None` if the bytes are not a stamp of this version.
    pub(crate) fn decode(mut stored: &[u8]) -> Option<Stamp> {
        if stored.len() != BYTES || stored.get_u8() != FORMAT {
            return None;
        }
        let mut next = || stored.get_u64();
        Some(Stamp {
            owner: Ident { cluster_id: next(), store_id: next() },
            lineage: next(),
            generation: next(),
            log_sequence: next(),
        })
    }
}

/// What is wrong with a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StampMismatch {
    /// The part is newly created, and holds none of the owner's data.
    New,
    /// The part is from an earlier start than the others.
    Older { generation: u64, newest: u64 },
    /// The log ends before a sequence number that a stamp has recorded.
    Behind { sequence: u64, seen: u64 },
    /// The part was taken from another directory.
    Foreign { owner: Ident },
}

/// The parts of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Ident,
    Kv,
    Log,
}

/// Checks that three stamps belong to one directory, and that no part is old. `sequence` is the log's
/// current sequence number.
pub(crate) fn check(
    ident: &Stamp,
    kv: Option<&Stamp>,
    log: Option<&Stamp>,
    sequence: u64,
) -> Result<(), (Part, StampMismatch)> {
    let log = log.ok_or((Part::Log, StampMismatch::New))?;
    let kv = kv.ok_or((Part::Kv, StampMismatch::New))?;
    for (part, stamp) in [(Part::Log, log), (Part::Kv, kv)] {
        if (stamp.owner, stamp.lineage) != (ident.owner, ident.lineage) {
            return Err((part, StampMismatch::Foreign { owner: stamp.owner }));
        }
    }
    let newest = ident.generation.max(kv.generation).max(log.generation);
    let older = |generation| StampMismatch::Older { generation, newest };
    // Check them in the order in which a start writes them: log, kv, IDENT.
    if log.generation < newest {
        return Err((Part::Log, older(log.generation)));
    }
    if kv.generation < ident.generation || kv.generation + 1 < newest {
        return Err((Part::Kv, older(kv.generation)));
    }
    if ident.generation + 1 < newest {
        return Err((Part::Ident, older(ident.generation)));
    }
    let seen = kv.log_sequence.max(log.log_sequence).max(ident.log_sequence);
    if sequence < seen {
        return Err((Part::Log, StampMismatch::Behind { sequence, seen }));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Ident = Ident { cluster_id: 7, store_id: 3 };

    fn stamp(generation: u64) -> Stamp {
        Stamp { owner: OWNER, lineage: 9, generation, log_sequence: 0 }
    }

    fn at(ident: u64, kv: u64, log: u64) -> Result<(), (Part, StampMismatch)> {
        check(&stamp(ident), Some(&stamp(kv)), Some(&stamp(log)), 0)
    }

    #[test]
    fn an_interrupted_start_is_accepted_and_an_old_part_is_refused() {
        for whole in [(4, 4, 4), (4, 4, 5), (4, 5, 5), (0, 0, 0), (0, 0, 1)] {
            assert_eq!(at(whole.0, whole.1, whole.2), Ok(()), "{whole:?}");
        }
        let older = |generation, newest| StampMismatch::Older { generation, newest };
        assert_eq!(at(5, 5, 4), Err((Part::Log, older(4, 5))));
        assert_eq!(at(4, 5, 4), Err((Part::Log, older(4, 5))));
        assert_eq!(at(5, 4, 5), Err((Part::Kv, older(4, 5))));
        assert_eq!(at(5, 4, 6), Err((Part::Kv, older(4, 6))));
        assert_eq!(at(4, 4, 6), Err((Part::Kv, older(4, 6))));
        assert_eq!(at(3, 5, 5), Err((Part::Ident, older(3, 5))));
    }

    #[test]
    fn a_new_or_foreign_part_is_named() {
        let ours = stamp(4);
        let other_store = Ident { cluster_id: 7, store_id: 5 };
        let foreign = Stamp { owner: other_store, ..ours };
        assert_eq!(check(&ours, None, Some(&ours), 0), Err((Part::Kv, StampMismatch::New)));
        assert_eq!(check(&ours, Some(&ours), None, 0), Err((Part::Log, StampMismatch::New)));
        assert_eq!(
            check(&ours, Some(&ours), Some(&foreign), 0),
            Err((Part::Log, StampMismatch::Foreign { owner: other_store }))
        );
        // Another directory with equal ids: an earlier incarnation of the store.
        let earlier = Stamp { lineage: 8, ..ours };
        assert_eq!(
            check(&ours, Some(&earlier), Some(&ours), 0),
            Err((Part::Kv, StampMismatch::Foreign { owner: OWNER }))
        );
    }

    #[test]
    fn a_log_that_ends_before_what_was_seen_of_it_is_an_old_copy() {
        let seen = Stamp { log_sequence: 100, ..stamp(4) };
        assert_eq!(check(&stamp(4), Some(&seen), Some(&stamp(4)), 100), Ok(()));
        assert_eq!(
            check(&stamp(4), Some(&seen), Some(&stamp(4)), 99),
            Err((Part::Log, StampMismatch::Behind { sequence: 99, seen: 100 }))
        );
    }

    #[test]
    fn a_stamp_reads_back_and_other_bytes_are_none() {
        let stored = stamp(4).encode();
        assert_eq!(Stamp::decode(&stored), Some(stamp(4)));
        assert_eq!(Stamp::decode(&stored[1..]), None);
        assert_eq!(Stamp::decode(b""), None);
    }
}
