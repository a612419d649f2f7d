//! The connection registry of one port, which enforces its connection limit and timeouts.
//!
//! A port holds at most [`ConnectionLimits::connections`]. When it is full, a new connection evicts the
//! connection that has been idle for longest. So idle clients cannot lock out an active client. A peer
//! stream, or a connection with an open call over HTTP/2, is never idle. If no connection is idle, the
//! new one is refused. Also, a connection that does not send its preface or its request in time is
//! closed, and so is one whose certificate is no longer valid. Callers without a certificate are
//! evicted before those with one. All this is decided here, with the time as an argument, and carried
//! out in `socket`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Context;
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::opening::Opener;
use crate::admission::requests::RequestShare;
use crate::admission::responses::ConnectionQuota;
use crate::auth::Identity;
use crate::tls::Peer;

/// A port's connection limit, unless its owner sets another.
pub const DEFAULT_CONNECTIONS: usize = 4096;

/// How long a connection may take for its preface: HTTP/2's with SETTINGS, or the whole
/// head of an HTTP/1 request. Longer than a busy server may take to read it.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an HTTP/1 connection may stay open between two requests. (An HTTP/2 connection may stay
/// for as long as it responds to pings, because clients keep theirs, and an unexpected end can fail a
/// call.)
pub const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request over HTTP/1 may take, its body and its response included. Only HTTP endpoints are
/// served that way.
pub const HTTP1_CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// How long nothing may arrive on a peer stream. Its sender pings it every few seconds.
const PEER_STREAM_TIMEOUT: Duration = Duration::from_secs(15);

/// The most connections that may be severed but still hold their descriptor.
pub const MAX_CLOSING_CONNECTIONS: usize = 256;

/// How many of the longest idle connections one search collects, so that a burst of new connections
/// does not cause a full search for each.
const MAX_EVICTION_CANDIDATES: usize = 256;

/// The limits of a port.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    pub connections: usize,
    pub preface: Duration,
    pub http1_idle: Duration,
    pub http1_call: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        ConnectionLimits {
            connections: DEFAULT_CONNECTIONS,
            preface: PREFACE_TIMEOUT,
            http1_idle: HTTP1_IDLE_TIMEOUT,
            http1_call: HTTP1_CALL_TIMEOUT,
        }
    }
}

/// The protocol that a connection has shown so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    /// No preface, or half of one.
    Unknown,
    Http1,
    Http2,
    PeerStream,
}

/// What a connection is doing.
#[derive(Clone, Copy, Debug)]
struct Activity {
    protocol: Protocol,
    calls: u32,
    /// When the connection was accepted or sent its preface, or when a call last began or ended.
    /// Arriving bytes do not update it, because a trickle of bytes is not real use.
    since: Instant,
}

impl Activity {
    /// Since when the connection could be closed without harm; `None` while it could not.
    fn idle_since(&self) -> Option<Instant> {
        match self {
            Activity { protocol: Protocol::Http2, calls: 1.., .. }
            | Activity { protocol: Protocol::PeerStream, .. } => None,
            // An HTTP/1 connection counts as idle even during a call, because its client retries the
            // request.
            _ => Some(self.since),
        }
    }

    /// The reason why the connection must be closed even below the limit; `None` if it may stay.
    fn overdue(&self, now: Instant, limits: &ConnectionLimits) -> Option<&'static str> {
        let (allowed, reason) = match (self.protocol, self.calls) {
            (Protocol::Unknown, _) => (limits.preface, "silent"),
            (Protocol::Http1, 0) => (limits.http1_idle, "idle"),
            (Protocol::Http1, _) => (limits.http1_call, "idle"),
            (Protocol::Http2, _) => return None,
            (Protocol::PeerStream, _) => (PEER_STREAM_TIMEOUT, "silent"),
        };
        (now.saturating_duration_since(self.since) >= allowed).then_some(reason)
    }
}

/// One accepted connection, as its socket and its calls see it.
#[derive(Debug)]
pub(super) struct Connection {
    number: u64,
    activity: Mutex<Activity>,
    /// The caller's address, and the caller itself if it has shown a certificate.
    opened: OnceLock<(SocketAddr, Option<Arc<Peer>>)>,
    severed: AtomicBool,
    /// Reading and writing have a waker each, because different tasks may do them.
    reader: AtomicWaker,
    writer: AtomicWaker,
    /// The quota for this connection's responses.
    pub(super) responses: Arc<ConnectionQuota>,
    /// The quota for this connection's requests.
    pub(super) requests: Arc<RequestShare>,
    /// The region lookups that this connection has made.
    pub(super) lookups: Arc<crate::boundaries::LookupHistory>,
    /// The metrics scope of the node that accepted it.
    pub(super) scope: metrics::Scope,
}

impl Connection {
    /// Notes who the caller is, before any of its requests is read.
    pub(super) fn on_opened(&self, remote: SocketAddr, peer: Option<Arc<Peer>>) {
        let is_first = self.opened.set((remote, peer)).is_ok();
        debug_assert!(is_first, "a connection has one caller");
    }

    pub(super) fn remote(&self) -> Option<SocketAddr> {
        self.opened.get().map(|(remote, _)| *remote)
    }

    /// The holder of the verified certificate; `None` without TLS.
    pub(super) fn identity(&self) -> Option<Arc<Identity>> {
        self.peer()?.identity.clone()
    }

    /// Why the caller's certificate is no longer valid.
    pub(super) fn invalidity(&self) -> Option<&str> {
        self.peer()?.invalid.get().map(String::as_str)
    }

    fn peer(&self) -> Option<&Peer> {
        self.opened.get()?.1.as_deref()
    }

    /// Notes that HTTP/2 has begun: the client's preface is complete.
    pub(super) fn on_preface(&self, now: Instant) {
        let mut activity = self.activity.lock();
        activity.protocol = Protocol::Http2;
        activity.since = now;
    }

    /// Notes that the connection is a peer stream, and that its sender is alive.
    pub(super) fn on_peer_stream(&self, now: Instant) {
        *self.activity.lock() = Activity { protocol: Protocol::PeerStream, calls: 0, since: now };
    }

    /// Begins a call, which ends when the result is dropped.
    pub(super) fn begin_call(self: Arc<Self>, http2: bool, now: Instant) -> OpenCall {
        {
            let mut activity = self.activity.lock();
            activity.protocol = if http2 { Protocol::Http2 } else { Protocol::Http1 };
            activity.calls += 1;
            activity.since = now;
        }
        OpenCall(self)
    }

    /// Returns whether the connection is severed. If not, the reader is woken when it is.
    pub(super) fn poll_severed_read(&self, context: &Context<'_>) -> bool {
        // Registered before the load, because a signal in between would be missed.
        self.reader.register(context.waker());
        self.severed.load(Ordering::Acquire)
    }

    /// Returns whether the connection is severed. If not, the writer is woken when it is.
    pub(super) fn poll_severed_write(&self, context: &Context<'_>) -> bool {
        self.writer.register(context.waker());
        self.severed.load(Ordering::Acquire)
    }

    fn sever(&self) {
        self.severed.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();
    }

    fn is_severed(&self) -> bool {
        self.severed.load(Ordering::Acquire)
    }

    fn activity(&self) -> Activity {
        *self.activity.lock()
    }
}

/// A call whose request or response has not ended.
#[derive(Debug)]
pub(super) struct OpenCall(Arc<Connection>);

impl Drop for OpenCall {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.calls -= 1;
        activity.since = Instant::now();
    }
}

/// All connections of a port.
pub(super) struct Connections {
    limits: ConnectionLimits,
    registry: Mutex<Registry>,
    /// Notified when a connection's descriptor is free again. Keeps one permit.
    freed: Notify,
}

#[derive(Default)]
struct Registry {
    open: HashMap<u64, Arc<Connection>>,
    /// How many of the open connections are not severed.
    live: usize,
    next: u64,
    /// The longest idle connections of the last search. The one that was idle for longest is last.
    found: Vec<(u64, Instant)>,
    /// No further connection is admitted.
    closed: bool,
}

impl Registry {
    fn sever(&mut self, connection: &Connection, reason: Option<&'static str>) {
        if connection.is_severed() {
            return;
        }
        connection.sever();
        self.live -= 1;
        debug_assert!(
            self.live < self.open.len(),
            "a severed connection is open until it is dropped"
        );
        if let Some(reason) = reason {
            metrics::counter!("esker_connections_dropped_total", "reason" => reason).increment(1);
        }
    }

    /// Severs the connection that has been idle for longest. Returns false if none is idle.
    fn sever_longest_idle(&mut self) -> bool {
        // Connections found earlier come first, and then one search through all.
        for search in [false, true] {
            if search {
                self.find_longest_idle();
            }
            while let Some((number, since)) = self.found.pop() {
                let Some(connection) = self.open.get(&number).cloned() else { continue };
                // The connection may have been used since it was found.
                if connection.is_severed() || connection.activity().idle_since() != Some(since) {
                    continue;
                }
                self.sever(&connection, Some("full"));
                return true;
            }
        }
        false
    }

    fn find_longest_idle(&mut self) {
        let mut idle: Vec<(bool, Instant, u64)> = self
            .open
            .values()
            .filter(|connection| !connection.is_severed())
            .filter_map(|connection| {
                Some((
                    connection.peer().is_some(),
                    connection.activity().idle_since()?,
                    connection.number,
                ))
            })
            .collect();
        if idle.len() > MAX_EVICTION_CANDIDATES {
            idle.select_nth_unstable(MAX_EVICTION_CANDIDATES);
            idle.truncate(MAX_EVICTION_CANDIDATES);
        }
        idle.sort_unstable();
        self.found = idle.into_iter().rev().map(|(_, since, number)| (number, since)).collect();
    }
}

impl Connections {
    pub(super) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Connections { limits, registry: Mutex::default(), freed: Notify::new() })
    }

    /// Admits a connection, if necessary by evicting another one; `None` if none is idle.
    pub(super) fn admit(self: &Arc<Self>, now: Instant) -> Option<Registration> {
        let mut registry = self.registry.lock();
        let full = registry.live >= self.limits.connections;
        if registry.closed || (full && !registry.sever_longest_idle()) {
            return None;
        }
        let number = registry.next;
        registry.next += 1;
        let connection = Arc::new(Connection {
            number,
            activity: Mutex::new(Activity { protocol: Protocol::Unknown, calls: 0, since: now }),
            opened: OnceLock::new(),
            severed: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
            responses: Arc::default(),
            requests: Arc::default(),
            lookups: Arc::default(),
            scope: metrics::Scope::current(),
        });
        registry.open.insert(number, Arc::clone(&connection));
        registry.live += 1;
        metrics::gauge!("esker_connections_open").increment(1);
        Some(Registration {
            connection,
            connections: Arc::clone(self),
            is_plain: false,
            opener: None,
        })
    }

    /// Waits until there is a descriptor for one more connection. Severed connections may still
    /// hold theirs.
    pub(super) async fn wait_for_descriptor(&self) {
        while self.registry.lock().open.len()
            >= self.limits.connections.saturating_add(MAX_CLOSING_CONNECTIONS)
        {
            self.freed.notified().await;
        }
    }

    /// Frees the descriptor of an idle connection, if there is one. Waits for that, but not longer
    /// than `within`.
    pub(super) async fn free_one(&self, within: Duration) {
        self.registry.lock().sever_longest_idle();
        let _ = tokio::time::timeout(within, self.freed.notified()).await;
    }

    /// Severs the connections that are overdue.
    pub(super) fn sweep(&self, now: Instant) {
        let mut registry = self.registry.lock();
        debug_assert_eq!(
            registry.live,
            registry.open.values().filter(|it| !it.is_severed()).count()
        );
        let overdue: Vec<_> = registry
            .open
            .values()
            .filter(|connection| !connection.is_severed())
            .filter_map(|connection| {
                let overdue = connection.activity().overdue(now, &self.limits);
                let stuck = || connection.requests.is_stuck(now).then_some("stuck");
                let reason = overdue.or_else(stuck);
                // An invalid certificate is counted when its connection leaves.
                (reason.is_some() || connection.invalidity().is_some())
                    .then(|| (Arc::clone(connection), reason))
            })
            .collect();
        for (connection, reason) in overdue {
            registry.sever(&connection, reason);
        }
    }

    /// Severs all connections, and admits no other.
    pub(super) fn close(&self) {
        let mut registry = self.registry.lock();
        registry.closed = true;
        for connection in registry.open.values().cloned().collect::<Vec<_>>() {
            registry.sever(&connection, None);
        }
    }
}

/// A connection's entry in the registry. Dropping this removes it.
pub(super) struct Registration {
    pub(super) connection: Arc<Connection>,
    connections: Arc<Connections>,
    is_plain: bool,
    /// Is told if the connection ends because of its certificate.
    pub(super) opener: Option<Arc<Opener>>,
}

impl Registration {
    /// Counts the connection as one without TLS on a port that has TLS, for as long as it is open.
    pub(super) fn count_as_plain(&mut self) {
        self.is_plain = true;
        metrics::counter!("esker_tls_plain_accepts_total").increment(1);
        metrics::gauge!("esker_tls_plain_connections").increment(1);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        {
            let mut registry = self.connections.registry.lock();
            registry.open.remove(&self.connection.number);
            if !self.connection.is_severed() {
                registry.live -= 1;
            }
        }
        self.connection.scope.run(|| {
            metrics::gauge!("esker_connections_open").decrement(1);
            if self.is_plain {
                metrics::gauge!("esker_tls_plain_connections").decrement(1);
            }
            if let Some((opener, cause)) = self.opener.as_ref().zip(self.connection.invalidity()) {
                opener.on_invalidated(self.connection.remote(), cause);
            }
        });
        self.connections.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn port(connections: usize) -> Arc<Connections> {
        Connections::new(ConnectionLimits { connections, ..ConnectionLimits::default() })
    }

    fn severed(registrations: &[Registration]) -> Vec<usize> {
        (0..registrations.len()).filter(|at| registrations[*at].connection.is_severed()).collect()
    }

    #[test]
    fn a_new_connection_evicts_the_longest_idle_one_and_never_one_with_a_call() {
        let port = port(3);
        let start = Instant::now();
        let admit = |second: u32| port.admit(start + SECOND * second);
        let mut open: Vec<_> =
            (0..3).map(|second| admit(second).expect("the port is not full")).collect();
        // The connection that was opened first has a call open.
        let first = Arc::clone(&open[0].connection);
        let call = first.begin_call(true, start + SECOND * 3);
        open.push(admit(10).expect("1 was idle for longest"));
        assert_eq!(severed(&open), [1]);
        open.push(admit(11).expect("2 was"));
        assert_eq!(severed(&open), [1, 2]);
        let calls: Vec<_> = [3, 4]
            .map(|at: usize| Arc::clone(&open[at].connection).begin_call(true, start + SECOND * 12))
            .into();
        assert!(admit(13).is_none(), "all are in use");
        drop(call);
        open.push(admit(14).expect("the call of 0 has ended"));
        assert_eq!(severed(&open), [0, 1, 2]);
        drop(calls);
    }

    #[test]
    fn an_unfinished_http1_request_is_evicted() {
        let port = port(1);
        let start = Instant::now();
        let http1 = port.admit(start).expect("the port is not full");
        let _call = Arc::clone(&http1.connection).begin_call(false, start);
        let _next = port.admit(start + SECOND).expect("an HTTP/1 request is repeated");
        assert!(http1.connection.is_severed());
    }

    #[test]
    fn silent_and_idle_connections_time_out() {
        let port = port(9);
        let start = Instant::now();
        let open: Vec<_> =
            (0..5).map(|_| port.admit(start).expect("the port is not full")).collect();
        open[1].connection.on_preface(start);
        let http1 = Arc::clone(&open[2].connection).begin_call(false, start);
        let ended = Arc::clone(&open[3].connection).begin_call(false, start);
        drop(ended);
        let _stream = Arc::clone(&open[4].connection).begin_call(true, start);
        port.sweep(start + PREFACE_TIMEOUT - SECOND);
        assert_eq!(severed(&open), [0; 0]);
        port.sweep(start + PREFACE_TIMEOUT);
        assert_eq!(severed(&open), [0], "it never said anything");
        port.sweep(start + HTTP1_IDLE_TIMEOUT + SECOND);
        assert_eq!(severed(&open), [0, 3], "nothing came after its last request");
        port.sweep(start + HTTP1_CALL_TIMEOUT);
        assert_eq!(severed(&open), [0, 2, 3], "its request is never done");
        drop(http1);
        port.sweep(start + HTTP1_CALL_TIMEOUT * 100);
        assert_eq!(severed(&open), [0, 2, 3], "HTTP/2 responds to pings");
        port.close();
        assert_eq!(severed(&open), [0, 1, 2, 3, 4]);
        assert!(port.admit(start).is_none(), "the port is closed");
    }

    #[test]
    fn a_peer_stream_is_never_evicted_and_is_severed_when_its_sender_is_silent() {
        let port = port(1);
        let start = Instant::now();
        let stream = port.admit(start).expect("the port is not full");
        stream.connection.on_peer_stream(start);
        assert!(port.admit(start + SECOND).is_none());
        stream.connection.on_peer_stream(start + SECOND);
        port.sweep(start + PEER_STREAM_TIMEOUT);
        assert!(!stream.connection.is_severed());
        port.sweep(start + PEER_STREAM_TIMEOUT + SECOND);
        assert!(stream.connection.is_severed());
    }

    #[test]
    fn dropped_connections_leave_the_registry() {
        let port = port(2);
        let now = Instant::now();
        for _ in 0..100 {
            let (one, other) = (port.admit(now), port.admit(now));
            let third = port.admit(now).expect("one of them is evicted");
            assert_eq!(port.registry.lock().live, 2);
            drop((one, other, third));
            let registry = port.registry.lock();
            assert_eq!((registry.live, registry.open.len()), (0, 0));
        }
    }
}
