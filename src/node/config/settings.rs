//! The extensible set of node settings. [`NodeConfig`] is exhaustive, so later settings are fields
//! of [`NodeSettings`], each with a row in [`ADDED`]. The row makes it a key of the configuration file
//! and a name for `esker start --set`.

use std::path::{Path, PathBuf};

use esker_rpc::setting::{Spec, Unit, canonical_name};
use toml::Spanned;
use toml::de::DeValue;

use super::{ConfigError, NodeConfig, SPECS, accept, file, find, value};
use crate::error::{Cause, ErrorKind};
use crate::node::descriptors;

/// All settings of a node: those of [`NodeConfig`], and those that came later. `None` stands for
/// the default. [`NodeBuilder::settings`](crate::NodeBuilder::settings) takes them.
///
/// ```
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
];

const VOLATILE_LOCKS_SPEC: Spec = Spec::new(
    "pessimistic-locks-in-memory",
    Unit::Bool,
    0..=1,
    "`true` or 1: pessimistic locks skip the Raft log, and a leader change, split or merge fails their transactions",
);

const DESCRIPTORS_SPEC: Spec = Spec::new(
    "max-descriptors",
    Unit::Count,
    descriptors::MIN_DESCRIPTORS..=descriptors::MAX_DESCRIPTORS,
    "file descriptors that the node may use, within the process's limit",
);

pub(super) fn setter(name: &str) -> Option<Setter> {
    ADDED.iter().find(|(spec, _)| spec.is_named(name)).map(|(_, setter)| *setter)
}

/// The names of all settings, and then the deprecated ones, for an error message.
pub(super) fn names() -> String {
    let specs = || SPECS.iter().chain(ADDED.iter().map(|(spec, _)| spec));
    let aliases = specs().flat_map(|spec| spec.aliases.iter().copied());
    specs().map(|spec| spec.name).chain(aliases).collect::<Vec<_>>().join(", ")
}

impl NodeSettings {
    /// Reads a configuration file.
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
    #[cfg(feature = "cli")]
    pub(crate) fn effective(&self) -> Vec<(&'static str, u64)> {
        let NodeSettings { config, max_descriptors, pessimistic_locks_in_memory } = self;
        let mut all = config.clone().sized_for(super::Machine::shared_by(1)).effective();
        let limit = descriptors::current();
        all.push((DESCRIPTORS_SPEC.name, max_descriptors.map_or(limit, |most| most.min(limit))));
        all.push((VOLATILE_LOCKS_SPEC.name, pessimistic_locks_in_memory.unwrap_or(false).into()));
        all
    }

    fn parse(text: &str, path: PathBuf) -> Result<Self, ConfigError> {
        let mut settings = NodeSettings::default();
        let config = NodeConfig::parse_with(text, path, |name, value| {
            setter(name).map(|set| set(&mut settings, value, &text[value.span()]))
        })?;
        Ok(NodeSettings { config, ..settings })
    }

    /// Sets one setting by its name in a file. `value` is a TOML value, and text needs no quotes.
    /// Whether the settings fit each other is checked when the node starts.
    ///
    /// # Errors
    /// When there is no such setting, or the value is refused. Nothing has changed then.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), Cause> {
        let (name, value) = (canonical_name(name), value.trim());
        let name = name.as_str();
        let parsed = DeValue::parse(value)
            .ok()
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
        outcome.map_err(|reason| Cause::new(ErrorKind::InvalidInput, reason))
    }
}
