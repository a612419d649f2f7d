//! Region boundaries on which clients rely. Scans of published clients end there, either because
//! the client asks no further region, or because nothing can follow. So regions are never merged
//! across such a boundary.

use bytes::Bytes;
use esker_model::limits::KEYS_TOP;

/// The first byte of a keyspace's raw keys, and that of its transactional keys. The keyspace's
/// three-byte id follows.
const MODES: [u8; 2] = *b"rx";
/// The suffix that the memcomparable encoding adds to a keyspace's four-byte prefix.
const END_OF_FOUR: [u8; 5] = [0, 0, 0, 0, 0xfb];

/// The start and end of a keyspace's raw keys, and of its transactional keys, in key order. They
/// are in the memcomparable form of region boundaries. Each end is the start of the next keyspace.
pub fn of_keyspace(id: u32) -> [Bytes; 4] {
    let bound = |mode: u8, id: u32| {
        let [_, high, middle, low] = id.to_be_bytes();
        Bytes::from([&[mode, high, middle, low][..], &END_OF_FOUR].concat())
    };
    let [raw, transactional] = MODES;
    [bound(raw, id), bound(raw, id + 1), bound(transactional, id), bound(transactional, id + 1)]
}

/// Whether clients may rely on a region beginning at `bound`. A client without keyspaces may have a
/// region that begins at a key of the same form. That boundary is kept too, which costs nothing.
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
