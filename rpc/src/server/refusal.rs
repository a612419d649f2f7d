//! How a port with TLS ends a connection that it refuses, so that the client learns why.
//!
//! A caller without TLS gets a fixed response in its own protocol. None of its bytes reach a parser
//! of HTTP.

use std::collections::HashSet;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::BufMut;
use esker_common::repeat::REPEAT_INTERVAL;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::preface::{FRAME_HEADER_BYTES, MAGIC, SETTINGS};
use crate::transport::stream::hello;

const NEEDS_TLS: &str =
    "this server requires TLS and a client certificate; connect with both (esker: --certs-dir)";

/// How long a refused client may take to send its request, and then again to read the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The most input that is read in each of these two periods.
const MAX_LINGER_BYTES: u64 = 64 << 10;

/// The most log lines about connections in one [`REPEAT_INTERVAL`].
const MAX_LOG_LINES: usize = 100;

/// The rate limit of the log: one line for each host and cause in an interval.
#[derive(Default)]
pub(super) struct RefusalLog(Mutex<Interval>);

#[derive(Default)]
struct Interval {
    start: Option<Instant>,
    logged: HashSet<(IpAddr, String)>,
}

impl RefusalLog {
    /// Takes one of the interval's lines, if any is left for this host and cause.
    pub(super) fn take_line(&self, host: IpAddr, cause: &str) -> bool {
        let (mut interval, now) = (self.0.lock(), Instant::now());
        if interval.start.is_none_or(|start| now - start >= REPEAT_INTERVAL) {
            *interval = Interval { start: Some(now), logged: HashSet::new() };
        }
        interval.logged.len() < MAX_LOG_LINES && interval.logged.insert((host, cause.to_owned()))
    }
}

/// Closes a connection once the client has closed its end. Closing with unread input would reset the
/// connection, and the client might lose the last bytes sent to it.
pub(super) async fn close(mut socket: TcpStream) {
    let _ = socket.shutdown().await;
    let (mut input, mut sink) = (socket.take(MAX_LINGER_BYTES), tokio::io::sink());
    let _ = tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut input, &mut sink)).await;
}

/// Tells a caller whose first byte was `first` that the port requires TLS.
pub(super) async fn respond_to_plain(mut socket: TcpStream, first: u8) {
    let _ = tokio::time::timeout(LINGER_TIMEOUT, respond(&mut socket, first)).await;
    close(socket).await;
}

async fn respond(socket: &mut TcpStream, first: u8) -> io::Result<()> {
    if first == hello::FIRST_BYTE {
        let reason = "the store requires TLS, and this node dials without";
        return socket.write_all(&hello::refusal(reason)).await;
    }
    let mut start = [0; 3];
    socket.read_exact(&mut start).await?;
    if MAGIC.starts_with(&start) {
        return respond_to_http2(socket, (MAGIC.len() - start.len()) as u64).await;
    }
    let length = NEEDS_TLS.len() + 1;
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {length}\r\n\
         connection: close\r\n\r\n{NEEDS_TLS}\n"
    );
    socket.write_all(response.as_bytes()).await
}

/// Fails the first call with `UNAUTHENTICATED` (RFC 9113, sections 4.1, 6.2 and 6.8).
async fn respond_to_http2(socket: &mut TcpStream, mut to_skip: u64) -> io::Result<()> {
    const HEADERS: u8 = 0x01;
    const GOAWAY: u8 = 0x07;
    const END_STREAM_AND_HEADERS: u8 = 0x05;
    socket.write_all(&frame(SETTINGS, 0, [0; 4], &[])).await?;
    let mut input = (&mut *socket).take(MAX_LINGER_BYTES);
    let stream = loop {
        tokio::io::copy(&mut (&mut input).take(to_skip), &mut tokio::io::sink()).await?;
        let mut header = [0; FRAME_HEADER_BYTES];
        input.read_exact(&mut header).await?;
        let [high, middle, low, kind, _, stream @ ..] = header;
        if kind == HEADERS {
            break stream;
        }
        to_skip = u32::from_be_bytes([0, high, middle, low]).into();
    };
    let fields = [
        (":status", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", "16"),
        ("grpc-message", NEEDS_TLS),
    ];
    // Literals whose lengths fit into 7 bits (RFC 7541, section 6.2.2).
    const { assert!(NEEDS_TLS.len() < 127) };
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.put_slice(text.as_bytes());
        }
    }
    let response = frame(HEADERS, END_STREAM_AND_HEADERS, stream, &block);
    let goaway = frame(GOAWAY, 0, [0; 4], &[stream, [0; 4]].concat());
    socket.write_all(&[response, goaway].concat()).await?;
    // A client that finds the connection closed may fail the call before it reads the response.
    tokio::io::copy(&mut socket.take(MAX_LINGER_BYTES), &mut tokio::io::sink()).await.map(drop)
}

fn frame(kind: u8, flags: u8, stream: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream, payload].concat()
}
