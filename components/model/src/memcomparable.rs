//! The memcomparable encoding: a form of keys that sorts as the keys do, also when a suffix follows it.
//!
//! Transactional keys, and all keys in a keyspace, are stored in this form, and their clients see
//! region boundaries in it too. The form has groups of eight bytes, each followed by a marker: 255
//! minus the number of padding bytes in the group. The last group has at least one padding byte. So
//! no encoded key is a prefix of another, and a key's versions, which are suffixes, sort together.
//!
//! ```
//! use esker_model::memcomparable::{decode, encode};
//!
//! assert_eq!(&encode(b"abc")[..], b"abc\0\0\0\0\0\xfa");
//! assert_eq!(decode(&encode(b"abc")), Some(b"abc".to_vec()));
//! ```

use bytes::Bytes;

/// Bytes of a key that share one marker.
const GROUP: usize = 8;

/// The memcomparable form of a key.
pub fn encode(key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity((key.len() / GROUP + 1) * (GROUP + 1));
    for at in (0..=key.len()).step_by(GROUP) {
        let group = &key[at..key.len().min(at + GROUP)];
        out.extend_from_slice(group);
        let pad = GROUP - group.len();
        out.resize(out.len() + pad, 0);
        out.push(0xFF - u8::try_from(pad).expect("at most eight"));
    }
    out.into()
}

/// The length of the encoded key at the start of `stored`, or `None` if there is none.
pub fn length(stored: &[u8]) -> Option<usize> {
    let mut groups = stored.as_chunks::<{ GROUP + 1 }>().0.iter().enumerate();
    let (before, last) = groups.find(|(_, group)| group[GROUP] != 0xFF)?;
    let used = GROUP.checked_sub(usize::from(0xFF - last[GROUP]))?;
    last[used..GROUP].iter().all(|byte| *byte == 0).then_some((before + 1) * (GROUP + 1))
}

/// Decodes a key, or returns `None` if `stored` is not in memcomparable form.
pub fn decode(stored: &[u8]) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(stored.len());
    decode_into(stored, &mut key).then_some(key)
}

/// Decodes into `key`, replacing its content. Returns whether `stored` is such a form.
pub fn decode_into(stored: &[u8], key: &mut Vec<u8>) -> bool {
    key.clear();
    if length(stored) != Some(stored.len()) {
        return false;
    }
    for group in stored.as_chunks::<{ GROUP + 1 }>().0 {
        key.extend_from_slice(&group[..GROUP - usize::from(0xFF - group[GROUP])]);
    }
    true
}

/// Whether `stored` is the memcomparable form of a key, with nothing after it.
pub fn is_encoded(stored: &[u8]) -> bool {
    length(stored) == Some(stored.len())
}

/// The smallest encoded key that is not below `bound`. As a boundary, it divides the encoded keys
/// exactly as `bound` does.
pub fn ceiling(bound: &[u8]) -> Bytes {
    encode(&first_key_from(bound))
}

/// The least key whose memcomparable form is not below `bound`.
pub fn first_key_from(bound: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(bound.len());
    let mut remaining = bound;
    while let Some((group, [0xff, more @ ..])) = remaining.split_at_checked(GROUP) {
        key.extend_from_slice(group);
        remaining = more;
    }
    // Zeros at the end of the last group may be padding, or bytes of the key.
    let group = &remaining[..remaining.len().min(GROUP)];
    key.extend_from_slice(
        &group[..group.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)],
    );
    while encode(&key)[..] < *bound {
        key.push(0);
    }
    key.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn memcomparable_keys_are_as_the_protocol_says() {
        assert_eq!(&encode(b"")[..], b"\0\0\0\0\0\0\0\0\xf7");
        assert_eq!(&encode(b"12345678")[..], b"12345678\xff\0\0\0\0\0\0\0\0\xf7");
    }

    #[test]
    fn a_malformed_encoding_does_not_decode() {
        for stored in [
            &b""[..],
            b"abc",
            b"abcd\0\0\0\0\xfa",
            b"abc\0\0\0\0\0\xff",
            b"abc\0\0\0\0\0\x01",
            b"abc\0\0\0\0\0\xfaabc\0\0\0\0\0\xfa",
            b"12345678\xff",
        ] {
            assert_eq!(decode(stored), None, "{stored:?}");
        }
    }

    #[test]
    fn any_bound_divides_the_keys_where_it_divides_their_forms() {
        let mut keys = vec![Vec::new()];
        for stem in [&b""[..], b"a", b"abcdefg", b"abcdefgh", b"abcdefghi", b"\xff"] {
            for zeros in 0..11 {
                let key = [stem, &vec![0; zeros]].concat();
                keys.extend([[&key[..], b"\x01"].concat(), [&key[..], b"\xfa"].concat(), key]);
            }
        }
        let forms = keys.iter().map(|key| encode(key).to_vec());
        let longer = keys.iter().map(|key| [&encode(key)[..], b"\0"].concat());
        for bound in keys.iter().cloned().chain(forms).chain(longer) {
            let first = first_key_from(&bound);
            for key in &keys {
                assert_eq!(key[..] >= first[..], encode(key)[..] >= bound[..], "{bound:?} {key:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn forms_sort_as_the_keys_do_and_read_back(one: Vec<u8>, other: Vec<u8>) {
            let stored = encode(&one);
            prop_assert_eq!(stored.cmp(&encode(&other)), one.cmp(&other));
            prop_assert_eq!(length(&[&stored[..], &other].concat()), Some(stored.len()));
            prop_assert_eq!(decode(&stored), Some(one));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(stored: Vec<u8>) {
            if let Some(key) = decode(&stored) {
                prop_assert_eq!(&encode(&key)[..], &stored[..]);
            }
        }
    }
}
