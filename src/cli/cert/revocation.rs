//! `esker cert revoke`, and the file `ca.crl`: one standard revocation list for each CA, in PEM.
//!
//! A list is signed anew with every entry that it had. It is valid as long as its CA, so nobody has
//! to refresh it. A revoked name has an entry of its own, which [`Holder`] explains.

use std::path::Path;

use esker_rpc::tls::Holder;
use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams};
use serde::Serialize;
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::num_bigint::BigUint;
use x509_parser::parse_x509_crl;

use super::authority::{Authority, BACKDATING, CA_NAME, Signer, cannot_sign};
use super::folder::{self, Folder};
use super::pem::{self, Block};
use super::{failure, record};
use crate::cli::error::CliError;
use crate::cli::output::{note, print, print_json};

const LABEL: &str = "X509 CRL";

/// Hexadecimal digits of the longest serial number.
const MAX_SERIAL_DIGITS: usize = 40;

#[derive(Serialize)]
struct RevocationView {
    /// Present if all certificates of a name are revoked.
    name: Option<String>,
    /// The newest of `serials`.
    serial: Option<String>,
    /// The serial numbers that this folder knows, oldest first.
    serials: Vec<String>,
    file: String,
    /// `false` if everything was already revoked.
    changed: bool,
}

/// What a command revokes.
struct Target<'a> {
    serials: Vec<BigUint>,
    /// The name being revoked, and its newest generation for which certificates were issued.
    holder: Option<Holder>,
    signers: Vec<&'a Signer>,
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

/// Revokes all certificates of a name, or that of a file, or else a serial number under every CA.
pub(super) fn execute(
    authority: &Authority,
    named: Option<&Path>,
    serial: Option<String>,
    force: bool,
    json: bool,
) -> Result<(), CliError> {
    let Target { serials, holder, signers } = match named {
        Some(named) => find(authority, named, force)?,
        None => {
            let digits = serial.unwrap_or_default();
            let serial = BigUint::parse_bytes(digits.as_bytes(), 16).expect("clap has checked it");
            Target { serials: vec![serial], holder: None, signers: all_signers(authority) }
        }
    };
    let mut entries = serials.clone();
    if let Some(Holder { name, generation }) = &holder {
        let holders = (0..=*generation).map(|generation| Holder { name: name.clone(), generation });
        entries.extend(holders.map(|holder| entry_of(&holder)));
    }
    let path = authority.folder.file(folder::REVOCATIONS);
    let mut lists = read_verified(authority)?;
    let mut signed = String::new();
    for signer in signers {
        let ca = signer.certificate.certificate();
        let is_new = |serial: &&BigUint| !has(&lists, ca.subject().as_raw(), serial);
        let new: Vec<_> = entries.iter().filter(is_new).collect();
        if !new.is_empty() {
            let (own, others) = lists.into_iter().partition(|it| is_of(it, &signer.certificate));
            let own: Vec<Block> = own;
            lists = others;
            signed += &sign(signer, &own, &new)?;
        }
    }
    let (changed, file) = (!signed.is_empty(), path.display().to_string());
    if changed {
        folder::write(&path, (signed + &pem::join(&lists)).as_bytes(), folder::PUBLIC)?;
    }
    note(&format!("Copy {file} to the folder of every node. None needs a restart."));
    let name = holder.map(|holder| holder.name);
    let serials: Vec<_> = serials.iter().map(|serial| serial.to_str_radix(16)).collect();
    if json {
        let serial = serials.last().cloned();
        return print_json(&RevocationView { name, serial, serials, file, changed });
    }
    let verb = if changed { "revoked" } else { "already revoked:" };
    let all = name.map(|name| format!("every certificate of {}", name.escape_debug()));
    let known = serials.iter().map(|serial| format!("{verb} {serial}"));
    print(
        &all.map(|all| format!("{verb} {all}"))
            .into_iter()
            .chain(known)
            .collect::<Vec<_>>()
            .join("\n"),
    )
}

/// Every CA whose private key is available. Prints a note about each of the others.
fn all_signers(authority: &Authority) -> Vec<&Signer> {
    for ca in authority.without_key() {
        note(&format!(
            "If `{}` has signed it, it stays valid: that CA's key is not here.",
            ca.certificate().subject().to_string().escape_debug()
        ));
    }
    authority.signers.iter().collect()
}

/// Resolves the command's argument: as a name, as the name in `client.WORD.crt` or `node.crt`, or
/// else as a file.
fn find<'a>(authority: &'a Authority, named: &Path, force: bool) -> Result<Target<'a>, CliError> {
    let folder = &authority.folder;
    let word = named.to_string_lossy();
    let own_file = folder.certificate(&folder::stem_of(&word));
    let in_file = pem::certificates(&own_file).ok().map(|chain| record::holder(&chain[0]).name);
    if in_file.as_deref() == Some("") {
        return of_file(authority, &own_file);
    }
    let name = in_file.unwrap_or_else(|| word.to_string());
    let known = record::of_name(folder, &name)?;
    if known.is_empty() {
        let mut files = [named.to_owned(), folder.path().join(named)].into_iter();
        if let Some(path) = files.find(|path| path.is_file()) {
            return of_file(authority, &path);
        }
        // An unknown name is refused, so that a typo does not look like a successful revocation.
        if !force {
            return Err(failure(format!(
                "`{word}` is neither a file nor a name that {} knows: see `esker cert list`, or add \
                 --force if its certificates were issued elsewhere, or by 0.2.0 with --out",
                folder.path().display()
            )));
        }
    }
    let is_of_signer = |it: &Block| signer_of(authority, it).is_some();
    // A CA that Esker created is in the bundle unless it was dropped. A foreign CA may be a trusted
    // intermediate.
    let may_be_trusted = |it: &Block| {
        !it.certificate().issuer().to_string().contains(CA_NAME)
            || authority.without_key().any(|ca| pem::is_signed_by(it, ca))
    };
    let would_stay_valid = |it: &Block| {
        !is_of_signer(it) && may_be_trusted(it) && it.certificate().validity().is_valid()
    };
    if !force && known.iter().any(would_stay_valid) {
        return Err(failure(format!(
            "another CA has signed a certificate of `{word}`: put that CA's list into the folder as \
             *.crl, and add --force to revoke the others"
        )));
    }
    let last = known.iter().map(|it| record::holder(it).generation).max().unwrap_or(0);
    let unrecorded = if force { unrevoked_holder(authority, &name)?.generation } else { 0 };
    let serials = known.iter().filter(|it| is_of_signer(it));
    Ok(Target {
        // The serial numbers are listed too, because 0.2.0 nodes and other programs do not
        // understand a revoked name.
        serials: serials.map(|it| it.certificate().serial.clone()).collect(),
        holder: Some(Holder { name, generation: last.max(unrecorded) }),
        signers: all_signers(authority),
    })
}

fn of_file<'a>(authority: &'a Authority, path: &Path) -> Result<Target<'a>, CliError> {
    let block = pem::certificates(path)?.swap_remove(0);
    let (certificate, path) = (block.certificate(), path.display());
    if certificate.is_ca() {
        return Err(failure(format!(
            "{path} is a CA: replace it with `esker cert create-ca --rotate` and `drop-old-ca`"
        )));
    }
    let signer = signer_of(authority, &block).ok_or_else(|| {
        failure(format!(
            "another CA has signed {path}: put that CA's list into the folder as *.crl"
        ))
    })?;
    Ok(Target { serials: vec![certificate.serial.clone()], holder: None, signers: vec![signer] })
}

fn signer_of<'a>(authority: &'a Authority, certificate: &Block) -> Option<&'a Signer> {
    authority.signers.iter().find(|signer| pem::is_signed_by(certificate, &signer.certificate))
}

/// The entry that revokes all certificates of a holder.
fn entry_of(holder: &Holder) -> BigUint {
    BigUint::from_bytes_be(&holder.revocation_serial())
}

/// The first generation of a name that no CA of the folder has revoked.
pub(super) fn unrevoked_holder(authority: &Authority, name: &str) -> Result<Holder, CliError> {
    let lists = read_all(&authority.folder)?;
    let is_revoked = |holder: &Holder| {
        let mut cas = authority.signers.iter().map(|signer| signer.certificate.certificate());
        cas.any(|ca| has(&lists, ca.subject().as_raw(), &entry_of(holder)))
    };
    let mut holders = (0..=u16::MAX).map(|generation| Holder { name: name.to_owned(), generation });
    let found = holders.find(|holder| !is_revoked(holder));
    found.ok_or_else(|| failure(format!("`{name}` was revoked too often: choose another name")))
}

/// Signs a list with the entries of `old`, plus `serials`.
fn sign(signer: &Signer, old: &[Block], serials: &[&BigUint]) -> Result<String, CliError> {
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
    revoked_certs.extend(serials.iter().map(|serial| entry(serial, now)));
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

/// The lists in `ca.crl`. One with a wrong signature is an error, because a new signature would make
/// its corrupt entries valid.
fn read_verified(authority: &Authority) -> Result<Vec<Block>, CliError> {
    let path = authority.folder.file(folder::REVOCATIONS);
    let lists = read(&path)?;
    for block in &lists {
        let Ok((_, list)) = parse_x509_crl(&block.der) else { continue };
        let cas = authority.signers.iter().map(|signer| &signer.certificate);
        let mut cas = cas.filter(|ca| is_of(block, ca)).peekable();
        if cas.peek().is_some()
            && cas.all(|ca| list.verify_signature(ca.certificate().public_key()).is_err())
        {
            return Err(failure(format!(
                "{} has a list with a wrong signature: put back a node's copy of it",
                path.display()
            )));
        }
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

/// The lists of every `*.crl` in the folder, in PEM or DER.
fn read_all(folder: &Folder) -> Result<Vec<Block>, CliError> {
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
    Ok(lists)
}

/// Whether a list in the folder has the certificate, or its holder's name.
pub(super) fn is_revoked(folder: &Folder, certificate: &Block) -> Result<bool, CliError> {
    let lists = read_all(folder)?;
    let (of_name, certificate) =
        (entry_of(&record::holder(certificate)), certificate.certificate());
    let issuer = certificate.issuer().as_raw();
    Ok(has(&lists, issuer, &certificate.serial) || has(&lists, issuer, &of_name))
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
