//! Plain writes: entries that only put and delete single keys, which nearly all do.
//!
//! Applying one reads no data and changes nothing about its region, so a worker may apply it inline.
//! They also have a fast decoder. It takes only known fields, in the order in which [`Command::encode`]
//! writes them, and leaves everything else, and every error, to the general one.

use bytes::Bytes;
use esker_model::Epoch;
use esker_rpc::proto::metapb::RegionEpoch;
use prost::encoding::decode_varint;

use super::{
    Body, Command, FORMAT, Mutation, TAGGED_FORMAT, TaggedCommand, Write, check_tagged, family,
};

/// The numbers of `RaftCommand`'s fields.
const FORMAT_FIELD: u8 = 1;
const EPOCH: u8 = 2;
const MUTATION: u8 = 3;
const TAGGED: u8 = 5;
const NOW_S: u8 = 6;
/// Those of `Mutation`'s.
const PUT: u8 = 1;
const DELETE: u8 = 2;

/// The outline of a plain write, found without decoding its mutations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PlainWrite {
    mutations: usize,
    tagged: usize,
    /// See [`Write::now_s`].
    pub now_s: u64,
}

impl PlainWrite {
    /// `None` for every other command.
    pub fn of(stored: &[u8]) -> Option<PlainWrite> {
        let (mut fields, mut write) = (Fields(stored), PlainWrite::default());
        let format = fields.varint(FORMAT_FIELD);
        fields.delimited(EPOCH)?;
        while let Some(mut mutation) = fields.delimited(MUTATION) {
            mutation.delimited(PUT).or_else(|| mutation.delimited(DELETE))?;
            mutation.end()?;
            write.mutations += 1;
        }
        while fields.delimited(TAGGED).is_some() {
            write.tagged += 1;
        }
        write.now_s = fields.varint(NOW_S);
        fields.end()?;
        let expected = if write.is_tagged() { TAGGED_FORMAT } else { FORMAT };
        (format == u64::from(expected)).then_some(write)
    }

    /// Whether it needs the region's deduplication table.
    pub fn is_tagged(&self) -> bool {
        self.tagged > 0
    }
}

/// Decodes a valid plain write. `None` for everything else.
pub(super) fn decode(stored: &Bytes) -> Option<Command> {
    let outline = PlainWrite::of(stored)?;
    let mut fields = Fields(stored);
    fields.varint(FORMAT_FIELD);
    let epoch = decode_epoch(fields.delimited(EPOCH)?)?;
    let mut mutations = Vec::with_capacity(outline.mutations);
    while let Some(mutation) = fields.delimited(MUTATION) {
        mutations.push(decode_mutation(mutation, stored)?);
    }
    let mut tagged = Vec::with_capacity(outline.tagged);
    while let Some(tag) = fields.delimited(TAGGED) {
        tagged.push(decode_tagged(tag)?);
    }
    check_tagged(&tagged, mutations.len()).ok()?;
    Some(Command { epoch, body: Body::Write(Write { mutations, tagged, now_s: outline.now_s }) })
}

fn decode_epoch(mut fields: Fields<'_>) -> Option<Epoch> {
    let epoch = RegionEpoch { conf_ver: fields.varint(1), version: fields.varint(2) };
    fields.end()?;
    epoch.try_into().ok()
}

/// Keys and values are slices of `stored`.
fn decode_mutation(mut mutation: Fields<'_>, stored: &Bytes) -> Option<Mutation> {
    let put = mutation.delimited(PUT);
    let mut fields = put.or_else(|| mutation.delimited(DELETE))?;
    let cf = family(fields.varint(1).try_into().ok()?).ok()?;
    let mut bytes = |number| stored.slice_ref(fields.delimited(number).unwrap_or_default().0);
    let mutation = match put {
        Some(_) => Mutation::Put { cf, key: bytes(2), value: bytes(3) },
        None => Mutation::Delete { cf, key: bytes(2) },
    };
    fields.end().map(|()| mutation)
}

fn decode_tagged(mut fields: Fields<'_>) -> Option<TaggedCommand> {
    let tagged = TaggedCommand {
        client: fields.fixed64(1),
        sequence: fields.varint(2),
        horizon: fields.varint(3),
        first: fields.varint(4).try_into().ok()?,
        count: fields.varint(5).try_into().ok()?,
    };
    fields.end().map(|()| tagged)
}

/// The unread fields of a protobuf message. A field is read only if it comes next and is well-formed.
/// Otherwise it counts as absent, so that a malformed message never reaches its [end](Self::end).
#[derive(Clone, Copy, Default)]
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn varint(&mut self, number: u8) -> u64 {
        self.next(number << 3, |rest| decode_varint(rest).ok()).unwrap_or(0)
    }

    fn fixed64(&mut self, number: u8) -> u64 {
        let read = |rest: &mut &'a [u8]| rest.split_off(..8)?.try_into().ok();
        self.next(number << 3 | 1, read).map_or(0, u64::from_le_bytes)
    }

    fn delimited(&mut self, number: u8) -> Option<Fields<'a>> {
        self.next(number << 3 | 2, |rest| {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            rest.split_off(..length).map(Fields)
        })
    }

    /// `key` is the field's number and wire type.
    fn next<T>(&mut self, key: u8, read: impl FnOnce(&mut &'a [u8]) -> Option<T>) -> Option<T> {
        let mut rest = self.0.strip_prefix(&[key])?;
        read(&mut rest).inspect(|_| self.0 = rest)
    }

    fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests {
    use esker_engine::Cf;
    use esker_model::{KeyRange, LogIndex, Term, Timestamp};
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::command::MergeStep;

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
        let untagged = PlainWrite { mutations: 2, ..PlainWrite::default() };
        assert_eq!(plain(Body::Write(write.clone())), Some(untagged));
        let tag = TaggedCommand { client: 1, sequence: 2, horizon: 3, first: 0, count: 1 };
        let tagged = Write { tagged: vec![tag], now_s: 1 << 40, ..write };
        let expected = PlainWrite { tagged: 1, now_s: 1 << 40, ..untagged };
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

    /// Numbers of every length, and empty keys and values: protobuf leaves out what is zero.
    fn random_write(random: &mut ChaCha8Rng) -> Command {
        let number = |random: &mut ChaCha8Rng| random.random::<u64>() >> random.random_range(0..64);
        let bytes = |random: &mut ChaCha8Rng| {
            let length = [0, 1, 5, 130][random.random_range(0..4)];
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
    fn both_decoders_agree_on_every_plain_write_and_on_all_damage_that_the_fast_one_takes() {
        let (mut random, mut taken) = (ChaCha8Rng::seed_from_u64(33), 0);
        for _ in 0..2_000 {
            let command = random_write(&mut random);
            let stored = command.clone().encode();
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
                    assert_eq!(Command::decode_any(damaged), Ok(fast));
                    taken += 1;
                }
            }
        }
        assert!(taken > 1_000, "only {taken} damaged entries were compared");
    }
}
