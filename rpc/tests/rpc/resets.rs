//! Resets of HTTP/2 streams: by a client that cancels its calls, and none by the server that refuses one.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::{Server, echo, soon};

/// Types and flags of HTTP/2 frames, and the error code of a call whose deadline has passed.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;

fn put_frame(bytes: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    bytes.extend(&(payload.len() as u32).to_be_bytes()[1..]);
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
}

/// The headers of a `POST`, followed by `more` in HPACK.
fn put_post(bytes: &mut Vec<u8>, stream: u32, path: &[u8], more: &[u8]) {
    // HPACK: POST and http from the static table, and the path as a literal.
    let headers = [&[0x83, 0x86, 0x04, path.len() as u8], path, more].concat();
    put_frame(bytes, HEADERS, END_HEADERS, stream, &headers);
}

/// A `RawGet` of the empty key.
fn put_call(bytes: &mut Vec<u8>, stream: u32) {
    put_post(bytes, stream, b"/tikvpb.Tikv/RawGet", &[]);
    put_frame(bytes, DATA, END_STREAM, stream, &[0; 5]);
}

fn preface() -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    put_frame(&mut bytes, SETTINGS, 0, 0, &[]);
    bytes
}

/// Reads up to the first frame of this type and stream. Returns the types and streams of those before it.
async fn read_until(socket: &mut TcpStream, last: (u8, u32)) -> Vec<(u8, u32)> {
    let mut earlier = Vec::new();
    loop {
        let mut head = [0; 9];
        soon("a frame", socket.read_exact(&mut head)).await.expect("the connection stays open");
        let [a, b, c, kind, _, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        socket.read_exact(&mut payload).await.expect("a whole frame");
        assert_ne!(kind, GOAWAY, "{}", payload.escape_ascii());
        match (kind, u32::from_be_bytes(stream)) {
            frame if frame == last => return earlier,
            frame => earlier.push(frame),
        }
    }
}

#[tokio::test]
async fn a_refused_request_whose_body_is_late_gets_its_response_and_no_reset() {
    let server = Server::start(echo()).await;
    for header in [&b""[..], b"\x00\x06origin\x04null"] {
        let mut socket = TcpStream::connect(server.address).await.expect("it listens");
        let mut bytes = preface();
        put_post(&mut bytes, 1, b"/no/such/route", header);
        // The response to a later call shows that the server has handled the headers.
        put_call(&mut bytes, 3);
        socket.write_all(&bytes).await.expect("the connection stays open");
        let frames = read_until(&mut socket, (DATA, 3)).await;
        assert!(frames.iter().all(|(_, stream)| *stream != 1), "{frames:?}");

        bytes.clear();
        put_frame(&mut bytes, DATA, END_STREAM, 1, b"{}");
        socket.write_all(&bytes).await.expect("the connection stays open");
        let mut frames = read_until(&mut socket, (HEADERS, 1)).await;
        bytes.clear();
        put_call(&mut bytes, 5);
        socket.write_all(&bytes).await.expect("the connection stays open");
        frames.extend(read_until(&mut socket, (DATA, 5)).await);
        assert!(!frames.contains(&(RST_STREAM, 1)), "{frames:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_connection_survives_thousands_of_calls_that_timed_out_before_they_were_read() {
    const CANCELLED: u32 = 5_000;
    let server = Server::start(echo()).await;
    let mut bytes = preface();
    for stream in (0..CANCELLED).map(|call| 2 * call + 1) {
        put_call(&mut bytes, stream);
        put_frame(&mut bytes, RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
    }
    let last = 2 * CANCELLED + 1;
    put_call(&mut bytes, last);
    // The server shares this thread, so it reads nothing before the socket's buffer is full.
    let mut socket = TcpStream::connect(server.address).await.expect("it listens");
    socket.write_all(&bytes).await.expect("the connection stays open");
    read_until(&mut socket, (DATA, last)).await;
    drop(socket);
    server.stop().await;
}
