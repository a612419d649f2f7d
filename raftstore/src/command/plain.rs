//! Plain writes: entries that only put and delete single keys, recognised without decoding them.
//!
//! Applying one reads no data and changes nothing about its region. That decides only on which
//! thread an entry is applied. Its effect always follows from [`super::Command::decode`].

use super::TAGGED_FORMAT;

/// The first byte of a protobuf field: its number, and whether it is a varint or has a length.
const fn varint(field: u8) -> u8 {
    field << 3
}
const fn delimited(field: u8) -> u8 {
    field << 3 | 2
}

/// The fields of `RaftCommand` that a plain write has.
const FORMAT: u8 = varint(1);
const EPOCH: u8 = delimited(2);
const MUTATION: u8 = delimited(3);
const TAGGED: u8 = delimited(5);
const NOW_S: u8 = varint(6);
/// Those of its mutations.
const PUT: u8 = delimited(1);
const DELETE: u8 = delimited(2);

/// What else must be known to schedule a plain write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PlainWrite {
    /// Whether it needs the region's deduplication table.
    pub is_tagged: bool,
    /// See [`super::Write::now_s`].
    pub now_s: u64,
}

impl PlainWrite {
    /// `None` for every other command.
    pub fn of(mut stored: &[u8]) -> Option<PlainWrite> {
        let mut write = PlainWrite::default();
        while !stored.is_empty() {
            match take_field(&mut stored)? {
                (FORMAT, format, _) if format <= u64::from(TAGGED_FORMAT) => {}
                (EPOCH, ..) => {}
                (MUTATION, _, mut mutation) => {
                    let (kind, ..) = take_field(&mut mutation)?;
                    if !matches!(kind, PUT | DELETE) || !mutation.is_empty() {
                        return None;
                    }
                }
                (TAGGED, ..) => write.is_tagged = true,
                (NOW_S, now_s, _) => write.now_s = now_s,
                _ => return None,
            }
        }
        Some(write)
    }
}

/// A field's first byte, the varint after it, and its content if that varint is a length.
fn take_field<'a>(stored: &mut &'a [u8]) -> Option<(u8, u64, &'a [u8])> {
    let key = *stored.split_off_first()?;
    let number = prost::encoding::decode_varint(stored).ok()?;
    let length = if key == delimited(key >> 3) { usize::try_from(number).ok()? } else { 0 };
    Some((key, number, stored.split_off(..length)?))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use esker_engine::Cf;
    use esker_model::{Epoch, KeyRange, LogIndex, Term, Timestamp};

    use super::*;
    use crate::command::{Body, Command, MergeStep, Mutation, TaggedCommand, Write};

    fn plain(body: Body) -> Option<PlainWrite> {
        PlainWrite::of(&Command { epoch: Epoch::FIRST, body }.encode())
    }

    fn put_and(other: Mutation) -> Write {
        let put = Mutation::Put { cf: Cf::Default, key: "k".into(), value: vec![7; 300].into() };
        Write { mutations: vec![put, other], ..Write::default() }
    }

    #[test]
    fn puts_and_deletes_are_plain_with_and_without_tags() {
        let write = put_and(Mutation::Delete { cf: Cf::Default, key: "l".into() });
        assert_eq!(plain(Body::Write(write.clone())), Some(PlainWrite::default()));
        let tag = TaggedCommand { client: 1, sequence: 2, horizon: 3, first: 0, count: 1 };
        let tagged = Write { tagged: vec![tag], now_s: 1 << 40, ..write };
        let expected = PlainWrite { is_tagged: true, now_s: 1 << 40 };
        assert_eq!(plain(Body::Write(tagged)), Some(expected));
    }

    #[test]
    fn no_other_command_is_plain() {
        let others = [
            Body::Write(put_and(Mutation::DeleteRange { cf: Cf::Default, range: KeyRange::all() })),
            Body::Write(put_and(Mutation::Collected {
                key: Bytes::new(),
                safe_point: Timestamp(1),
            })),
            Body::Compact { index: LogIndex(1), term: Term(1) },
            Body::Merge(MergeStep::Refuse),
            Body::Checksum,
        ];
        for body in others {
            assert_eq!(plain(body.clone()), None, "{body:?}");
        }
    }

    #[test]
    fn a_truncated_mutation_is_not_plain() {
        let write = put_and(Mutation::Delete { cf: Cf::Default, key: "l".into() });
        let stored = Command { epoch: Epoch::FIRST, body: Body::Write(write) }.encode();
        assert_eq!(PlainWrite::of(&stored[..stored.len() - 1]), None);
    }
}
