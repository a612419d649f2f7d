//! `esker cert revoke`, and the file `ca.crl`: one standard revocation list for each CA, in PEM.
//!
//! A list is signed anew with every entry that it had. It is valid as long as its CA, so nobody has
//! to refresh it.

use std::path::Path;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams};
use serde::Serialize;
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_crl;

use super::authority::{Authority, BACKDATING, Signer, cannot_sign};
use super::failure;
use super::folder::{self, Folder};
use super::pem::{self, Block};
use crate::cli::error::CliError;
use crate::cli::output::{note, print, print_json};

const LABEL: &str = "X509 CRL";

/// Hexadecimal digits of the longest serial number.
const MAX_SERIAL_DIGITS: usize = 40;

#[derive(Serialize)]
struct RevocationView {
    serial: String,
    file: String,
    /// `false` if it was revoked before.
    changed: bool,
}

/// A serial number in lower case, as typed or as OpenSSL prints it.
pub(super) fn serial(typed: &str) -> Result<String, String> {
    let digits = typed.trim().to_lowercase().replace(':', "");
    let digits = digits.trim_start_matches("0x").trim_start_matches('0');
    if !(1..=MAX_SERIAL_DIGITS).contains(&digits.len())
        || !digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    {
        return Err(format!("write up to {MAX_SERIAL_DIGITS} hexadecimal digits"));
    }
    Ok(digits.to_owned())
}

/// Revokes a certificate by its name or file, or else a serial number under every CA.
pub(super) fn execute(
    authority: &Authority,
    certificate: Option<&Path>,
    serial: Option<String>,
    json: bool,
) -> Result<(), CliError> {
    let (serial, signers) = match certificate {
        Some(named) => find(authority, named).map(|(serial, signer)| (serial, vec![signer]))?,
        None => {
            let digits = serial.unwrap_or_default();
            let serial = BigUint::parse_bytes(digits.as_bytes(), 16).expect("clap has checked it");
            for name in authority.without_key() {
                note(&format!(
                    "If `{}` has signed it, it stays valid: that CA's key is not here.",
                    name.escape_debug()
                ));
            }
            (serial, authority.signers.iter().collect())
        }
    };
    let path = authority.folder.file(folder::REVOCATIONS);
    let mut lists = read(&path)?;
    let mut signed = String::new();
    for signer in signers {
        if !has(&lists, signer.certificate.certificate().subject().as_raw(), &serial) {
            let (own, others) = lists.into_iter().partition(|it| is_of(it, &signer.certificate));
            let own: Vec<Block> = own;
            lists = others;
            signed += &sign(signer, &own, &serial)?;
        }
    }
    let (changed, file) = (!signed.is_empty(), path.display().to_string());
    if changed {
        folder::write(&path, (signed + &pem::join(&lists)).as_bytes(), folder::PUBLIC)?;
    }
    let serial = serial.to_str_radix(16);
    note(&format!("Copy {file} to the folder of every node. None needs a restart."));
    if json {
        return print_json(&RevocationView { serial, file, changed });
    }
    print(&format!("{} {serial}", if changed { "revoked" } else { "already revoked:" }))
}

/// The serial number and the CA of a client, of the node, or of a file.
fn find<'a>(authority: &'a Authority, named: &Path) -> Result<(BigUint, &'a Signer), CliError> {
    let folder = &authority.folder;
    let by_name = named.to_str().map(|name| folder.certificate(&folder::stem_of(name)));
    let mut candidates = by_name.into_iter().chain([named.to_owned(), folder.path().join(named)]);
    let path = candidates.find(|path| path.is_file()).ok_or_else(|| {
        failure(format!(
            "`{}` is neither a file nor a client in {}: see `esker cert list`, or use --serial",
            named.display(),
            folder.path().display()
        ))
    })?;
    let block = pem::certificates(&path)?.swap_remove(0);
    let (certificate, path) = (block.certificate(), path.display());
    if certificate.is_ca() {
        return Err(failure(format!(
            "{path} is a CA: replace it with `esker cert create-ca --rotate` and `drop-old-ca`"
        )));
    }
    let signer = authority.signers.iter().find(|it| pem::is_signed_by(&block, &it.certificate));
    let signer = signer.ok_or_else(|| {
        failure(format!(
            "another CA has signed {path}: put that CA's list into the folder as *.crl"
        ))
    })?;
    Ok((certificate.serial.clone(), signer))
}

/// A list with the entries of `old`, and one more.
fn sign(signer: &Signer, old: &[Block], serial: &BigUint) -> Result<String, CliError> {
    let now = OffsetDateTime::now_utc();
    let entry = |serial: &BigUint, revocation_time| RevokedCertParams {
        serial_number: serial.to_bytes_be().into(),
        revocation_time,
        reason_code: None,
        invalidity_date: None,
    };
    let (mut revoked_certs, mut number) = (Vec::new(), BigUint::from(0_u8));
    for (_, list) in old.iter().filter_map(|block| parse_x509_crl(&block.der).ok()) {
        number = number.max(list.crl_number().cloned().unwrap_or_default());
        let entries = list.iter_revoked_certificates();
        revoked_certs
            .extend(entries.map(|it| entry(it.serial(), it.revocation_date.to_datetime())));
    }
    revoked_certs.push(entry(serial, now));
    let ca = signer.certificate.certificate();
    let key_id = ca.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(KeyIdMethod::PreSpecified(id.0.to_vec())),
        _ => None,
    });
    let params = CertificateRevocationListParams {
        this_update: now - BACKDATING,
        next_update: signer.expiry().max(now),
        crl_number: (number + 1_u8).to_bytes_be().into(),
        issuing_distribution_point: None,
        revoked_certs,
        key_identifier_method: key_id.unwrap_or(KeyIdMethod::Sha256),
    };
    params.signed_by(&signer.issuer).and_then(|list| list.pem()).map_err(cannot_sign)
}

/// The lists in a file that need not exist. A malformed one is an error, because its entries would
/// be lost.
fn read(path: &Path) -> Result<Vec<Block>, CliError> {
    let lists = if path.exists() { pem::blocks(path, LABEL)? } else { Vec::new() };
    if lists.iter().any(|list| parse_x509_crl(&list.der).is_err()) {
        return Err(failure(format!("{} has a malformed revocation list", path.display())));
    }
    Ok(lists)
}

fn is_of(list: &Block, ca: &Block) -> bool {
    let ca = ca.certificate();
    parse_x509_crl(&list.der).is_ok_and(|(_, list)| list.issuer().as_raw() == ca.subject().as_raw())
}

fn has(lists: &[Block], issuer: &[u8], serial: &BigUint) -> bool {
    lists.iter().filter_map(|block| parse_x509_crl(&block.der).ok()).any(|(_, list)| {
        list.issuer().as_raw() == issuer
            && list.iter_revoked_certificates().any(|entry| entry.serial() == serial)
    })
}

/// Whether a list in the folder, in PEM or DER, has the certificate.
pub(super) fn is_revoked(folder: &Folder, certificate: &Block) -> Result<bool, CliError> {
    let mut lists = Vec::new();
    for stem in folder.stems(".crl")? {
        let path = folder.file(&format!("{stem}.crl"));
        let der = pem::read(&path)?;
        if parse_x509_crl(&der).is_ok() {
            lists.push(Block { text: String::new(), der });
        } else {
            lists.extend(read(&path)?);
        }
    }
    let certificate = certificate.certificate();
    Ok(has(&lists, certificate.issuer().as_raw(), &certificate.serial))
}

/// Removes the lists of all other CAs from `ca.crl`.
pub(super) fn keep_only(folder: &Folder, ca: &Block) -> Result<(), CliError> {
    let path = folder.file(folder::REVOCATIONS);
    let lists = read(&path)?;
    let kept = pem::join(lists.iter().filter(|list| is_of(list, ca)));
    if !kept.is_empty() {
        return folder::write(&path, kept.as_bytes(), folder::PUBLIC);
    }
    if lists.is_empty() {
        return Ok(());
    }
    let removed = std::fs::remove_file(&path);
    removed.map_err(|error| failure(format!("cannot remove {}: {error}", path.display())))
}
