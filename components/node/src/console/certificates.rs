//! Finds faults in the nodes' certificates by asking each node on a new connection. A node that
//! does not respond at all is not reported here.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use esker_rpc::tls::{Tls, UNTRUSTED_SERVER};
use futures_util::FutureExt as _;
use serde::{Deserialize, Serialize};

use super::node::NodeInfo;
use super::{Console, peers, printable};

/// How long the faults are reused, because finding them costs a handshake with each node.
const MAX_AGE: Duration = Duration::from_secs(5);
/// A certificate with less time left is reported, as by the alert `EskerCertificateExpiring`.
const EXPIRY_NOTICE_MS: u64 = 14 * 86_400_000;

/// The state of a node's own certificate.
#[derive(Debug, Deserialize, Serialize)]
pub struct OwnCertificate {
    /// The time until the certificate or its CA expires.
    pub valid_for_ms: u64,
    pub is_reload_failing: bool,
}

impl OwnCertificate {
    pub fn of(tls: &Tls) -> Self {
        let left = tls.valid_until().duration_since(SystemTime::now()).unwrap_or_default();
        let is_reload_failing = tls.is_reload_failing();
        OwnCertificate { valid_for_ms: left.as_millis() as u64, is_reload_failing }
    }
}

/// The faults that were found. Each list is sorted by the nodes' addresses.
#[derive(Clone, Debug, Default)]
pub struct CertificateFaults {
    /// The nodes whose certificates have expired or are refused by this node, each with the cause.
    pub untrusted: Vec<(String, String)>,
    /// The nodes whose certificates expire soon, each with the milliseconds that remain.
    pub expiring: Vec<(String, u64)>,
    pub not_reloaded: Vec<String>,
}

impl CertificateFaults {
    pub fn is_untrusted(&self, address: &str) -> bool {
        self.untrusted.iter().any(|(untrusted, _)| untrusted == address)
    }
}

pub(super) async fn faults(console: &Console, addresses: BTreeSet<String>) -> CertificateFaults {
    if console.parts.tls.is_none() {
        return CertificateFaults::default();
    }
    let mut last = console.certificate_faults.lock().await;
    if let Some((_, faults)) = last.as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE) {
        return faults.clone();
    }
    let ask = |address: String| {
        let dialer = console.parts.dialer.clone();
        async move { (printable(&address), peers::view::<NodeInfo>(&dialer, &address, "node").await) }
            .boxed()
    };
    let mut responses = peers::fan_out(addresses.into_iter().map(ask).collect()).await;
    responses.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    let mut faults = CertificateFaults::default();
    for (address, response) in responses {
        match response.map(|node| node.certificate) {
            Ok(None) => {}
            // An expired node still responds if the nodes talk without TLS, but clients refuse it.
            Ok(Some(OwnCertificate { valid_for_ms: 0, .. })) => {
                faults.untrusted.push((address, "its certificate or CA has expired".to_owned()));
            }
            Ok(Some(certificate)) => {
                if certificate.is_reload_failing {
                    faults.not_reloaded.push(address.clone());
                }
                if certificate.valid_for_ms < EXPIRY_NOTICE_MS {
                    faults.expiring.push((address, certificate.valid_for_ms));
                }
            }
            Err(error) => {
                let cause = error.split_once(UNTRUSTED_SERVER).map(|(_, cause)| printable(cause));
                faults.untrusted.extend(cause.map(|cause| (address, cause)));
            }
        }
    }
    *last = Some((Instant::now(), faults.clone()));
    faults
}
