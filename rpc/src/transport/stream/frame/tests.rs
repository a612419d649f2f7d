//! Frames that arrive in random pieces, and frames that are corrupt.

use std::convert::Infallible;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// A message whose compact form is these bytes.
struct Plain(Bytes);

impl Outgoing for Plain {
    fn region(&self) -> u64 {
        1
    }

    fn payload_bytes(&self) -> usize {
        self.0.len()
    }

    fn encode_compact(&self, out: &mut Vec<u8>) -> bool {
        out.extend_from_slice(&self.0);
        true
    }

    fn into_message(self) -> RaftMessage {
        unreachable!("it has a compact form")
    }
}

/// Random frames, some of them empty, and their records.
fn frames(random: &mut StdRng, max_message_bits: u32) -> (Vec<u8>, Vec<Record>) {
    let (mut bytes, mut records) = (Vec::new(), Vec::new());
    let mut frame = FrameBuilder::default();
    for _ in 0..random.random_range(1..6) {
        for _ in 0..random.random_range(0..5) {
            if random.random_bool(0.3) {
                let message = RaftMessage { region_id: random.random(), ..Default::default() };
                records.push(Record::Protobuf(message.encode_to_vec().into()));
                frame.push(message);
            } else {
                let most = 1_usize << random.random_range(0..=max_message_bits);
                let message =
                    Bytes::from(vec![random.random::<u8>(); random.random_range(0..most)]);
                records.push(Record::Compact(message.clone()));
                frame.push(Plain(message));
            }
        }
        frame.seal();
        bytes.extend_from_slice(frame.as_bytes());
        frame.clear();
    }
    (bytes, records)
}

/// Gives the reader a piece of at most this size.
fn feed(reader: &mut FrameReader, bytes: &mut &[u8], most: usize) {
    let Ok(count) = reader.fill(|space| {
        assert!(!space.is_empty(), "an empty read would look like the end of the stream");
        let count = space.len().min(bytes.len()).min(most);
        space[..count].copy_from_slice(&bytes[..count]);
        Ok::<_, Infallible>(count)
    });
    *bytes = &bytes[count..];
}

/// The records before the first error, and that error.
fn read(random: &mut StdRng, mut bytes: &[u8]) -> (Vec<Record>, Option<FrameError>) {
    let (mut reader, mut records) = (FrameReader::default(), Vec::new());
    loop {
        match reader.next_frame() {
            Ok(Some(frame)) => records.extend(frame),
            Ok(None) if bytes.is_empty() => return (records, None),
            Ok(None) => feed(&mut reader, &mut bytes, 1 << random.random_range(0..20)),
            Err(error) => return (records, Some(error)),
        }
        if random.random_bool(0.2) {
            reader.trim();
        }
    }
}

/// A frame with right checksums around any bytes.
fn framed(length: usize, records: &[u8]) -> Vec<u8> {
    let header = [(length as u32).to_le_bytes(), crc32c(records).to_le_bytes()].concat();
    [&header[..], &crc32c(&header).to_le_bytes(), records].concat()
}

#[test]
fn records_arrive_unchanged_however_the_bytes_are_split() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let (bytes, records) = frames(&mut random, 20);
        assert!(read(&mut random, &bytes) == (records, None), "seed {seed}");
    }
}

#[test]
fn a_flipped_bit_is_an_error_and_changes_no_record() {
    for seed in 0..5_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut bytes, records) = frames(&mut random, 8);
        let at = random.random_range(0..bytes.len());
        bytes[at] ^= 1_u8 << random.random_range(0..8);
        let (arrived, error) = read(&mut random, &bytes);
        assert!(error.is_some() && records.starts_with(&arrived), "seed {seed}");
    }
}

#[test]
fn a_stream_that_breaks_off_gives_no_part_of_a_record() {
    for seed in 0..2_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let (bytes, records) = frames(&mut random, 8);
        let end = random.random_range(0..bytes.len());
        let (arrived, error) = read(&mut random, &bytes[..end]);
        assert!(error.is_none() && records.starts_with(&arrived), "seed {seed}");
    }
}

#[test]
fn random_bytes_with_right_checksums_are_whole_records_or_an_error() {
    let mut accepted = 0;
    for seed in 0..5_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let byte = |_| [0, 0, 0, 0, 0, 1, 4, 0x80][random.random_range(0..8)];
        let records: Vec<u8> = (0..seed % 24).map(byte).collect();
        let (arrived, error) = read(&mut random, &framed(records.len(), &records));
        let size = |(Record::Compact(bytes) | Record::Protobuf(bytes)): &Record| 4 + bytes.len();
        let bytes: usize = arrived.iter().map(size).sum();
        match error {
            None => assert_eq!(bytes, records.len(), "seed {seed}"),
            Some(error) => assert_eq!((bytes, error), (0, FrameError::Truncated), "seed {seed}"),
        }
        accepted += arrived.len();
    }
    assert!(accepted > 0);
}

#[test]
fn a_frame_beyond_the_limits_is_refused_and_a_claimed_length_takes_no_memory() {
    let mut random = StdRng::seed_from_u64(0);
    let mut error_of = |bytes: Vec<u8>| read(&mut random, &bytes).1;
    let too_large = MAX_MESSAGE_BYTES + 1;
    assert_eq!(error_of(framed(too_large, &[])), Some(FrameError::TooLarge(too_large)));
    let empty_records = |count: usize| framed(count * 4, &vec![0; count * 4]);
    assert_eq!(error_of(empty_records(MAX_BATCH_MESSAGES)), None);
    assert_eq!(error_of(empty_records(MAX_BATCH_MESSAGES + 1)), Some(FrameError::TooManyMessages));

    let (mut reader, claim) = (FrameReader::default(), framed(MAX_MESSAGE_BYTES, &[0; 100]));
    let mut bytes = &claim[..];
    while !bytes.is_empty() {
        feed(&mut reader, &mut bytes, 5);
        assert!(matches!(reader.next_frame(), Ok(None)));
    }
    assert_eq!(reader.buffer.len(), MIN_BUFFER_BYTES);
}

#[test]
fn a_buffer_is_reused_and_is_freed_when_the_stream_is_quiet() {
    let mut reader = FrameReader::default();
    let receive = |reader: &mut FrameReader, size: usize| {
        let mut frame = FrameBuilder::default();
        frame.push(Plain(vec![7; size].into()));
        frame.seal();
        let mut bytes = frame.as_bytes();
        while reader.next_frame().expect("it is valid").is_none() {
            feed(reader, &mut bytes, usize::MAX);
        }
        reader.trim();
        (reader.buffer.as_ptr(), reader.buffer.len())
    };
    let large = receive(&mut reader, 4 << 20);
    assert_eq!(receive(&mut reader, 3 << 20), large);
    receive(&mut reader, 10);
    assert!(receive(&mut reader, 10).1 <= MIN_BUFFER_BYTES);
}

#[test]
fn a_frame_is_full_by_count_or_size_but_takes_one_message_of_any_size() {
    let mut frame = FrameBuilder::default();
    assert!(frame.fits(MAX_FRAME_BYTES * 2));
    frame.push(Plain(Bytes::new()));
    assert!(!frame.fits(MAX_FRAME_BYTES));
    while frame.fits(0) {
        frame.push(Plain(Bytes::new()));
    }
    assert_eq!(frame.size().0, MAX_BATCH_MESSAGES);
}
