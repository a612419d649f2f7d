//! The handshake of a peer stream: the sender's hello, and the receiver's response.
//!
//! Both begin with a fixed string. No HTTP request begins with its first byte, so a port can tell a peer
//! stream by that byte, and a server that does not know peer streams ends the connection at once.

use std::io;

use bytes::{Buf, BufMut};
use crc32c::crc32c;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{MAX_LANES, StreamHandler};
use crate::transport::receive::check_receiver;

const MAGIC: [u8; 7] = *b"\xe5skpeer";

/// The first byte of every peer stream.
pub(crate) const FIRST_BYTE: u8 = MAGIC[0];

/// The version of the hello and the frames. The hello of every version has the same length.
const FORMAT: u8 = 1;

/// The magic, the format, three ids, the lane, the number of lanes, and the CRC32C of all that.
const HELLO_BYTES: usize = MAGIC.len() + 1 + 3 * 8 + 2 + 4;

/// The status of a response. It is followed by the length of a reason, and the reason.
const ACCEPTED: u8 = 0;
const REFUSED: u8 = 1;

/// The error when the other end closes the connection, or responds in another protocol.
const NOT_ACCEPTED: &str = "it has not accepted the peer stream; if it runs Esker 0.1.0, stop all \
                            nodes and upgrade them together";

/// The hello, which names the two ends of a peer stream and its lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub cluster_id: u64,
    pub from_store: u64,
    pub to_store: u64,
    /// Less than `lanes`.
    pub lane: u8,
    /// How many streams the sender opens: 1 to [`MAX_LANES`].
    pub lanes: u8,
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = [&MAGIC[..], &[FORMAT]].concat();
        for id in [self.cluster_id, self.from_store, self.to_store] {
            bytes.put_u64_le(id);
        }
        bytes.put_slice(&[self.lane, self.lanes]);
        bytes.put_u32_le(crc32c(&bytes));
        bytes
    }

    fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Hello, String> {
        let mut fields = bytes.strip_prefix(&MAGIC).ok_or("the connection is not a peer stream")?;
        if fields.get_u8() != FORMAT {
            return Err("the hello has an unknown format".into());
        }
        let hello = Hello {
            cluster_id: fields.get_u64_le(),
            from_store: fields.get_u64_le(),
            to_store: fields.get_u64_le(),
            lane: fields.get_u8(),
            lanes: fields.get_u8(),
        };
        if fields.get_u32_le() != crc32c(&bytes[..HELLO_BYTES - 4]) {
            return Err("the hello has the wrong checksum".into());
        }
        let Hello { from_store, lane, lanes, .. } = hello;
        if from_store == 0 || lane >= lanes || usize::from(lanes) > MAX_LANES {
            return Err(format!("store {from_store} has no lane {lane} of {lanes}"));
        }
        Ok(hello)
    }

    /// Sends the hello, and reads the response.
    pub(super) async fn send(
        &self,
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> Result<(), String> {
        let failed = |error: io::Error| error.to_string();
        socket.write_all(&self.encode()).await.map_err(failed)?;
        socket.flush().await.map_err(failed)?;
        let mut head = [0; MAGIC.len() + 2];
        // An HTTP server responds with an error of its own, or closes the connection.
        socket.read_exact(&mut head).await.map_err(|error| match error.kind() {
            // TLS has refused this node's certificate.
            io::ErrorKind::InvalidData => failed(error),
            _ => format!("{error}, so {NOT_ACCEPTED}"),
        })?;
        match head.strip_prefix(&MAGIC) {
            Some(&[ACCEPTED, 0]) => Ok(()),
            Some(&[REFUSED, length]) => {
                let mut reason = vec![0; usize::from(length)];
                socket.read_exact(&mut reason).await.map_err(failed)?;
                Err(String::from_utf8_lossy(&reason).into_owned())
            }
            _ => Err(NOT_ACCEPTED.to_owned()),
        }
    }

    /// Reads a hello, and responds. Returns it if it is meant for one of the handler's stores, and
    /// `check_sender` lets the connection speak as the store that it names.
    pub(crate) async fn accept<Checked: Future<Output = Result<(), String>>>(
        socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
        handler: &dyn StreamHandler,
        check_sender: impl FnOnce(u64) -> Checked,
    ) -> Option<Hello> {
        let mut bytes = [0; HELLO_BYTES];
        socket.read_exact(&mut bytes).await.ok()?;
        let mut hello = Hello::decode(&bytes);
        if let Ok(Hello { cluster_id, from_store, to_store, .. }) = hello {
            let checked = check_sender(from_store).await;
            let checked = checked.and_then(|()| check_receiver(handler, cluster_id, to_store));
            hello = checked.and(hello);
        }
        let response = match &hello {
            Ok(_) => response(ACCEPTED, ""),
            Err(reason) => refusal(reason),
        };
        socket.write_all(&response).await.ok()?;
        socket.flush().await.ok()?;
        hello.ok()
    }
}

/// The response that refuses a hello.
pub(crate) fn refusal(reason: &str) -> Vec<u8> {
    response(REFUSED, reason)
}

fn response(status: u8, reason: &str) -> Vec<u8> {
    let length = u8::try_from(reason.len()).unwrap_or(u8::MAX);
    [&MAGIC[..], &[status, length], &reason.as_bytes()[..usize::from(length)]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: Hello = Hello { cluster_id: 7, from_store: 1, to_store: 2, lane: 1, lanes: 2 };

    fn decode(bytes: &[u8]) -> Result<Hello, String> {
        Hello::decode(bytes.try_into().expect("a hello has one length"))
    }

    #[test]
    fn a_hello_with_a_flipped_bit_or_an_impossible_lane_is_refused() {
        assert_eq!(decode(&HELLO.encode()), Ok(HELLO));
        for bit in 0..HELLO_BYTES * 8 {
            let mut bytes = HELLO.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let refusal = decode(&bytes).expect_err("it is corrupt");
            assert_eq!(refusal.contains("checksum"), bit / 8 > MAGIC.len(), "bit {bit}");
        }
        for (from_store, lane, lanes) in [(0, 0, 1), (1, 0, 0), (1, 2, 2), (1, 0, 9)] {
            let hello = Hello { from_store, lane, lanes, ..HELLO };
            assert!(decode(&hello.encode()).is_err_and(|why| why.contains("no lane")), "{hello:?}");
        }
    }
}
