//! The open connections of a [`Tls`], whose peers are verified again for as long as they last.
//!
//! Finished handshakes flow in, and a connection whose peer is no longer valid is marked, which ends
//! it. TLS cannot replace the certificate of an open connection. So a connection outlives its peer's
//! certificate if the same holder, at the same address, has presented a valid renewal in another
//! handshake. The side that dialled ensures that there is one: it makes a new handshake after its own
//! certificate has changed, and before the server's expires.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;

use super::material::{Material, Pair};
use super::trust::{Usage, Valid};
use super::{Peer, Protocol, Tls};
use crate::auth::{Grant, Identity};
use crate::channel::Dialer;

/// During this time before a server's certificate expires, each check asks the server for a newer one.
const RENEWAL_WINDOW: Duration = Duration::from_secs(10);

/// The time between two attempts to present a renewed certificate to a server.
const PRESENT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The result of a successful handshake.
pub(super) struct Handshake {
    pub(super) remote: SocketAddr,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) usage: Usage,
    /// The material that verified the chain. It also has the certificate that this side presented.
    pub(super) by: Arc<Material>,
    pub(super) valid: Valid,
}

/// A new connection, on its way to the thread that checks all connections.
pub(super) struct Opened {
    peer: Weak<Peer>,
    handshake: Handshake,
    /// Whether a server is known to have accepted this side's certificate. In TLS 1.3 a client's
    /// handshake ends before that.
    is_accepted: bool,
    at: SystemTime,
    runtime: Handle,
}

impl Opened {
    /// Must be called within the connection's runtime.
    pub(super) fn new(peer: &Arc<Peer>, handshake: Handshake, is_accepted: bool) -> Self {
        let (at, runtime) = (SystemTime::now(), Handle::current());
        Opened { peer: Arc::downgrade(peer), handshake, is_accepted, at, runtime }
    }
}

/// The key that groups the connections of one holder. It includes the address, so that a stolen key
/// does not benefit from a renewal by its rightful holder.
#[derive(PartialEq, Eq, Hash)]
struct HolderKey {
    /// With port 0 for a client, whose port differs between connections.
    remote: SocketAddr,
    usage: Usage,
    client: Option<(String, Grant)>,
}

/// The most recently issued chain that a holder has presented.
struct Newest {
    chain: Vec<CertificateDer<'static>>,
    since: SystemTime,
    until: SystemTime,
    /// For a server: the certificate of this side that it is known to have accepted.
    accepted: Arc<Pair>,
    /// For a server: when this side last began a handshake in order to exchange a renewal.
    dialled_at: Option<Instant>,
}

/// An open connection, and how its peer was last verified.
struct Watched {
    peer: Weak<Peer>,
    remote: SocketAddr,
    chain: Vec<CertificateDer<'static>>,
    usage: Usage,
    /// A time at which `chain` was valid.
    opened_at: SystemTime,
    runtime: Handle,
    /// The certificate that this side presented.
    pair: Arc<Pair>,
    by: Arc<Material>,
    until: SystemTime,
    newest: Rc<RefCell<Newest>>,
}

#[derive(Default)]
pub(super) struct Connections {
    open: Vec<Watched>,
    /// Only the holders that have an open connection.
    holders: HashMap<HolderKey, Rc<RefCell<Newest>>>,
}

impl Connections {
    /// Takes in new connections, also those that have ended already: they may have shown a renewal.
    pub(super) fn extend(&mut self, opened: Vec<Opened>) {
        for Opened { peer, handshake, is_accepted, at, runtime } in opened {
            let Handshake { remote, chain, usage, by, valid } = handshake;
            let Valid { identity, since, until } = valid;
            let client = identity.map(|it| (it.name().to_owned(), it.grant().clone()));
            let port = if client.is_some() { 0 } else { remote.port() };
            let key =
                HolderKey { remote: (remote.ip(), port).into(), usage: usage.clone(), client };
            let pair = Arc::clone(&by.pair);
            let newest = Rc::clone(self.holders.entry(key).or_insert_with(|| {
                let (chain, accepted) = (chain.clone(), Arc::clone(&pair));
                Rc::new(RefCell::new(Newest { chain, since, until, accepted, dialled_at: None }))
            }));
            let mut known = newest.borrow_mut();
            if (since, until) > (known.since, known.until) {
                (known.chain, known.since, known.until) = (chain.clone(), since, until);
            }
            if is_accepted {
                known.accepted = Arc::clone(&pair);
            }
            drop(known);
            let opened_at = at.clamp(since, until.max(since));
            let watched =
                Watched { peer, remote, chain, usage, opened_at, runtime, pair, by, until, newest };
            self.open.push(watched);
        }
    }

    /// Marks the connections that must end, and begins the handshakes that let others go on.
    /// `hosts` are those of the nodes that use `tls`.
    pub(super) fn check(&mut self, tls: &Tls, hosts: &BTreeSet<String>, now: SystemTime) {
        let material = tls.material();
        self.open.retain_mut(|connection| connection.verify(&material, now));
        if !hosts.is_empty() {
            self.close_if_own_is_invalid(&material, hosts, now);
        }
        self.open.iter().for_each(|connection| connection.exchange_renewals(tls, &material, now));
        self.holders.retain(|_, newest| Rc::strong_count(newest) > 1);
    }

    /// Closes the connections of a node whose present certificate is invalid. Its peers may know it
    /// by another one, and it would go on leading regions that no new client can reach.
    fn close_if_own_is_invalid(
        &mut self,
        material: &Material,
        hosts: &BTreeSet<String>,
        now: SystemTime,
    ) {
        let own = material.pair.certificate();
        let has_changed = self.open.iter().any(|it| it.pair.certificate() != own);
        if (has_changed || now > own.not_after)
            && let Err(fault) = material.check(hosts, now)
        {
            for peer in self.open.drain(..).filter_map(|connection| connection.peer.upgrade()) {
                let _ = peer.invalid.set(fault.to_string());
            }
        }
    }
}

impl Watched {
    /// Verifies the peer again if anything has changed. Returns whether the connection goes on.
    fn verify(&mut self, material: &Arc<Material>, now: SystemTime) -> bool {
        let Some(peer) = self.peer.upgrade() else { return false };
        if Arc::ptr_eq(&self.by, material) && now <= self.until {
            return true;
        }
        let own = self.verify_own(&peer, material, now);
        match own.or_else(|cause| self.verify_renewal(&peer, material, now).ok_or(cause)) {
            Ok(until) => {
                (self.by, self.until) = (material.clone(), until);
                true
            }
            Err(cause) => {
                let _ = peer.invalid.set(cause);
                false
            }
        }
    }

    /// Until when the connection's own chain is valid, or why it is not valid at this time.
    fn verify_own(
        &self,
        peer: &Peer,
        material: &Material,
        time: SystemTime,
    ) -> Result<SystemTime, String> {
        let valid = material.trust.verify(&self.chain, &self.usage, time);
        let valid = valid.map_err(|invalid| invalid.refused.cause)?;
        if valid.identity != peer.identity {
            let name = peer.identity.as_ref().map_or("", |identity| identity.name());
            return Err(format!("the role of `{}` has changed", name.escape_debug()));
        }
        Ok(valid.until)
    }

    /// Until when a renewal lets the connection continue. A renewal excuses only expiry, and no other
    /// fault.
    fn verify_renewal(
        &self,
        peer: &Peer,
        material: &Material,
        now: SystemTime,
    ) -> Option<SystemTime> {
        self.verify_own(peer, material, self.opened_at).ok()?;
        let renewal = material.trust.verify(&self.newest.borrow().chain, &self.usage, now).ok()?;
        // Calls are still judged by the old identity, so the new one must allow all of that.
        let covers = |(new, old): (&Identity, &Identity)| {
            new.grant() == old.grant() && old.hosts().iter().all(|host| new.hosts().contains(host))
        };
        let identities = renewal.identity.as_deref().zip(peer.identity.as_deref());
        identities.is_none_or(covers).then_some(renewal.until)
    }

    /// If this side has dialled, makes a new handshake with the server when either side may have a
    /// certificate that the other has not seen. One handshake serves all connections to a server.
    fn exchange_renewals(&self, tls: &Tls, material: &Material, now: SystemTime) {
        let Usage::Server(name) = &self.usage else { return };
        let mut server = self.newest.borrow_mut();
        let interval = if now + RENEWAL_WINDOW >= self.until && server.until <= self.until {
            RENEWAL_WINDOW / 10
        } else if server.accepted.certificate() != material.pair.certificate() {
            PRESENT_RETRY_INTERVAL
        } else {
            return;
        };
        if server.dialled_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        server.dialled_at = Some(Instant::now());
        let (dialer, host) = (Dialer::with_tls(tls.clone()), name.to_str().into_owned());
        let remote = self.remote;
        self.runtime.spawn(async move {
            if let Err(error) = dialer.open(&host, remote, Protocol::Http).await {
                tracing::debug!(%remote, %error, "a handshake for a renewal has failed");
            }
        });
    }
}
