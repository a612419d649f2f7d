//! The certificate authority: its creation and rotation, and the certificates that it signs.
//!
//! `ca.crt` has every CA that is trusted. The key file has the key that signs, and after it the keys
//! of older CAs, which still sign their revocation lists. Keys are ECDSA P-256 in PKCS#8, which
//! every client library reads.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use esker_rpc::auth::{Grant, Role};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use time::OffsetDateTime;

use super::folder::{self, Folder};
use super::pem::{self, Block};
use super::{MAX_NAME_BYTES, failure, list, revocation};
use crate::cli::error::CliError;

const CA_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);
const LIFETIME: Duration = Duration::from_secs(1_825 * 86_400);

/// A certificate's validity starts this long before it is issued, for machines whose clocks are
/// behind.
pub(super) const BACKDATING: Duration = Duration::from_secs(3_600);

/// The holder of a certificate, with its rights.
pub(super) struct Subject {
    pub stem: String,
    pub name: String,
    hosts: Vec<String>,
    pub grant: Grant,
}

impl Subject {
    pub fn node(mut hosts: Vec<String>) -> Self {
        let mut seen = std::collections::HashSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        let name = hosts.first().filter(|host| host.len() <= MAX_NAME_BYTES);
        let name = name.map_or(folder::NODE, String::as_str).to_owned();
        Subject { stem: folder::NODE.to_owned(), name, hosts, grant: Role::Node.into() }
    }

    pub fn client(name: String, grant: Grant) -> Self {
        Subject { stem: folder::stem_of(&name), name, hosts: Vec::new(), grant }
    }
}

/// A certificate and its private key, in PEM.
pub(super) struct Issued {
    pub certificate: Block,
    pub key: String,
}

/// A CA whose private key is available.
pub(super) struct Signer {
    pub certificate: Block,
    pub issuer: Issuer<'static, KeyPair>,
}

impl Signer {
    pub fn expiry(&self) -> OffsetDateTime {
        self.certificate.certificate().validity().not_after.to_datetime()
    }
}

/// The prefix of the names of the CAs that this command creates.
pub(super) const CA_NAME: &str = "Esker CA";

/// The CAs of a folder. The folder is locked while this value exists.
pub(super) struct Authority {
    pub folder: Folder,
    key_path: PathBuf,
    trusted: Vec<Block>,
    /// The CAs whose private keys are available.
    pub signers: Vec<Signer>,
    _lock: File,
}

impl Authority {
    /// Creates a CA. With `rotate`, it is placed before the folder's existing CAs.
    pub fn create(
        folder: &Folder,
        key_path: &Path,
        lifetime: Option<Duration>,
        rotate: bool,
    ) -> Result<(), CliError> {
        let bundle = folder.certificate(folder::CA);
        if !rotate {
            folder::create(folder.path())?;
        }
        let _lock = folder.lock()?;
        let (mut old_bundle, mut old_keys) = (String::new(), String::new());
        if rotate {
            old_bundle = pem::join(&pem::certificates(&bundle)?);
            // A CA whose key is lost can be replaced, too.
            if key_path.exists() {
                old_keys = pem::join(&pem::blocks(key_path, "PRIVATE KEY")?);
            }
        } else if let Some(path) = [&*bundle, key_path].into_iter().find(|path| path.exists()) {
            return Err(failure(format!(
                "{} exists: use that CA, or add a new one beside it with --rotate",
                path.display()
            )));
        }
        // Verifiers look for an issuer by its name, so each CA has its own.
        let mut params = parameters(&format!("{CA_NAME} {:08x}", rand::random::<u32>()));
        params.not_after = OffsetDateTime::now_utc() + lifetime.unwrap_or(CA_LIFETIME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_sign)?;
        let certificate = params.self_signed(&key).map_err(cannot_sign)?.pem();
        // The key is written first, so that a failure cannot leave a CA without its key.
        folder::write(key_path, (key.serialize_pem() + &old_keys).as_bytes(), folder::PRIVATE)?;
        folder::write(&bundle, (certificate + &old_bundle).as_bytes(), folder::PUBLIC)
    }

    pub fn open(folder: &Folder, key_path: &Path) -> Result<Self, CliError> {
        let lock = folder.lock()?;
        let (bundle, key_file) = (folder.certificate(folder::CA), key_path.display());
        if !bundle.exists() {
            let path = bundle.display();
            return Err(failure(format!("there is no {path}: run `esker cert create-ca` first")));
        }
        if !key_path.exists() {
            return Err(failure(format!(
                "there is no {key_file}: run this where the CA's key is, or name it with --ca-key"
            )));
        }
        let (trusted, mut signers) = (pem::certificates(&bundle)?, Vec::new());
        for block in pem::blocks(key_path, "PRIVATE KEY")? {
            let key = KeyPair::from_pem(&block.text).map_err(|_| {
                failure(format!(
                    "{key_file} is not an unencrypted ECDSA, Ed25519 or RSA key in PKCS#8: convert \
                     it with `openssl pkcs8 -topk8 -nocrypt`"
                ))
            })?;
            let Some(certificate) = trusted.iter().find(|ca| pem::is_key_of(&key, ca)) else {
                continue;
            };
            let issuer = Issuer::from_ca_cert_pem(&certificate.text, key).map_err(cannot_sign)?;
            signers.push(Signer { certificate: certificate.clone(), issuer });
        }
        if signers.is_empty() {
            return Err(failure(format!(
                "{key_file} is not the key of a CA in {}: name the right one with --ca-key",
                bundle.display()
            )));
        }
        let (folder, key_path) = (folder.clone(), key_path.to_owned());
        Ok(Authority { folder, key_path, trusted, signers, _lock: lock })
    }

    /// The CA that signs new certificates. A key file from before a rotation must not bring the old one back.
    fn newest(&self) -> Result<&Signer, CliError> {
        let first = &self.trusted[0];
        let name = first.certificate().subject().to_string();
        match self.signers.iter().find(|signer| signer.certificate.der == first.der) {
            Some(signer) => Ok(signer),
            None if name.contains(CA_NAME) => Err(failure(format!(
                "{} lacks the key of the newest CA, `{name}`: name the file that `create-ca --rotate` \
                 wrote with --ca-key",
                self.key_path.display()
            ))),
            // A bundle from another issuer has no meaningful order, so the first key signs.
            None => Ok(&self.signers[0]),
        }
    }

    /// The trusted CAs whose private keys are not available.
    pub fn without_key(&self) -> impl Iterator<Item = &Block> {
        let has_key = |ca: &Block| self.signers.iter().any(|it| it.certificate.der == ca.der);
        self.trusted.iter().filter(move |ca| !has_key(ca))
    }

    /// Signs a certificate for a new key. It does not outlive the CA.
    pub fn issue(&self, subject: &Subject, lifetime: Option<Duration>) -> Result<Issued, CliError> {
        let (signer, now) = (self.newest()?, OffsetDateTime::now_utc());
        let wanted = now + lifetime.unwrap_or(LIFETIME);
        let (expiry, date) = (signer.expiry(), list::time_text(signer.expiry()));
        let rotate = "make a new CA with `esker cert create-ca --rotate`";
        if expiry <= now {
            return Err(failure(format!("the CA expired at {date}: {rotate}")));
        }
        if lifetime.is_some() && wanted > expiry {
            return Err(failure(format!(
                "the certificate would outlive its CA, which expires at {date}: choose a shorter \
                 --lifetime, or {rotate}"
            )));
        }
        let mut params = parameters(&subject.name);
        let holder = revocation::unrevoked_holder(self, &subject.name)?;
        if let Some(unit) = holder.organizational_unit() {
            params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        }
        params.not_after = wanted.min(expiry);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.grant.role() == Role::Node {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let hosts = CertificateParams::new(subject.hosts.clone()).map_err(cannot_sign)?;
        params.subject_alt_names = hosts.subject_alt_names;
        let grant = subject.grant.to_uri().try_into().map_err(cannot_sign)?;
        params.subject_alt_names.push(SanType::URI(grant));
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(cannot_sign)?;
        let certificate = params.signed_by(&key, &signer.issuer).map_err(cannot_sign)?;
        let certificate = Block { text: certificate.pem(), der: certificate.der().to_vec() };
        Ok(Issued { certificate, key: key.serialize_pem() })
    }

    /// Copies to another folder what `subject` needs to verify others.
    pub fn share_trust(
        &self,
        target: &Folder,
        subject: &Subject,
        overwrite: bool,
    ) -> Result<(), CliError> {
        let bundle = target.certificate(folder::CA);
        let is_own = |ca: &Block| self.trusted.iter().any(|own| own.der == ca.der);
        if bundle.exists() && !overwrite && !pem::certificates(&bundle)?.iter().all(is_own) {
            return Err(failure(format!(
                "{} has another CA: replace it with --overwrite, or choose another folder",
                bundle.display()
            )));
        }
        folder::write(&bundle, pem::join(&self.trusted).as_bytes(), folder::PUBLIC)?;
        let roles = (subject.grant.role() == Role::Node).then_some(folder::ROLES);
        for name in roles.into_iter().chain([folder::REVOCATIONS]) {
            let source = self.folder.file(name);
            if source.exists() {
                folder::write(&target.file(name), &pem::read(&source)?, folder::PUBLIC)?;
            }
        }
        Ok(())
    }

    /// Removes every CA but the one that signs, with its key and its revocation list.
    pub fn drop_old(&self, force: bool) -> Result<(), CliError> {
        let signer = self.newest()?;
        let mut dependent = Vec::new();
        for stem in self.folder.stems(".crt")?.into_iter().filter(|stem| stem != folder::CA) {
            let is_usable = list::of(&self.folder, &stem).is_ok_and(|views| views[0].is_usable());
            let path = self.folder.certificate(&stem);
            if is_usable && !pem::is_signed_by(&pem::certificates(&path)?[0], &signer.certificate) {
                dependent.push(format!("{stem}.crt"));
            }
        }
        if !dependent.is_empty() && !force {
            return Err(failure(format!(
                "an old CA has signed {}: issue each again with --overwrite, or add --force",
                dependent.join(", ")
            )));
        }
        let bundle = self.folder.certificate(folder::CA);
        folder::write(&bundle, signer.certificate.text.as_bytes(), folder::PUBLIC)?;
        revocation::keep_only(&self.folder, &signer.certificate)?;
        let key = signer.issuer.key().serialize_pem();
        folder::write(&self.key_path, key.as_bytes(), folder::PRIVATE)
    }
}

fn parameters(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Esker");
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = OffsetDateTime::now_utc() - BACKDATING;
    // The serial number is positive, and always has 32 hexadecimal digits.
    let serial = (rand::random::<u128>() >> 2) | (1 << 126);
    params.serial_number = Some(serial.to_be_bytes().to_vec().into());
    params
}

pub(super) fn cannot_sign(error: rcgen::Error) -> CliError {
    failure(format!("cannot sign with this CA: {error}"))
}
