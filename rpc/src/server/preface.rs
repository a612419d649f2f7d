//! The connection preface: a parser that reports when a client has sent all of it.
//!
//! HTTP/2 opens with a fixed string and a SETTINGS frame (RFC 9113, section 3.4). hyper waits for both
//! without a limit, so the bytes are also followed here, one by one. A connection that sends anything
//! else speaks HTTP/1, and counts as established with its first call.

pub(super) const MAGIC: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const FRAME_HEADER_BYTES: usize = 9;
pub(super) const SETTINGS: u8 = 0x04;

/// How much of the preface has been received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Preface {
    /// This many bytes of the fixed string have been received.
    Magic(usize),
    /// The header of the first frame.
    Header { bytes: [u8; FRAME_HEADER_BYTES], have: usize },
    /// This many bytes of the first frame's payload are still to come.
    Payload(u32),
    /// The preface is complete, or this is not HTTP/2.
    Over,
}

impl Default for Preface {
    fn default() -> Self {
        Preface::Magic(0)
    }
}

impl Preface {
    /// Takes bytes that were received. Returns true once, when the preface is complete.
    pub(super) fn feed(&mut self, mut bytes: &[u8]) -> bool {
        loop {
            match self {
                Preface::Over => return false,
                Preface::Magic(have) if *have == MAGIC.len() => {
                    *self = Preface::Header { bytes: [0; FRAME_HEADER_BYTES], have: 0 };
                }
                Preface::Header { bytes: header, have } if *have == FRAME_HEADER_BYTES => {
                    // Another first frame is an error, for which hyper may close the connection.
                    *self = if header[3] == SETTINGS {
                        Preface::Payload(u32::from_be_bytes([0, header[0], header[1], header[2]]))
                    } else {
                        Preface::Over
                    };
                }
                Preface::Payload(0) => {
                    *self = Preface::Over;
                    return true;
                }
                _ if bytes.is_empty() => return false,
                Preface::Magic(have) => {
                    let take = bytes.len().min(MAGIC.len() - *have);
                    if bytes[..take] != MAGIC[*have..*have + take] {
                        *self = Preface::Over;
                        return false;
                    }
                    *have += take;
                    bytes = &bytes[take..];
                }
                Preface::Header { bytes: header, have } => {
                    let take = bytes.len().min(FRAME_HEADER_BYTES - *have);
                    header[*have..*have + take].copy_from_slice(&bytes[..take]);
                    *have += take;
                    bytes = &bytes[take..];
                }
                Preface::Payload(missing) => {
                    let take = bytes.len().min(*missing as usize);
                    *missing -= take as u32;
                    bytes = &bytes[take..];
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole() -> Vec<u8> {
        // One setting of six bytes.
        [MAGIC, &[0, 0, 6, SETTINGS, 0, 0, 0, 0, 0], &[0, 3, 0, 0, 0, 100]].concat()
    }

    #[test]
    fn a_preface_is_complete_with_its_last_byte_however_it_is_split() {
        let whole = whole();
        for at in 0..whole.len() {
            let mut preface = Preface::default();
            assert!(!preface.feed(&whole[..at]), "complete after {at} bytes");
            assert!(preface.feed(&[&whole[at..], b"more"].concat()), "split at {at}");
            assert!(!preface.feed(b"more"), "only once");
        }
        let mut preface = Preface::default();
        let complete = whole.iter().filter(|byte| preface.feed(std::slice::from_ref(byte)));
        assert_eq!(complete.count(), 1);
    }

    #[test]
    fn other_bytes_never_complete_a_preface() {
        let mut other = whole();
        other[MAGIC.len() + 3] = 0;
        for bytes in [b"GET / HTTP/1.1\r\n\r\n".as_slice(), b"PRI * HTTP/1.1\r\n", &other] {
            let mut preface = Preface::default();
            assert!(!preface.feed(bytes));
            assert!(!preface.feed(&whole()));
        }
    }
}
