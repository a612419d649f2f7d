//! `esker cert`: a certificate authority in a folder. It needs no cluster.
//!
//! Names, hosts and roles flow in. PEM files flow out, which nodes and clients read with
//! `--certs-dir`. Nothing is replaced without `--overwrite` or `--rotate`, and every file is
//! written whole or not at all.

mod authority;
pub(super) mod folder;
mod list;
mod pem;
mod record;
mod renewal;
mod revocation;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use esker_common::setting::parse_duration;
use esker_node::node::Address;
use esker_rpc::auth::{Grant, Role, Tenant};

use self::authority::{Authority, Subject};
use self::folder::Folder;
use super::cluster::CERTS_VARIABLE;
use super::error::CliError;
use super::key::Text;
use super::output::note;

/// The heading of the options that every subcommand takes.
const HEADING: &str = "Certificates";

/// The longest common name that X.509 allows.
const MAX_NAME_BYTES: usize = 64;

/// Makes, lists and revokes the certificates of a cluster with TLS
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker cert create-ca --certs-dir certs\n  \
                        esker cert create-node localhost 127.0.0.1 --certs-dir certs\n  \
                        esker cert create-client admin --role admin --certs-dir certs")]
pub struct CertArguments {
    /// The folder with the certificates (required)
    #[arg(long, global = true, value_name = "DIR", env = CERTS_VARIABLE, hide_env_values = true,
          help_heading = HEADING)]
    certs_dir: Option<PathBuf>,
    /// The CA's private key, which no node or client needs [default: DIR/ca.key]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    ca_key: Option<PathBuf>,
    /// Prints JSON, for programs
    #[arg(long, global = true, help_heading = HEADING)]
    json: bool,
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Makes a certificate authority: ca.crt and ca.key
    #[command(after_help = "Example:\n  esker cert create-ca --certs-dir certs")]
    CreateCa {
        /// Adds a new CA, which signs from now on; the old one is trusted until `drop-old-ca`
        #[arg(long)]
        rotate: bool,
        /// How long the CA is valid [default: 10y]
        #[arg(long, value_name = "DURATION", value_parser = lifetime)]
        lifetime: Option<Duration>,
    },
    /// Makes a node's certificate: node.crt and node.key
    ///
    /// Name the host of the node's --advertise or --listen, and every other name by which clients
    /// reach it. A node can act for every store on these hosts, so give each machine its own
    /// certificate.
    #[command(
        after_help = "Example:\n  esker cert create-node db-1.example 10.0.0.1 --certs-dir certs --out db-1"
    )]
    CreateNode {
        /// Host names and IP addresses
        #[arg(value_name = "HOST", required = true, value_delimiter = ',', value_parser = host)]
        hosts: Vec<String>,
        #[command(flatten)]
        issue: IssueArguments,
    },
    /// Makes a client's certificate: client.NAME.crt and client.NAME.key
    #[command(
        after_help = "Examples:\n  esker cert create-client alice --role admin --certs-dir certs\n  \
                      esker cert create-client shop --role client --prefix shop/ --certs-dir certs"
    )]
    CreateClient {
        /// The name in the audit log and for --user
        #[arg(value_parser = client_name)]
        name: String,
        /// admin, client, read-only or monitor
        #[arg(long, value_parser = role)]
        role: Role,
        /// Confines the client to this keyspace
        #[arg(long, value_name = "NAME", conflicts_with = "prefix")]
        keyspace: Option<String>,
        /// Confines the client to the keys that begin with this
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        prefix: Option<Text>,
        /// Lets an unconfined client move the safe point of the whole cluster
        #[arg(long)]
        safe_point: bool,
        /// Allows rights that the last certificate of this name did not have
        #[arg(long)]
        widen: bool,
        #[command(flatten)]
        issue: IssueArguments,
    },
    /// Lists the certificates in the folder, with their roles and states
    #[command(after_help = "Example:\n  esker cert list --certs-dir certs")]
    List,
    /// Adds all certificates of a name, or a single one, to the revocation list, ca.crl
    ///
    /// A node refuses them, and closes their connections, once that file is in the node's own
    /// folder. That cannot be undone. A certificate that is issued for the name afterwards is valid.
    #[command(after_help = "Examples:\n  esker cert revoke alice --certs-dir certs\n  \
                            esker cert revoke db-1/node.crt --certs-dir certs")]
    Revoke {
        /// A name as `esker cert list` shows it, `node`, or the file of a single certificate
        #[arg(value_name = "NAME|FILE", required_unless_present = "serial")]
        certificate: Option<PathBuf>,
        /// The serial number, as the audit log shows it, of a certificate whose file you do not
        /// have
        #[arg(long, value_name = "HEX", conflicts_with = "certificate",
              value_parser = revocation::serial)]
        serial: Option<String>,
        /// Revokes even a name that the folder does not know, or a certificate that another CA has
        /// signed
        #[arg(long, conflicts_with = "serial")]
        force: bool,
    },
    /// Ends a rotation of the CA: removes every CA but the one that signs
    #[command(after_help = "Example:\n  esker cert drop-old-ca --certs-dir certs")]
    DropOldCa {
        /// Removes an old CA even if a certificate in the folder still depends on it
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Default, Args)]
struct IssueArguments {
    /// Writes to this folder, with everything else that the holder needs, and without the CA's key
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// How long the certificate is valid [default: 5y, or as long as the CA]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    lifetime: Option<Duration>,
    /// Replaces the certificate and key of this name
    #[arg(long)]
    overwrite: bool,
}

impl CertArguments {
    pub fn execute(self) -> Result<(), CliError> {
        let missing = "name the folder of the certificates with --certs-dir DIR";
        let path = self.certs_dir.ok_or_else(|| CliError::Usage(missing.to_owned()))?;
        let folder = Folder::new(&path);
        let ca_key = self.ca_key.unwrap_or_else(|| folder.file(folder::CA_KEY));
        let (subject, issue, may_widen) = match self.command {
            CertCommand::List => return list::print(&list::all(&folder)?, self.json),
            CertCommand::CreateCa { rotate, lifetime } => {
                Authority::create(&folder, &ca_key, lifetime, rotate)?;
                note(&if rotate {
                    "Copy ca.crt to every node and client. Then issue their certificates again with \
                     --overwrite, and run `esker cert drop-old-ca`."
                        .to_owned()
                } else {
                    format!("Keep {} secret. No node or client needs it.", ca_key.display())
                });
                return list::print(&list::of(&folder, folder::CA)?, self.json);
            }
            CertCommand::DropOldCa { force } => {
                Authority::open(&folder, &ca_key)?.drop_old(force)?;
                note(
                    "Certificates that were issued with --out were not checked. When the new CA has \
                     signed those too, copy ca.crt to every node and client.",
                );
                return list::print(&list::of(&folder, folder::CA)?, self.json);
            }
            CertCommand::Revoke { certificate, serial, force } => {
                let authority = Authority::open(&folder, &ca_key)?;
                return revocation::execute(
                    &authority,
                    certificate.as_deref(),
                    serial,
                    force,
                    self.json,
                );
            }
            CertCommand::CreateNode { hosts, issue } => (Subject::node(hosts), issue, false),
            CertCommand::CreateClient {
                name,
                role,
                keyspace,
                prefix,
                safe_point,
                widen,
                issue,
            } => {
                let tenant = keyspace.map(Tenant::Keyspace);
                let tenant = tenant.or(prefix.map(|prefix| Tenant::Prefix(prefix.0)));
                let grant = Grant::new(role, tenant, safe_point);
                let grant = grant.map_err(|error| CliError::Usage(error.to_string()))?;
                (Subject::client(name, grant), issue, widen)
            }
        };
        let target = issue.execute(&Authority::open(&folder, &ca_key)?, &subject, may_widen)?;
        list::print(&list::of(&target, &subject.stem)?, self.json)
    }
}

impl IssueArguments {
    /// Returns the folder that has the new certificate.
    fn execute(
        &self,
        authority: &Authority,
        subject: &Subject,
        may_widen: bool,
    ) -> Result<Folder, CliError> {
        let source = &authority.folder;
        let target = self.out.as_deref().map_or_else(|| source.clone(), Folder::new);
        let (certificate, key) =
            (target.certificate(&subject.stem), target.private_key(&subject.stem));
        if let Some(path) = [&certificate, &key].into_iter().find(|path| path.exists())
            && !self.overwrite
        {
            return Err(failure(format!(
                "{} exists: replace it with --overwrite, or write to another folder with --out",
                path.display()
            )));
        }
        let replaced = list::of(&target, &subject.stem).unwrap_or_default();
        let old = pem::certificates(&certificate).ok().map(|mut chain| chain.swap_remove(0));
        let last = record::of_name(source, &subject.name)?.pop();
        // A node already has every right, so its renewal cannot widen them.
        if !may_widen && subject.grant.role() != Role::Node {
            for previous in [&old, &last].into_iter().flatten() {
                renewal::check(&subject.name, previous, &subject.grant)?;
            }
        }
        let issued = authority.issue(subject, self.lifetime)?;
        if self.out.is_some() {
            authority.share_trust(&target, subject, self.overwrite)?;
        }
        // The record is written first, so that no certificate exists without being in it.
        record::add(source, old.into_iter().chain([issued.certificate.clone()]))?;
        folder::write(&key, issued.key.as_bytes(), folder::PRIVATE)?;
        folder::write(&certificate, issued.certificate.text.as_bytes(), folder::PUBLIC)?;
        for old in replaced.iter().filter(|old| old.is_usable()) {
            note(&format!(
                "The replaced certificate is valid until {}, unless you run `esker cert revoke \
                 --serial {}`.",
                old.expires, old.serial
            ));
        }
        Ok(target)
    }
}

/// Creates the missing certificates for a cluster on loopback and its administrator.
pub(super) fn complete_for_loopback(path: &Path) -> Result<(), CliError> {
    let folder = Folder::new(path);
    let ca_key = folder.file(folder::CA_KEY);
    if !folder.certificate(folder::CA).exists() {
        Authority::create(&folder, &ca_key, None, false)?;
    }
    let node = Subject::node(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]);
    for subject in [node, Subject::client(folder::ADMIN.to_owned(), Role::Admin.into())] {
        if !folder.certificate(&subject.stem).exists() {
            IssueArguments::default().execute(
                &Authority::open(&folder, &ca_key)?,
                &subject,
                false,
            )?;
        }
    }
    Ok(())
}

fn failure(message: String) -> CliError {
    CliError::Server(message.into())
}

fn lifetime(typed: &str) -> Result<Duration, String> {
    const LIFETIMES: std::ops::RangeInclusive<Duration> =
        Duration::from_secs(1)..=Duration::from_secs(36_525 * 86_400);
    let years = ["years", "year", "y"].iter().find_map(|unit| typed.trim().strip_suffix(unit));
    let years = years.and_then(|years| years.trim().parse::<u16>().ok());
    let parsed = years.map(|years| Duration::from_secs(u64::from(years) * 365 * 86_400));
    let parsed = parsed.or_else(|| parse_duration(typed)).filter(|time| LIFETIMES.contains(time));
    parsed.ok_or_else(|| "write a time from 1s up to 100 years, such as 12h, 90d or 2y".to_owned())
}

/// A host in its canonical spelling. A port is dropped, because a certificate has none.
fn host(typed: &str) -> Result<String, String> {
    let typed = typed.trim();
    let (wildcard, name) = typed.strip_prefix("*.").map_or(("", typed), |name| ("*.", name));
    let address = match name.parse::<IpAddr>() {
        Ok(ip) => std::net::SocketAddr::new(ip, 1).to_string().parse::<Address>(),
        Err(_) if name.contains(':') && !name.ends_with(']') => name.parse(),
        Err(_) => format!("{name}:1").parse(),
    };
    let address = address.map_err(|error| error.to_string())?;
    if address.is_unspecified() {
        return Err(
            "clients cannot connect to that address: name the host in --advertise".to_owned()
        );
    }
    let address = address.to_string();
    let host = address.rsplit_once(':').map_or(&*address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    if !wildcard.is_empty() && host.parse::<IpAddr>().is_ok() {
        return Err("a wildcard needs a domain after it, as in *.db.example".to_owned());
    }
    Ok(format!("{wildcard}{host}"))
}

/// Validates a user's name, which becomes a part of a file name.
pub(super) fn user_name(typed: &str) -> Result<String, String> {
    let name = typed.trim();
    let is_plain = name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "._@-".contains(it));
    if !is_plain || name.len() > MAX_NAME_BYTES {
        return Err(format!(
            "a name has 1 to {MAX_NAME_BYTES} letters, digits and any of ._@-, and begins with a \
             letter or digit"
        ));
    }
    Ok(name.to_owned())
}

fn client_name(typed: &str) -> Result<String, String> {
    let name = user_name(typed)?;
    if name == folder::NODE {
        return Err("that name is reserved for the node's certificate: choose another".to_owned());
    }
    Ok(name)
}

fn role(typed: &str) -> Result<Role, String> {
    match typed.trim().to_lowercase().replace('_', "-").parse() {
        Ok(Role::Node) => Err("a node's certificate is made by `esker cert create-node`".into()),
        Ok(role) => Ok(role),
        Err(_) => Err("the roles are admin, client, read-only and monitor".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_one_spelling_and_loses_its_port() {
        for (typed, canonical) in [
            ("DB-1.Example.", "db-1.example"),
            (" 10.0.0.1:2379", "10.0.0.1"),
            ("::1", "::1"),
            ("[::1]", "::1"),
            ("[0::1]:2379", "::1"),
            ("*.db.example", "*.db.example"),
        ] {
            assert_eq!(host(typed).as_deref(), Ok(canonical));
        }
        for typed in ["", "0.0.0.0", "::", "a b", "10.0.0.256", "*", "*.10.0.0.1", "a.*.b", "ü.de"]
        {
            assert!(host(typed).is_err(), "{typed}");
        }
    }

    #[test]
    fn a_name_cannot_leave_the_folder() {
        assert!(client_name("alice@example.com").is_ok());
        for typed in ["", "../a", "a/b", ".a", "node", &"a".repeat(65)] {
            assert!(client_name(typed).is_err(), "{typed}");
        }
    }
}
