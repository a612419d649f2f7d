//! Credentials that were read and checked, and the rule by which new files replace them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use esker_common::text::without_bom;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;

use super::credentials::{Content, Contents};
use super::revocation::Revocations;
use super::trust::{self, Authorities, Trust, Usage};
use super::x509::{self, Parsed};
use super::{Certificate, TlsError};
use crate::auth::{Role, RoleTable};

/// A certificate with its intermediate CAs, and the key that matches it.
#[derive(Debug)]
pub(super) struct Pair {
    /// The name of the certificate's file, for messages.
    name: String,
    /// Not empty.
    chain: Vec<Parsed>,
    pub(super) key: Arc<CertifiedKey>,
}

impl Pair {
    fn new(contents: &Contents, provider: &CryptoProvider) -> Result<Pair, TlsError> {
        let (name, key_name) = (contents.certificate.name.clone(), &contents.key.name);
        let pem = contents.certificate.bytes.as_ref().map_err(TlsError::clone)?;
        let chain = x509::certificates(pem).map_err(|why| TlsError(format!("{name} {why}")))?;
        let (ders, chain): (Vec<_>, Vec<_>) = chain.into_iter().unzip();
        if chain[0].certificate.version < 3 {
            return Err(TlsError(format!("{name} {}", trust::VERSION_1)));
        }
        let pem = contents.key.bytes.as_ref().map_err(TlsError::clone)?;
        let key = PrivateKeyDer::from_pem_slice(without_bom(pem)).map_err(|_| {
            TlsError(if pem.windows(9).any(|word| word == b"ENCRYPTED") {
                format!("{key_name} is encrypted; decrypt it with `openssl pkey`")
            } else {
                format!(
                    "{key_name} has no private key in PEM (PKCS#8, PKCS#1 or SEC1, saved as UTF-8)"
                )
            })
        })?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            TlsError(format!(
                "{key_name} is not a usable key; use ECDSA P-256 or P-384, Ed25519, or RSA of 2048 to \
                 4096 bits"
            ))
        })?;
        let key = CertifiedKey::new(ders, key);
        key.keys_match().map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => TlsError(format!(
                "{key_name} does not match {name}; use the key that the certificate was issued for"
            )),
            error => TlsError(format!("{name} cannot be used: {error}")),
        })?;
        Ok(Pair { name, chain, key: Arc::new(key) })
    }

    pub(super) fn certificate(&self) -> &Certificate {
        &self.chain[0].certificate
    }
}

/// The certificates, keys and roles that handshakes currently use.
#[derive(Clone, Debug)]
pub(super) struct Material {
    pub(super) provider: Arc<CryptoProvider>,
    pub(super) trust: Trust,
    pub(super) pair: Arc<Pair>,
}

impl Material {
    /// Fails unless everything can be read, and the key matches the certificate. The entries of
    /// `revoked` stay in effect.
    pub(super) fn new(contents: &Contents, revoked: &Revocations) -> Result<Material, TlsError> {
        // Never the process's default, which belongs to the program that embeds Esker.
        #[expect(
            deprecated,
            reason = "only aws-lc, a large C library, has post-quantum key exchange"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let authorities = Arc::new(Authorities::new(&contents.ca, &provider)?);
        let pair = Arc::new(Pair::new(contents, &provider)?);
        let roles = Arc::new(contents.roles.clone()?);
        match revocations(contents, revoked, &authorities) {
            (_, Some(error)) => Err(error),
            (revocations, None) => {
                Ok(Material { provider, trust: Trust { authorities, revocations, roles }, pair })
            }
        }
    }

    /// Checks that its certificate would be accepted. `hosts` are those of the nodes that use it. A
    /// client's bundle need not have the client's own CA, so only its dates are checked.
    pub(super) fn check(&self, hosts: &BTreeSet<String>, now: SystemTime) -> Result<(), TlsError> {
        let Pair { name, key, .. } = &*self.pair;
        if let Some(why) = trust::out_of_date(self.pair.certificate(), now) {
            return Err(TlsError(format!("{name} {why}")));
        }
        for host in hosts {
            let server = ServerName::try_from(host.clone())
                .map_err(|_| TlsError(format!("no certificate can name the host `{host}`")))?;
            for usage in [Usage::Server(server), Usage::Client] {
                let unfit = |cause: String| TlsError(format!("a node cannot use {name}: {cause}"));
                let valid = self.trust.verify(&key.cert, &usage, now);
                let identity = valid.map_err(|invalid| unfit(invalid.refused.cause))?.identity;
                if let Some(role) = identity.map(|it| it.role()).filter(|it| *it != Role::Node) {
                    return Err(unfit(format!("its role is {role}, not node")));
                }
            }
        }
        Ok(())
    }

    /// Returns this material updated with the valid parts of `contents`, and the first reason why a
    /// part is invalid. Revocations always take effect, even that of its own certificate.
    pub(super) fn updated(
        &self,
        contents: &Contents,
        hosts: &BTreeSet<String>,
        now: SystemTime,
    ) -> (Material, Option<TlsError>) {
        let Trust { authorities: old_authorities, roles: old_roles, .. } = &self.trust;
        let mut fault = None;
        let authorities = Authorities::new(&contents.ca, &self.provider);
        let authorities = new_or(authorities, old_authorities, &mut fault);
        let (revocations, of_lists) = revocations(contents, &self.trust.revocations, &authorities);
        fault = of_lists.or(fault);
        let with =
            |authorities: &Arc<Authorities>, pair: &Arc<Pair>, roles: &Arc<RoleTable>| Material {
                provider: self.provider.clone(),
                trust: Trust {
                    authorities: authorities.clone(),
                    revocations: revocations.clone(),
                    roles: roles.clone(),
                },
                pair: pair.clone(),
            };
        let pair = new_or(Pair::new(contents, &self.provider), &self.pair, &mut fault);
        let roles = new_or(contents.roles.clone(), old_roles, &mut fault);
        for roles in [&roles, old_roles] {
            for authorities in [&authorities, old_authorities] {
                for pair in [&pair, &self.pair] {
                    let material = with(authorities, pair, roles);
                    match material.check(hosts, now) {
                        Ok(()) => return (material, fault),
                        Err(error) => _ = fault.get_or_insert(error),
                    }
                }
            }
        }
        // Its own certificate has expired or is revoked. Apply the new CAs and roles anyway, so that
        // nobody stays trusted because of that.
        (with(&authorities, &self.pair, &roles), fault)
    }

    /// When the first of the CAs above its certificate expires.
    pub(super) fn ca_expiry(&self) -> Option<SystemTime> {
        let chain = &self.pair.chain;
        let issuers = self.trust.authorities.issuers_of(chain);
        // A CA that was renewed with its key may be in the bundle twice.
        let anchor = issuers.map(|ca| ca.certificate.not_after).max();
        chain[1..].iter().map(|link| link.certificate.not_after).chain(anchor).min()
    }
}

fn new_or<T>(new: Result<T, TlsError>, old: &Arc<T>, fault: &mut Option<TlsError>) -> Arc<T> {
    new.map(Arc::new).unwrap_or_else(|error| {
        fault.get_or_insert(error);
        Arc::clone(old)
    })
}

/// Merges the lists of `contents` into the revocations from `before`. Also returns the first fault of a
/// list.
fn revocations(
    contents: &Contents,
    before: &Revocations,
    authorities: &Authorities,
) -> (Arc<Revocations>, Option<TlsError>) {
    let (mut all, mut fault) = (before.clone(), contents.lists.as_ref().err().cloned());
    for Content { name, bytes } in contents.lists.iter().flat_map(|files| files.values()) {
        let parsed = bytes.as_ref().map_err(TlsError::clone).and_then(|bytes| {
            Revocations::parse(bytes, authorities).map_err(|why| TlsError(format!("{name} {why}")))
        });
        match parsed {
            Ok(revoked) => all.merge(revoked),
            Err(error) => _ = fault.get_or_insert(error),
        }
    }
    (Arc::new(all), fault)
}
