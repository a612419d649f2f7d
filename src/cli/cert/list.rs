//! `esker cert list`: the certificates of a folder as a node with that folder would judge them.

use std::path::Path;

use esker_rpc::auth::{CertificateNames, Identity, RoleTable, Tenant};
use rcgen::KeyPair;
use serde::Serialize;
use time::OffsetDateTime;

use super::folder::{self, Folder};
use super::pem::{self, Block};
use super::{failure, revocation};
use crate::cli::error::CliError;
use crate::cli::key::Text;
use crate::cli::output::{self, Align, note, print_json, table};

/// A certificate that has fewer days left is marked.
const EXPIRY_WARNING_DAYS: i64 = 30;

const VALID: &str = "valid";
const EXPIRING: &str = "expires soon";

#[derive(Debug, Default, Serialize)]
pub(super) struct CertificateView {
    file: String,
    name: String,
    /// `ca` for a CA, and `None` for a certificate that a node refuses because it has no role.
    pub role: Option<&'static str>,
    hosts: Vec<String>,
    keyspace: Option<String>,
    prefix: Option<Text>,
    safe_point: bool,
    pub serial: String,
    issuer: String,
    pub expires: String,
    expires_unix_seconds: i64,
    state: &'static str,
    /// Why a file is unreadable, or a certificate has no role.
    problem: Option<String>,
}

impl CertificateView {
    pub fn is_usable(&self) -> bool {
        [VALID, EXPIRING].contains(&self.state)
    }

    fn scope(&self) -> String {
        let mut scope = self.hosts.clone();
        scope.extend(self.keyspace.iter().map(|name| format!("keyspace {name}")));
        scope.extend(self.prefix.iter().map(|prefix| format!("prefix {}", prefix.cell())));
        scope.extend(self.safe_point.then(|| "safe point".to_owned()));
        scope.join(", ")
    }

    fn row(&self) -> Vec<String> {
        let (role, scope) = (self.role.unwrap_or_default(), self.scope());
        let cells =
            [&*self.file, &self.name, role, &scope, &self.expires, self.state, &self.serial];
        cells.map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned()).to_vec()
    }
}

/// Every certificate of the folder, the CAs first. A file that cannot be read has a row, too.
pub(super) fn all(folder: &Folder) -> Result<Vec<CertificateView>, CliError> {
    let mut stems = folder.stems(".crt")?;
    stems.sort_by_key(|stem| (stem != folder::CA, stem != folder::NODE));
    let views = stems.iter().flat_map(|stem| {
        of(folder, stem).unwrap_or_else(|error| {
            let file = folder.certificate(stem).display().to_string();
            let problem = Some(error.to_string());
            vec![CertificateView { file, state: "unreadable", problem, ..Default::default() }]
        })
    });
    Ok(views.collect())
}

/// The rows of one file: one per CA for the stem `ca`, and a single one otherwise.
pub(super) fn of(folder: &Folder, stem: &str) -> Result<Vec<CertificateView>, CliError> {
    let path = folder.certificate(stem);
    let chain = pem::certificates(&path)?;
    if stem == folder::CA {
        let view = |ca| Ok(CertificateView { role: Some("ca"), ..describe(&path, ca)? });
        return chain.iter().map(view).collect();
    }
    let mut view = describe(&path, &chain[0])?;
    match Identity::from_der(&chain[0].der, &role_table(folder)?) {
        Ok(identity) => {
            let grant = identity.grant();
            view.role = Some(grant.role().name());
            view.safe_point =
                grant.may_move_safe_point() && grant.role() == esker_rpc::auth::Role::Client;
            match grant.tenant() {
                Some(Tenant::Keyspace(name)) => view.keyspace = Some(name.clone()),
                Some(Tenant::Prefix(prefix)) => view.prefix = Some(Text(prefix.clone())),
                _ => {}
            }
        }
        Err(error) => view.problem = Some(error.to_string()),
    }
    if view.is_usable() {
        view.state = fault(folder, stem, &chain, view.role.is_some())?.unwrap_or(view.state);
    }
    Ok(vec![view])
}

/// Why a certificate is unusable, apart from its dates.
fn fault(
    folder: &Folder,
    stem: &str,
    chain: &[Block],
    has_role: bool,
) -> Result<Option<&'static str>, CliError> {
    let trusted = pem::certificates(&folder.certificate(folder::CA)).unwrap_or_default();
    let signed = chain.windows(2).take_while(|pair| pem::is_signed_by(&pair[0], &pair[1])).count();
    let is_trusted = |it: &Block| trusted.iter().any(|ca| pem::is_signed_by(it, ca));
    let key_path = folder.private_key(stem);
    // Keys in other forms than PKCS#8, and those that only their holder may read, are not compared.
    let key = pem::blocks(&key_path, "PRIVATE KEY").ok();
    let key = key.and_then(|blocks| KeyPair::from_pem(&blocks[0].text).ok());
    let faults = [
        (revocation::is_revoked(folder, &chain[0])?, "revoked"),
        (!chain[..=signed].iter().any(is_trusted), "unknown CA"),
        (chain[0].certificate().version().0 < 2, "version 1"),
        (!has_role, "no role"),
        (!key_path.exists(), "no key"),
        (key.is_some_and(|key| !pem::is_key_of(&key, &chain[0])), "wrong key"),
    ];
    Ok(faults.into_iter().find_map(|(applies, fault)| applies.then_some(fault)))
}

fn role_table(folder: &Folder) -> Result<RoleTable, CliError> {
    let path = folder.file(folder::ROLES);
    if !path.exists() {
        return Ok(RoleTable::default());
    }
    let table = RoleTable::parse(&pem::read(&path)?);
    table.map_err(|error| failure(format!("{}: {error}", path.display())))
}

fn describe(path: &Path, block: &Block) -> Result<CertificateView, CliError> {
    let names = CertificateNames::from_der(&block.der);
    let names = names.map_err(|error| failure(format!("{}: {error}", path.display())))?;
    let (certificate, now) = (block.certificate(), OffsetDateTime::now_utc());
    let expiry = certificate.validity().not_after.to_datetime();
    let state = if expiry < now {
        "expired"
    } else if certificate.validity().not_before.to_datetime() > now {
        "not yet valid"
    } else if (expiry - now).whole_days() < EXPIRY_WARNING_DAYS {
        EXPIRING
    } else {
        VALID
    };
    Ok(CertificateView {
        file: path.display().to_string(),
        name: names.common_name,
        hosts: names.hosts,
        serial: names.serial,
        issuer: certificate.issuer().to_string(),
        expires: time_text(expiry),
        expires_unix_seconds: expiry.unix_timestamp(),
        state,
        ..CertificateView::default()
    })
}

/// A time in UTC, as RFC 3339 writes it.
pub(super) fn time_text(time: OffsetDateTime) -> String {
    let (hour, minute, second) = time.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
}

pub(super) fn print(views: &[CertificateView], json: bool) -> Result<(), CliError> {
    if json {
        return print_json(&views);
    }
    let headers = ["FILE", "NAME", "ROLE", "FOR", "EXPIRES", "STATE", "SERIAL"];
    let rows = views.iter().map(CertificateView::row);
    output::print(&table(&headers.map(|name| (name, Align::Left)), rows))?;
    let problems = views.iter().filter_map(|view| view.problem.as_ref());
    let problems: std::collections::BTreeSet<_> = problems.collect();
    problems.into_iter().for_each(|problem| note(&format!("warning: {problem}")));
    Ok(())
}
