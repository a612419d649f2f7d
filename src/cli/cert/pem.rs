//! PEM files as lists of blocks, each with its text and its bytes, so that a file can be written
//! again with only some of its blocks.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use ::pem::{EncodeConfig, LineEnding, Pem};
use x509_parser::certificate::X509Certificate;

use super::failure;
use crate::cli::error::CliError;

const MAX_FILE_BYTES: u64 = 16 << 20;

#[derive(Clone)]
pub(super) struct Block {
    pub text: String,
    pub der: Vec<u8>,
}

impl Block {
    /// The block as a certificate, for one that [`certificates`] has returned.
    pub fn certificate(&self) -> X509Certificate<'_> {
        x509_parser::parse_x509_certificate(&self.der).expect("it was parsed when it was read").1
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    let failed = |reason: String| failure(format!("cannot read {}: {reason}", path.display()));
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|it| it.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| failed(error.to_string()))? as u64 > MAX_FILE_BYTES {
        return Err(failed("it is larger than 16 MiB".to_owned()));
    }
    Ok(bytes)
}

/// The blocks whose label ends with `label`. There is at least one.
pub(super) fn blocks(path: &Path, label: &str) -> Result<Vec<Block>, CliError> {
    let bytes = read(path)?;
    let failed = |why: &str| failure(format!("{} {why}", path.display()));
    let all = ::pem::parse_many(&bytes).map_err(|_| failed("is malformed: copy it again"))?;
    // The parser ignores a last block without an end, which a rewrite of the file would then drop.
    if String::from_utf8_lossy(&bytes).matches("-----BEGIN ").count() > all.len() {
        return Err(failed("is cut short: copy it again"));
    }
    let style = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let block = |it: Pem| Block { text: ::pem::encode_config(&it, style), der: it.into_contents() };
    let found: Vec<Block> =
        all.into_iter().filter(|it| it.tag().ends_with(label)).map(block).collect();
    if found.is_empty() {
        return Err(failed(&format!("has no {label} in PEM format, saved as UTF-8")));
    }
    Ok(found)
}

/// The certificates in a file. There is at least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<Block>, CliError> {
    let found = blocks(path, "CERTIFICATE")?;
    if found.iter().any(|block| x509_parser::parse_x509_certificate(&block.der).is_err()) {
        return Err(failure(format!("{} has a malformed certificate", path.display())));
    }
    Ok(found)
}

pub(super) fn join<'a>(blocks: impl IntoIterator<Item = &'a Block>) -> String {
    blocks.into_iter().map(|block| block.text.as_str()).collect()
}

/// Whether `issuer` has signed `certificate`.
pub(super) fn is_signed_by(certificate: &Block, issuer: &Block) -> bool {
    let (certificate, issuer) = (certificate.certificate(), issuer.certificate());
    certificate.issuer().as_raw() == issuer.subject().as_raw()
        && certificate.verify_signature(Some(issuer.public_key())).is_ok()
}

/// Whether `key` is the private key of `certificate`.
pub(super) fn is_key_of(key: &rcgen::KeyPair, certificate: &Block) -> bool {
    *certificate.certificate().public_key().subject_public_key.data == *key.public_key_raw()
}
