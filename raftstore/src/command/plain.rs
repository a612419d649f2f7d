//! Plain writes: entries that only put and delete single keys. Nearly all entries are plain.
//!
//! Applying one reads no data and changes nothing about its region, so a worker may apply it
//! inline. Plain writes also have a fast codec, which reads an entry in place without reference
//! counting. It accepts only known fields, in the order in which
//! [`Command::encode`](super::Command::encode) writes them, and leaves everything else, including
//! every error, to the general decoder.

use std::iter::from_fn;

use bytes::Bytes;
use esker_model::Epoch;
use esker_rpc::proto::metapb::RegionEpoch;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint, message};

use super::{FORMAT, MutationRef, TAGGED_FORMAT, TaggedCommand, check_tagged, family};

/// The field numbers of `RaftCommand`.
const FORMAT_FIELD: u8 = 1;
const EPOCH: u8 = 2;
const MUTATION: u8 = 3;
const TAGGED: u8 = 5;
const NOW_S: u8 = 6;
/// The field numbers of `Mutation`.
const PUT: u8 = 1;
const DELETE: u8 = 2;
/// The field numbers of `Put` and `Delete`.
const CF: u8 = 1;
const KEY: u8 = 2;
const VALUE: u8 = 3;

/// Protobuf's wire types.
const VARINT: u8 = 0;
const FIXED64: u8 = 1;
const DELIMITED: u8 = 2;

/// A valid plain write that borrows from the bytes of its entry.
#[derive(Clone, Copy)]
pub(crate) struct PlainWrite<'a> {
    pub epoch: Epoch,
    /// See [`Write::now_s`](super::Write::now_s).
    pub now_s: u64,
    /// The entry's bytes from its first mutation on, and from its first tag on.
    mutations: Fields<'a>,
    tagged: Fields<'a>,
    is_tagged: bool,
}

impl<'a> PlainWrite<'a> {
    /// Decodes a plain write. Returns `None` for any other command, and for malformed input.
    pub fn of(stored: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(stored);
        let format = fields.varint(FORMAT_FIELD);
        let epoch = decode_epoch(fields.delimited(EPOCH)?)?;
        let mutations = fields;
        let count = from_fn(|| fields.mutation()).count();
        let tagged = fields;
        check_tagged(from_fn(|| fields.tagged()), count).ok()?;
        let is_tagged = fields.0.len() < tagged.0.len();
        let now_s = fields.varint(NOW_S);
        fields.end()?;
        (format == format_of(is_tagged)).then_some(PlainWrite {
            epoch,
            now_s,
            mutations,
            tagged,
            is_tagged,
        })
    }

    /// Whether it needs the region's deduplication table.
    pub fn is_tagged(&self) -> bool {
        self.is_tagged
    }

    pub fn mutations(&self) -> impl Iterator<Item = MutationRef<'a>> + use<'a> {
        let mut fields = self.mutations;
        from_fn(move || fields.mutation())
    }

    /// The key of each mutation.
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.mutations().filter_map(|mutation| Some(Plain::of(mutation)?.key))
    }

    pub fn tagged(&self) -> impl Iterator<Item = TaggedCommand> + use<'a> {
        let mut fields = self.tagged;
        from_fn(move || fields.tagged())
    }

    /// Encodes a write to the same bytes as the general encoder. Returns `None` if it is not plain.
    pub fn encode(
        epoch: Epoch,
        mutations: impl Iterator<Item = MutationRef<'a>> + Clone,
        tagged: &[TaggedCommand],
        now_s: u64,
    ) -> Option<Bytes> {
        let (format, epoch) = (format_of(!tagged.is_empty()), RegionEpoch::from(epoch));
        let mutations = mutations.map(Plain::of);
        let size_of = |plain: Plain<'_>| delimited_len(delimited_len(plain.len()));
        let size = varint_len(format)
            + message::encoded_len(EPOCH.into(), &epoch)
            + mutations.clone().map(|plain| plain.map(size_of)).sum::<Option<usize>>()?
            + message::encoded_len_repeated(TAGGED.into(), tagged)
            + varint_len(now_s);
        let mut out = Vec::with_capacity(size);
        put_varint(FORMAT_FIELD, format, &mut out);
        message::encode(EPOCH.into(), &epoch, &mut out);
        mutations.flatten().for_each(|plain| plain.encode(&mut out));
        message::encode_repeated(TAGGED.into(), tagged, &mut out);
        put_varint(NOW_S, now_s, &mut out);
        debug_assert_eq!(out.len(), size);
        Some(out.into())
    }
}

fn format_of(is_tagged: bool) -> u64 {
    if is_tagged { TAGGED_FORMAT } else { FORMAT }.into()
}

fn decode_epoch(mut fields: Fields<'_>) -> Option<Epoch> {
    let epoch = RegionEpoch { conf_ver: fields.varint(1), version: fields.varint(2) };
    fields.end()?;
    epoch.try_into().ok()
}

/// The fields of a put or a delete. A delete has an empty value.
#[derive(Clone, Copy)]
struct Plain<'a> {
    kind: u8,
    cf: u64,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> Plain<'a> {
    fn of(mutation: MutationRef<'a>) -> Option<Self> {
        let (kind, cf, key, value) = match mutation {
            MutationRef::Put { cf, key, value } => (PUT, cf, key, value),
            MutationRef::Delete { cf, key } => (DELETE, cf, key, &[][..]),
            _ => return None,
        };
        Some(Plain { kind, cf: cf.number().into(), key, value })
    }

    fn len(&self) -> usize {
        let len_of = |bytes: &[u8]| if bytes.is_empty() { 0 } else { delimited_len(bytes.len()) };
        varint_len(self.cf) + len_of(self.key) + len_of(self.value)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let len = self.len();
        put_length(MUTATION, delimited_len(len), out);
        put_length(self.kind, len, out);
        put_varint(CF, self.cf, out);
        for (number, bytes) in [(KEY, self.key), (VALUE, self.value)] {
            if !bytes.is_empty() {
                put_length(number, bytes.len(), out);
                out.extend_from_slice(bytes);
            }
        }
    }
}

/// The encoded size of a varint field. Protobuf omits a field that is zero.
fn varint_len(value: u64) -> usize {
    if value == 0 { 0 } else { 1 + encoded_len_varint(value) }
}

fn put_varint(number: u8, value: u64, out: &mut Vec<u8>) {
    if value != 0 {
        out.push(number << 3 | VARINT);
        encode_varint(value, out);
    }
}

fn delimited_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

fn put_length(number: u8, len: usize, out: &mut Vec<u8>) {
    out.push(number << 3 | DELIMITED);
    match u8::try_from(len) {
        Ok(short @ ..0x80) => out.push(short),
        _ => encode_varint(len as u64, out),
    }
}

/// The unread fields of a protobuf message. A field is read only if it comes next and is well-formed.
/// Otherwise it counts as absent, so that a malformed message never reaches its [end](Self::end).
#[derive(Clone, Copy, Default)]
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Reads a put or a delete.
    fn mutation(&mut self) -> Option<MutationRef<'a>> {
        let mut rest = *self;
        let mut mutation = rest.delimited(MUTATION)?;
        let put = mutation.delimited(PUT);
        let mut fields = put.or_else(|| mutation.delimited(DELETE))?;
        mutation.end()?;
        let cf = family(fields.varint(CF).try_into().ok()?).ok()?;
        let key = fields.delimited(KEY).unwrap_or_default().0;
        let mutation = match put {
            Some(_) => {
                MutationRef::Put { cf, key, value: fields.delimited(VALUE).unwrap_or_default().0 }
            }
            None => MutationRef::Delete { cf, key },
        };
        fields.end()?;
        *self = rest;
        Some(mutation)
    }

    fn tagged(&mut self) -> Option<TaggedCommand> {
        let mut rest = *self;
        let mut fields = rest.delimited(TAGGED)?;
        let tagged = TaggedCommand {
            client: fields.fixed64(1),
            sequence: fields.varint(2),
            horizon: fields.varint(3),
            first: fields.varint(4).try_into().ok()?,
            count: fields.varint(5).try_into().ok()?,
        };
        fields.end()?;
        *self = rest;
        Some(tagged)
    }

    #[inline(always)]
    fn varint(&mut self, number: u8) -> u64 {
        let Some(field) = self.after(number, VARINT) else { return 0 };
        let Some((value, rest)) = split_varint(field) else { return 0 };
        self.0 = rest;
        value
    }

    #[inline(always)]
    fn fixed64(&mut self, number: u8) -> u64 {
        let Some(field) = self.after(number, FIXED64) else { return 0 };
        let Some((value, rest)) = field.split_first_chunk() else { return 0 };
        self.0 = rest;
        u64::from_le_bytes(*value)
    }

    #[inline(always)]
    fn delimited(&mut self, number: u8) -> Option<Fields<'a>> {
        let (length, field) = split_varint(self.after(number, DELIMITED)?)?;
        let (content, rest) = field.split_at_checked(length.try_into().ok()?)?;
        self.0 = rest;
        Some(Fields(content))
    }

    /// The bytes after this field's key, if the field comes next.
    #[inline(always)]
    fn after(self, number: u8, wire_type: u8) -> Option<&'a [u8]> {
        self.0.strip_prefix(&[number << 3 | wire_type])
    }

    fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

/// Splits off the leading varint. Nearly all are short, so those have a fast path.
#[inline(always)]
fn split_varint(mut bytes: &[u8]) -> Option<(u64, &[u8])> {
    const MAX_SHORT_BYTES: usize = 5;
    let mut value = 0;
    for at in 0..MAX_SHORT_BYTES {
        let byte = *bytes.get(at)?;
        value |= u64::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return Some((value, &bytes[at + 1..]));
        }
    }
    Some((decode_varint(&mut bytes).ok()?, bytes))
}

#[cfg(test)]
mod tests {
    use esker_engine::Cf;
    use esker_model::{KeyRange, LogIndex, Term, Timestamp};
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::command::{Body, Command, MergeStep, Mutation, Write};

    /// Decodes with the fast decoder.
    fn decode(stored: &Bytes) -> Option<Command> {
        let plain = PlainWrite::of(stored)?;
        let own = Bytes::copy_from_slice;
        let mutations = plain.mutations().map(|mutation| match mutation {
            MutationRef::Put { cf, key, value } => {
                Mutation::Put { cf, key: own(key), value: own(value) }
            }
            MutationRef::Delete { cf, key } => Mutation::Delete { cf, key: own(key) },
            _ => panic!("it is not plain"),
        });
        let (mutations, tagged) = (mutations.collect(), plain.tagged().collect());
        let write = Write { mutations, tagged, now_s: plain.now_s };
        assert_eq!(plain.is_tagged(), !write.tagged.is_empty());
        assert_eq!(plain.keys().count(), write.mutations.len());
        Some(Command { epoch: plain.epoch, body: Body::Write(write) })
    }

    /// Encodes with the fast encoder.
    fn encode(command: &Command) -> Option<Bytes> {
        let Body::Write(write) = &command.body else { return None };
        let mutations = write.mutations.iter().map(MutationRef::from);
        PlainWrite::encode(command.epoch, mutations, &write.tagged, write.now_s)
    }

    fn put_and(other: Mutation) -> Write {
        let put = Mutation::Put { cf: Cf::Default, key: "k".into(), value: vec![7; 300].into() };
        Write { mutations: vec![put, other], ..Write::default() }
    }

    #[test]
    fn both_codecs_agree_on_lengths_of_two_and_three_bytes() {
        for length in 16_360..16_390 {
            let put =
                Mutation::Put { cf: Cf::Lock, key: "l".into(), value: vec![7; length].into() };
            let command = Command { epoch: Epoch::FIRST, body: Body::Write(put_and(put)) };
            let stored = command.clone().encode();
            assert_eq!(encode(&command).as_ref(), Some(&stored));
            assert_eq!(decode(&stored), Some(command));
        }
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
            let command = Command { epoch: Epoch::FIRST, body };
            assert_eq!(encode(&command), None, "{command:?}");
            assert_eq!(decode(&command.clone().encode()), None, "{command:?}");
        }
    }

    #[test]
    fn a_truncated_mutation_is_not_plain() {
        let write = put_and(Mutation::Delete { cf: Cf::Default, key: "l".into() });
        let stored = Command { epoch: Epoch::FIRST, body: Body::Write(write) }.encode();
        assert_eq!(decode(&stored.slice(..stored.len() - 1)), None);
    }

    /// Includes numbers of every length, and empty keys and values, because protobuf omits zero
    /// fields.
    fn random_write(random: &mut ChaCha8Rng) -> Command {
        let number = |random: &mut ChaCha8Rng| random.random::<u64>() >> random.random_range(0..64);
        let bytes = |random: &mut ChaCha8Rng| {
            let length = [0, 1, 5, 122, 127, 128][random.random_range(0..6)];
            (0..length).map(|_| random.random::<u8>()).collect::<Bytes>()
        };
        let mut write = Write { now_s: number(random), ..Write::default() };
        for first in 0..random.random_range(0..4) {
            let (cf, key) = (Cf::DATA[random.random_range(0..Cf::DATA.len())], bytes(random));
            write.mutations.push(if random.random() {
                Mutation::Put { cf, key, value: bytes(random) }
            } else {
                Mutation::Delete { cf, key }
            });
            if random.random() {
                let [client, sequence, horizon] = [(); 3].map(|()| number(random));
                write.tagged.push(TaggedCommand { client, sequence, horizon, first, count: 1 });
            }
        }
        let [conf_ver, version] = [(); 2].map(|()| number(random) % 1_000);
        Command { epoch: Epoch { conf_ver, version }, body: Body::Write(write) }
    }

    #[test]
    fn both_codecs_agree_on_every_plain_write_and_on_all_damage_that_the_fast_one_takes() {
        let (mut random, mut taken) = (ChaCha8Rng::seed_from_u64(33), 0);
        for _ in 0..2_000 {
            let command = random_write(&mut random);
            let stored = command.clone().encode();
            assert_eq!(encode(&command).as_ref(), Some(&stored));
            assert_eq!(decode(&stored), Some(command));
            for _ in 0..50 {
                let (mut damaged, at) = (stored.to_vec(), random.random_range(0..stored.len()));
                match random.random_range(0..5) {
                    0 => damaged[at] ^= 1 << random.random_range(0..8),
                    1 => damaged.insert(at, random.random()),
                    2 => _ = damaged.remove(at),
                    3 => damaged.truncate(at),
                    _ => damaged.extend_from_within(at..),
                }
                let damaged = Bytes::from(damaged);
                if let Some(fast) = decode(&damaged) {
                    assert_eq!(Command::decode(damaged), Ok(fast));
                    taken += 1;
                }
            }
        }
        assert!(taken > 1_000, "only {taken} damaged entries were compared");
    }
}
