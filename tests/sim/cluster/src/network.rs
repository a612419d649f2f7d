//! The network between the machines, and between machines and clients.
//!
//! A connection delivers bytes in order and with a delay, stalls during a partition, and ends when
//! either machine crashes. Raft traffic between stores consists of single messages, which may also
//! be lost or reordered.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use esker_rpc::channel::{Dial, Stream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// A machine, or the host of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u32);

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            members @ 0..STORES => write!(f, "member{}", members + 1),
            stores @ STORES..CLIENTS => write!(f, "store{}", stores - STORES + 1),
            clients => write!(f, "client{}", clients - CLIENTS + 1),
        }
    }
}

/// The first host number of the stores, and of the clients.
pub const STORES: u32 = 10;
pub const CLIENTS: u32 = 100;

impl Host {
    pub fn member(number: u32) -> Host {
        Host(number)
    }

    pub fn store(number: u32) -> Host {
        Host(STORES + number)
    }

    pub fn client(number: u32) -> Host {
        Host(CLIENTS + number)
    }
}

/// The buffer size on each side of a connection.
const BUFFER_BYTES: usize = 64 << 10;
/// How often a stalled connection checks whether the partition has healed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long it takes the other end of a connection to notice that a machine has lost power.
const SILENCE: Duration = Duration::from_secs(5);
/// How long a new connection waits for a partitioned network.
const SYN_TIMEOUT: Duration = Duration::from_secs(3);

/// The network's delay and loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quality {
    /// The longest delay of a message, or of a chunk of a connection.
    pub delay_ms: u64,
    /// The percentage of messages between stores that are lost.
    pub loss_percent: u32,
}

/// The queue of a listener's incoming connections.
type Listener = mpsc::UnboundedSender<DuplexStream>;

struct Inner {
    quality: Quality,
    rng: ChaCha8Rng,
    /// The pairs `(from, to)` between which nothing passes. Each blocks one direction.
    partitions: BTreeSet<(Host, Host)>,
    listeners: BTreeMap<String, (Host, Listener)>,
    /// A counter for each host. Incrementing it ends all of the host's connections.
    lives: BTreeMap<Host, watch::Sender<u64>>,
    /// Whether each host's power is off, in which case it sends nothing.
    powers: BTreeMap<Host, Arc<AtomicBool>>,
    /// When the other ends are told that the connections of a host without power have ended. Until
    /// then, only their own timeouts can reveal it.
    silences: BTreeMap<Host, Instant>,
    /// The time until which each host's process is paused. Its kernel still buffers incoming data.
    suspended: BTreeMap<Host, Instant>,
}

impl Inner {
    fn is_partitioned(&self, from: Host, to: Host) -> bool {
        let is_powered_off =
            |host| self.powers.get(&host).is_some_and(|power| power.load(Ordering::SeqCst));
        self.partitions.contains(&(from, to)) || is_powered_off(from) || is_powered_off(to)
    }

    fn suspended_until(&self, host: Host) -> Option<Instant> {
        self.suspended.get(&host).copied().filter(|until| Instant::now() < *until)
    }
}

/// The simulated network. Clones share it.
#[derive(Clone)]
pub struct Network(Arc<Mutex<Inner>>);

impl Network {
    pub fn new(seed: u64, quality: Quality) -> Network {
        Network(Arc::new(Mutex::new(Inner {
            quality,
            rng: ChaCha8Rng::seed_from_u64(seed),
            partitions: BTreeSet::new(),
            listeners: BTreeMap::new(),
            lives: BTreeMap::new(),
            powers: BTreeMap::new(),
            silences: BTreeMap::new(),
            suspended: BTreeMap::new(),
        })))
    }

    pub fn set_quality(&self, quality: Quality) {
        self.0.lock().quality = quality;
    }

    pub fn partition(&self, from: Host, to: Host) {
        self.0.lock().partitions.insert((from, to));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        self.0.lock().partitions.clear();
    }

    fn is_partitioned(&self, from: Host, to: Host) -> bool {
        self.0.lock().is_partitioned(from, to)
    }

    /// Pauses the host's process until `until`. It sends nothing, and reads its incoming data
    /// afterwards.
    pub fn suspend(&self, host: Host, until: Instant) {
        self.0.lock().suspended.insert(host, until);
    }

    /// Ends the pause of the host's process.
    pub fn resume(&self, host: Host) {
        self.0.lock().suspended.remove(&host);
    }

    /// The time until which the host's process is paused, if it is paused.
    pub fn suspended_until(&self, host: Host) -> Option<Instant> {
        self.0.lock().suspended_until(host)
    }

    /// Whether data in flight between two hosts must wait, because of a partition or a pause.
    fn is_held_up(&self, from: Host, to: Host) -> bool {
        let inner = self.0.lock();
        let is_suspended = |host| inner.suspended_until(host).is_some();
        inner.is_partitioned(from, to) || is_suspended(from) || is_suspended(to)
    }

    /// Cuts the host off from the network whenever `is_powered_off` is set.
    pub fn watch_power(&self, host: Host, is_powered_off: Arc<AtomicBool>) {
        self.0.lock().powers.insert(host, is_powered_off);
    }

    /// Draws the delay of a message that is sent now. Returns `None` if the message is lost.
    pub fn delivery_delay(&self, from: Host, to: Host) -> Option<Duration> {
        let mut inner = self.0.lock();
        let Quality { delay_ms, loss_percent } = inner.quality;
        let is_lost = inner.rng.random_range(0..100) < loss_percent;
        let delay = Duration::from_micros(inner.rng.random_range(100..=delay_ms.max(1) * 1000));
        // A paused process sends nothing.
        let is_silent = inner.is_partitioned(from, to) || inner.suspended_until(from).is_some();
        (!is_lost && !is_silent).then_some(delay)
    }

    /// Whether a message that has been in flight arrives.
    pub fn arrives(&self, from: Host, to: Host) -> bool {
        !self.is_partitioned(from, to)
    }

    /// Listens at `address` on `host`, and returns the incoming connections.
    pub fn listen(&self, host: Host, address: &str) -> mpsc::UnboundedReceiver<DuplexStream> {
        let (listener, arriving) = mpsc::unbounded_channel();
        self.0.lock().listeners.insert(address.to_owned(), (host, listener));
        arriving
    }

    /// Ends all connections of a host.
    pub fn hang_up(&self, host: Host) {
        if let Some(life) = self.0.lock().lives.get(&host) {
            life.send_modify(|life| *life += 1);
        }
    }

    /// Closes the host, as [`close`](Self::close) does, but the other ends do not notice for
    /// `SILENCE`.
    pub fn fall_silent(&self, host: Host) {
        let until = Instant::now() + SILENCE;
        self.0.lock().silences.insert(host, until);
        self.close(host);
    }

    /// The time until which the end of a connection between these hosts goes unnoticed.
    fn silence(&self, (from, to): (Host, Host)) -> Option<Instant> {
        let inner = self.0.lock();
        [from, to].iter().filter_map(|host| inner.silences.get(host).copied()).max()
    }

    /// Removes the host's listeners, and ends its connections.
    pub fn close(&self, host: Host) {
        self.0.lock().listeners.retain(|_, (at, _)| *at != host);
        self.hang_up(host);
    }

    fn life(&self, host: Host) -> watch::Receiver<u64> {
        self.0.lock().lives.entry(host).or_insert_with(|| watch::Sender::new(0)).subscribe()
    }

    /// The dialer for programs on `host`.
    pub fn from(&self, host: Host) -> NetworkDial {
        NetworkDial { network: self.clone(), host }
    }

    /// Copies one direction of a connection, until the connection breaks.
    async fn carry(
        self,
        (from, to): (Host, Host),
        mut source: tokio::io::ReadHalf<DuplexStream>,
        mut sink: tokio::io::WriteHalf<DuplexStream>,
        mut lives: (watch::Receiver<u64>, watch::Receiver<u64>),
    ) {
        let carrying = async {
            let mut chunk = vec![0; BUFFER_BYTES];
            loop {
                let length = match source.read(&mut chunk).await {
                    Ok(0) | Err(_) => break,
                    Ok(length) => length,
                };
                let delay = {
                    let mut inner = self.0.lock();
                    let longest = inner.quality.delay_ms.max(1) * 1000;
                    Duration::from_micros(inner.rng.random_range(100..=longest))
                };
                tokio::time::sleep(delay).await;
                while self.is_held_up(from, to) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                if sink.write_all(&chunk[..length]).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            _ = lives.0.changed() => {}
            _ = lives.1.changed() => {}
            () = carrying => {}
        }
        // Keep both ends open during the silence, so that the other side notices nothing.
        if let Some(until) = self.silence((from, to)) {
            tokio::time::sleep_until(until).await;
        }
        let _ = sink.shutdown().await;
    }
}

/// Opens simulated connections from one host.
pub struct NetworkDial {
    network: Network,
    host: Host,
}

impl Dial for NetworkDial {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        let (network, from, address) = (self.network.clone(), self.host, address.to_owned());
        Box::pin(async move {
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let known = network.0.lock().listeners.get(&address).map(|(to, _)| *to);
            let to = known.ok_or_else(refused)?;
            let connecting = async {
                while network.is_partitioned(from, to) || network.is_partitioned(to, from) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::time::timeout(SYN_TIMEOUT, connecting)
                .await
                .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
            let listener =
                network.0.lock().listeners.get(&address).map(|(_, listener)| listener.clone());
            let (near, near_wire) = tokio::io::duplex(BUFFER_BYTES);
            let (far, far_wire) = tokio::io::duplex(BUFFER_BYTES);
            listener.ok_or_else(refused)?.send(far).map_err(|_| refused())?;
            let (near_source, near_sink) = tokio::io::split(near_wire);
            let (far_source, far_sink) = tokio::io::split(far_wire);
            let lives = (network.life(from), network.life(to));
            let there = network.clone().carry((from, to), near_source, far_sink, lives.clone());
            let back = network.clone().carry((to, from), far_source, near_sink, lives);
            tokio::spawn(async move {
                tokio::join!(there, back);
            });
            Ok(Box::new(near) as Box<dyn Stream>)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_process_reads_its_input_when_it_resumes() {
        let network = Network::new(1, Quality { delay_ms: 1, loss_percent: 0 });
        let (client, store) = (Host::client(0), Host::store(0));
        let mut arriving = network.listen(store, "store1:20160");
        let mut near = network.from(client).dial("store1:20160").await.expect("it listens");
        let mut far = arriving.recv().await.expect("a connection");
        let until = Instant::now() + Duration::from_secs(3);
        network.suspend(store, until);
        assert_eq!(network.delivery_delay(store, client), None, "it says nothing");
        near.write_all(b"x").await.expect("its system takes it");
        let mut read = [0];
        far.read_exact(&mut read).await.expect("it arrives");
        assert!(Instant::now() >= until && network.suspended_until(store).is_none());
        assert!(network.delivery_delay(store, client).is_some());
    }
}
