//! Bounds of regions on which clients rely. Scans of published clients end there, because the client
//! asks no further region, or because nothing can follow. So a region that begins at such a bound is
//! merged into none before it.

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;

/// The first byte of a raw key of a key space, and that of a transactional one. The key space's id
/// follows, in three bytes.
const MODES: [u8; 2] = *b"rx";
/// The memcomparable form of the four bytes with which a key space begins ends like this.
const END_OF_FOUR: [u8; 5] = [0, 0, 0, 0, 0xfb];

/// The bounds of the raw and of the transactional keys of a key space, in the memcomparable form in
/// which regions have their bounds, and in key order. The second of each is where the next key space
/// begins.
pub fn of_keyspace(id: u32) -> [Bytes; 4] {
    let bound = |mode: u8, id: u32| {
        let [_, high, middle, low] = id.to_be_bytes();
        Bytes::from([&[mode, high, middle, low][..], &END_OF_FOUR].concat())
    };
    let [raw, transactional] = MODES;
    [bound(raw, id), bound(raw, id + 1), bound(transactional, id), bound(transactional, id + 1)]
}

/// Whether clients may rely on a region that begins at `bound`. A region of a client without key
/// spaces may begin at a key that looks the same. It is left alone as well, which costs nothing.
pub fn is_fixed(bound: &[u8]) -> bool {
    let begins_keyspace = |bound: &[u8]| match bound.split_first_chunk::<4>() {
        Some(([mode, ..], rest)) => MODES.contains(mode) && *rest == END_OF_FOUR,
        None => false,
    };
    *bound == KEYS_TOP || begins_keyspace(bound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_space_ends_where_the_next_one_begins() {
        let first = of_keyspace(0);
        let written: [&[u8]; 4] = [
            b"r\0\0\0\0\0\0\0\xfb",
            b"r\0\0\x01\0\0\0\0\xfb",
            b"x\0\0\0\0\0\0\0\xfb",
            b"x\0\0\x01\0\0\0\0\xfb",
        ];
        assert_eq!(first, written);
        let (one, next) = (of_keyspace(0x01_02_ff), of_keyspace(0x01_03_00));
        assert_eq!((&one[1], &one[3]), (&next[0], &next[2]));
        assert!(first.iter().chain(&one).all(|bound| is_fixed(bound)));
        assert!(![&b""[..], b"r", b"r\0\0\0", b"r\0\0\0\0\0\0\x01\xfc"].into_iter().any(is_fixed));
    }
}
