//! The extensible set of node settings. [`NodeConfig`] is exhaustive, so later settings are fields
//! of [`NodeSettings`], each with a row in [`ADDED`] or [`TEXTS`]. The row makes it a key of the configuration file
//! and a name for `esker start --set`.

use std::path::{Path, PathBuf};

use esker_common::setting::{Spec, Unit, canonical_name};
use esker_rpc::tls::TlsMode;
use toml::Spanned;
use toml::de::DeValue;

use super::{ConfigError, NodeConfig, SPECS, accept, file, find, value};
use crate::error::ErrorKind;
use crate::node::{Address, descriptors, security};

/// All settings of a node: those of [`NodeConfig`], and those that came later. `None` stands for
/// the default. [`NodeBuilder::settings`](crate::NodeBuilder::settings) takes them.
///
/// ```
/// # use esker_node as esker;
/// let mut settings = esker::NodeSettings::default();
/// settings.max_descriptors = Some(4_096);
/// settings.set("block-cache-mib", "1GiB")?;
/// assert_eq!(settings.config.block_cache_mib, Some(1_024));
/// # Ok::<(), esker::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSettings {
    /// The settings of [`SETTINGS`](super::SETTINGS).
    pub config: NodeConfig,
    /// `max-descriptors`: see [`NodeBuilder::max_descriptors`](crate::NodeBuilder::max_descriptors).
    /// A node takes no more than the limit of its process.
    pub max_descriptors: Option<u64>,
    /// `pessimistic-locks-in-memory`: whether leaders keep pessimistic locks out of the Raft log. A
    /// change of leader, a split or a merge then fails the transactions that hold some. Off by default.
    pub pessimistic_locks_in_memory: Option<bool>,
    /// `certs-dir`: see [`NodeBuilder::certs_dir`](crate::NodeBuilder::certs_dir).
    pub certs_dir: Option<PathBuf>,
    /// `tls-mode`: see [`NodeBuilder::tls_mode`](crate::NodeBuilder::tls_mode).
    pub tls_mode: Option<TlsMode>,
    /// `role-table`: the roles of another CA's certificates, in place of `roles.toml` in `certs-dir`.
    pub role_table: Option<PathBuf>,
    /// `audit-log`: see [`NodeBuilder::audit_log`](crate::NodeBuilder::audit_log).
    pub audit_log: Option<PathBuf>,
    /// `probe-listen`: see [`NodeBuilder::probe_listen`](crate::NodeBuilder::probe_listen).
    pub probe_listen: Option<String>,
    /// `insecure`: see [`NodeBuilder::insecure`](crate::NodeBuilder::insecure).
    pub insecure: Option<bool>,
}

/// Stores a value of any TOML type, or says in one line why it is refused. The text is the value as
/// it was typed.
type Setter = fn(&mut NodeSettings, &Spanned<DeValue<'_>>, &str) -> Result<(), String>;

/// The settings that [`NodeConfig`] has no field for.
const ADDED: &[(Spec, Setter)] = &[
    (DESCRIPTORS_SPEC, |settings, value, typed| {
        let spec = &DESCRIPTORS_SPEC;
        let accepted = accept(spec, spec.name, value::from_toml(value, spec.unit), typed);
        settings.max_descriptors = Some(accepted.map_err(|error| error.to_string())?);
        Ok(())
    }),
    (VOLATILE_LOCKS_SPEC, |settings, value, typed| {
        let spec = &VOLATILE_LOCKS_SPEC;
        let accepted = accept(spec, spec.name, value::from_toml(value, spec.unit), typed);
        settings.pessimistic_locks_in_memory =
            Some(accepted.map_err(|error| error.to_string())? == 1);
        Ok(())
    }),
    (INSECURE_SPEC, |settings, value, typed| {
        let spec = &INSECURE_SPEC;
        let accepted = accept(spec, spec.name, value::from_toml(value, spec.unit), typed);
        settings.insecure = Some(accepted.map_err(|error| error.to_string())? == 1);
        Ok(())
    }),
];

/// The settings whose values are text.
const TEXTS: [(&str, Setter); 5] = [
    ("certs-dir", |settings, value, typed| {
        settings.certs_dir = Some(text("certs-dir", value, typed)?.into());
        Ok(())
    }),
    ("tls-mode", |settings, value, typed| {
        let mode = text("tls-mode", value, typed)?.to_lowercase().parse::<TlsMode>();
        settings.tls_mode = Some(mode.map_err(|error| error.to_string())?);
        Ok(())
    }),
    ("role-table", |settings, value, typed| {
        settings.role_table = Some(text("role-table", value, typed)?.into());
        Ok(())
    }),
    ("audit-log", |settings, value, typed| {
        let path = text("audit-log", value, typed)?;
        let path = if path.eq_ignore_ascii_case(security::OFF) { security::OFF } else { path };
        settings.audit_log = Some(path.into());
        Ok(())
    }),
    ("probe-listen", |settings, value, typed| {
        let address = Address::to_listen_on(value.get_ref().as_str().unwrap_or(typed));
        let address = address.map_err(|error| format!("probe-listen = {typed}: {error}"))?;
        settings.probe_listen = Some(address.to_string());
        Ok(())
    }),
];

fn text<'a>(name: &str, value: &'a Spanned<DeValue<'_>>, typed: &str) -> Result<&'a str, String> {
    match value.get_ref() {
        DeValue::String(text) if !text.trim().is_empty() => Ok(text.trim()),
        DeValue::String(_) => Err(format!("{name} is empty: give it a value, or leave it out")),
        _ => Err(format!("{name} = {typed} is not text: write it in quotes")),
    }
}

/// Whether the setting of this name takes text.
pub(super) fn is_text(name: &str) -> bool {
    TEXTS.iter().any(|(known, _)| *known == name)
}

const VOLATILE_LOCKS_SPEC: Spec = Spec::new(
    "pessimistic-locks-in-memory",
    Unit::Bool,
    0..=1,
    "`true` or 1: pessimistic locks skip the Raft log, and a leader change, split or merge fails their transactions",
);

const INSECURE_SPEC: Spec = Spec::new(
    "insecure",
    Unit::Bool,
    0..=1,
    "`true` or 1: a node without certificates may listen beyond loopback, where anybody has all rights",
);

const DESCRIPTORS_SPEC: Spec = Spec::new(
    "max-descriptors",
    Unit::Count,
    descriptors::MIN_DESCRIPTORS..=descriptors::MAX_DESCRIPTORS,
    "file descriptors that the node may use, within the process's limit",
);

pub(super) fn setter(name: &str) -> Option<Setter> {
    let of_text = || TEXTS.iter().find(|(known, _)| *known == name).map(|(_, setter)| *setter);
    ADDED.iter().find(|(spec, _)| spec.is_named(name)).map(|(_, setter)| *setter).or_else(of_text)
}

/// The names of all settings, and then the deprecated ones, for an error message.
pub(super) fn names() -> String {
    let specs = || SPECS.iter().chain(ADDED.iter().map(|(spec, _)| spec));
    let aliases = specs().flat_map(|spec| spec.aliases.iter().copied());
    specs()
        .map(|spec| spec.name)
        .chain(TEXTS.map(|(name, _)| name))
        .chain(aliases)
        .collect::<Vec<_>>()
        .join(", ")
}

impl NodeSettings {
    /// Reads a configuration file. A relative path in it starts at the file's folder.
    ///
    /// # Errors
    /// When the file cannot be read, or contains an unknown setting or a value that is refused.
    /// Each error names the file, and the line where there is one.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let path = path.to_owned();
        match file::read(&path) {
            Ok(text) => NodeSettings::parse(&text, path),
            Err(source) => Err(ConfigError::Unreadable { path, source }),
        }
    }

    /// Every setting with the value that a node alone on this machine would have.
    #[doc(hidden)]
    pub fn effective(&self) -> Vec<(&'static str, u64)> {
        let NodeSettings { config, max_descriptors, pessimistic_locks_in_memory, .. } = self;
        let mut all = config.clone().sized_for(super::Machine::shared_by(1)).effective();
        let limit = descriptors::current();
        all.push((DESCRIPTORS_SPEC.name, max_descriptors.map_or(limit, |most| most.min(limit))));
        all.push((VOLATILE_LOCKS_SPEC.name, pessimistic_locks_in_memory.unwrap_or(false).into()));
        all
    }

    /// The security settings that are set, as text.
    #[doc(hidden)]
    pub fn texts(&self) -> Vec<(&'static str, String)> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let values = [
            path(&self.certs_dir),
            self.tls_mode.map(|mode| mode.to_string()),
            path(&self.role_table),
            path(&self.audit_log),
            self.probe_listen.clone(),
        ];
        let texts = TEXTS.iter().zip(values).filter_map(|((name, _), value)| Some((*name, value?)));
        texts.chain(self.insecure.map(|is_on| (INSECURE_SPEC.name, is_on.to_string()))).collect()
    }

    fn parse(text: &str, path: PathBuf) -> Result<Self, ConfigError> {
        let folder = path.parent().map(Path::to_owned).unwrap_or_default();
        let mut settings = NodeSettings::default();
        let config = NodeConfig::parse_with(text, path, |name, value| {
            setter(name).map(|set| set(&mut settings, value, &text[value.span()]))
        })?;
        let audit_log = settings.audit_log.as_mut().filter(|it| it.as_os_str() != security::OFF);
        let paths = [settings.certs_dir.as_mut(), settings.role_table.as_mut(), audit_log];
        paths.into_iter().flatten().for_each(|path| *path = folder.join(&*path));
        Ok(NodeSettings { config, ..settings })
    }

    /// Sets one setting by its name in a file. `value` is a TOML value, and text needs no quotes.
    /// Whether the settings fit each other is checked when the node starts.
    ///
    /// # Errors
    /// When there is no such setting, or the value is refused. Nothing has changed then.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), crate::Error> {
        let (name, value) = (canonical_name(name), value.trim());
        let name = name.as_str();
        let parsed = DeValue::parse(value)
            .ok()
            .filter(|it| {
                !is_text(name) || matches!(it.get_ref(), DeValue::String(_) | DeValue::Boolean(_))
            })
            .filter(|_| !value::needs_quotes(value))
            .unwrap_or_else(|| Spanned::new(0..value.len(), DeValue::String(value.into())));
        let outcome = match (find(name).zip(self.config.slot(name)), setter(name)) {
            (Some((spec, slot)), _) => {
                accept(spec, name, value::from_toml(&parsed, spec.unit), value)
                    .map(|accepted| *slot = Some(accepted))
                    .map_err(|error| error.to_string())
            }
            (None, Some(set)) => set(self, &parsed, value),
            (None, None) => Err(format!("there is no setting `{name}`; there are {}", names())),
        };
        outcome.map_err(|reason| crate::Error::new(ErrorKind::InvalidInput, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<NodeSettings, String> {
        let folder = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(folder.path().join("a.toml"), text).expect("it is writable");
        let text = file::read(&folder.path().join("a.toml")).expect("it was written");
        NodeSettings::parse(&text, "/etc/esker/a.toml".into()).map_err(|error| error.to_string())
    }

    #[test]
    fn text_needs_no_quotes_and_paths_start_at_the_folder_of_the_file() {
        let text = "certs-dir = db-1 # own\nTLS_MODE = Prefer\nrole-table = \"/a#b/roles.toml\"\n\
                    audit-log = OFF\nprobe-listen = 0.0.0.0:9090\n";
        let expected = [
            ("certs-dir", "/etc/esker/db-1"),
            ("tls-mode", "prefer"),
            ("role-table", "/a#b/roles.toml"),
            ("audit-log", "off"),
            ("probe-listen", "0.0.0.0:9090"),
        ];
        let found = read(text).expect("every line is right").texts();
        assert_eq!(found, expected.map(|(name, value)| (name, value.to_owned())));
    }

    #[test]
    fn a_wrong_text_is_refused_with_its_line() {
        for (text, why) in [
            ("\ncerts-dir = \"\"", "line 2: certs-dir is empty"),
            ("tls-mode = on", "write accept, prefer or require"),
            ("probe-listen = 9090", "the port is missing"),
            ("audit-log = false", "is not text"),
            ("certs-dir = [\"a\"]", "is not text"),
        ] {
            let refused = read(text).expect_err(text);
            assert!(refused.contains(why), "{refused}");
        }
    }
}
