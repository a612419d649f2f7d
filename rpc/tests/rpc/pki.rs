//! CAs for tests, which also issue what `esker cert` refuses to. The system tests use this file, too.

#![allow(dead_code)]

use std::path::Path;
use std::time::{Duration, SystemTime};

use esker_rpc::tls::{Credentials, Tls};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, SanType, SigningKey, date_time_ymd,
};

pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
    serial: u64,
}

/// A certificate and its key, in PEM.
#[derive(Clone)]
pub struct Issued {
    pub certificate: String,
    pub key: String,
    pub der: Vec<u8>,
    pub serial: u64,
}

impl Issued {
    /// Writes `STEM.crt` and `STEM.key`.
    pub fn write(&self, folder: &Path, stem: &str) {
        write(folder, &format!("{stem}.crt"), &self.certificate);
        write(folder, &format!("{stem}.key"), &self.key);
    }

    /// Its holder, who trusts `ca`.
    pub fn tls(&self, ca: &Ca) -> Tls {
        Tls::load(self.credentials(ca)).expect("the pair matches")
    }

    pub fn credentials(&self, ca: &Ca) -> Credentials {
        Credentials::pem(ca.pem.clone(), self.certificate.clone(), self.key.clone())
    }
}

pub fn write(folder: &Path, name: &str, contents: impl AsRef<[u8]>) {
    std::fs::write(folder.join(name), contents).expect("the folder is writable");
}

/// Makes a certificate expire at this time.
pub fn expiring(at: SystemTime) -> impl FnOnce(&mut CertificateParams) {
    let since_1970 = at.duration_since(SystemTime::UNIX_EPOCH).expect("it is after 1970");
    move |params| {
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(since_1970.as_secs());
    }
}

/// Makes a certificate one that expired in 2020.
pub fn expired(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2020, 1, 1);
}

fn params(name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).expect("the hosts are ASCII");
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params
}

impl Ca {
    pub fn new(name: &str) -> Ca {
        Ca::below(None, name, |_| {})
    }

    /// A root whose certificate has something wrong.
    pub fn adjusted(name: &str, adjust: impl FnOnce(&mut CertificateParams)) -> Ca {
        Ca::below(None, name, adjust)
    }

    /// An intermediate CA.
    pub fn intermediate(&self, name: &str) -> Ca {
        Ca::below(Some(self), name, |_| {})
    }

    fn below(parent: Option<&Ca>, name: &str, adjust: impl FnOnce(&mut CertificateParams)) -> Ca {
        let (mut params, key) = (params(name, &[]), KeyPair::generate().expect("a key"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let serial = rand::random::<u64>() | (1 << 63);
        params.serial_number = Some(serial.into());
        adjust(&mut params);
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        let pem = certificate.expect("it is signed").pem();
        Ca { pem, issuer: Issuer::new(params, key), serial }
    }

    /// For a node on loopback.
    pub fn node(&self) -> Issued {
        self.issue("node", "node", &["127.0.0.1"], |_| {})
    }

    pub fn admin(&self, name: &str) -> Issued {
        self.issue(name, "admin", &[], |_| {})
    }

    /// With an empty `role`, the certificate states none.
    pub fn issue(
        &self,
        name: &str,
        role: &str,
        hosts: &[&str],
        adjust: impl FnOnce(&mut CertificateParams),
    ) -> Issued {
        let (mut params, key) = (params(name, hosts), KeyPair::generate().expect("a key"));
        // Its top bit is set, so that DER puts a zero before it.
        let serial = rand::random::<u64>() | (1 << 63);
        params.serial_number = Some(serial.into());
        if !role.is_empty() {
            let uri = format!("esker:{role}").try_into().expect("it is ASCII");
            params.subject_alt_names.push(SanType::URI(uri));
        }
        adjust(&mut params);
        let signed = params.signed_by(&key, &self.issuer).expect("it is signed");
        let der = signed.der().to_vec();
        Issued { certificate: signed.pem(), key: key.serialize_pem(), der, serial }
    }

    /// An X.509 version 1 certificate: one without the version and the extensions, signed anew.
    pub fn version_1(&self, name: &str) -> Issued {
        let issued = self.admin(name);
        let parts = elements(&issued.der);
        let fields = elements(parts[0]);
        let signed = element(0x30, &fields[1..fields.len() - 1].concat());
        let signature = self.issuer.key().sign(&signed).expect("it is signed");
        let signature = element(0x03, &[&[0], &signature[..]].concat());
        let der = element(0x30, &[&signed[..], parts[1], &signature[..]].concat());
        let certificate =
            format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", base64(&der));
        Issued { certificate, der, ..issued }
    }

    /// A revocation list.
    pub fn revoking(&self, revoked: &[&Issued]) -> rcgen::CertificateRevocationList {
        self.revoking_serials(revoked.iter().map(|issued| issued.serial))
    }

    /// One that revokes an intermediate CA.
    pub fn revoking_ca(&self, revoked: &Ca) -> rcgen::CertificateRevocationList {
        self.revoking_serials([revoked.serial].into_iter())
    }

    fn revoking_serials(
        &self,
        serials: impl Iterator<Item = u64>,
    ) -> rcgen::CertificateRevocationList {
        let entry = |serial: u64| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2020, 2, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).expect("it is signed")
    }
}

/// The lengths of the header and of the content of a DER element.
fn lengths(der: &[u8]) -> (usize, usize) {
    match der[1] {
        0x81 => (3, der[2].into()),
        0x82 => (4, u16::from_be_bytes([der[2], der[3]]).into()),
        short => (2, short.into()),
    }
}

/// The elements of a DER sequence.
fn elements(sequence: &[u8]) -> Vec<&[u8]> {
    let (mut content, mut all) = (&sequence[lengths(sequence).0..], Vec::new());
    while !content.is_empty() {
        let (header, length) = lengths(content);
        let (first, others) = content.split_at(header + length);
        all.push(first);
        content = others;
    }
    all
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let header = match (content.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header[..], content].concat()
}

fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let group = |bytes: &[u8]| {
        let byte = |at: usize| bytes.get(at).copied().unwrap_or(0);
        let bits = u32::from_be_bytes([0, byte(0), byte(1), byte(2)]) as usize;
        let digit = |at: usize| char::from(DIGITS[(bits >> (18 - 6 * at)) & 63]);
        [0, 1, 2, 3].map(|at| if at <= bytes.len() { digit(at) } else { '=' })
    };
    bytes.chunks(3).flat_map(group).collect()
}
