//! Reads node settings from a file or from `NAME=VALUE`, and validates them.
//!
//! Every value passes through serde, also one that a program has assigned to a field. So all three
//! sources have the same ranges, and the same one-line errors.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use esker_common::setting::{canonical_name, echoed, parse_bool};
use serde_json::{Map, Value};
use toml::de::DeValue;

use super::{NodeSettings, memory};
use crate::node::security::OFF;
use crate::{Error, ErrorKind};

const MAX_FILE_BYTES: u64 = 1 << 20;

impl NodeSettings {
    /// Reads a configuration file: TOML in UTF-8. A relative path in it starts at the file's folder.
    ///
    /// # Errors
    /// When the file cannot be read, or has an unknown setting or an invalid value. The error names the
    /// file, and the line where there is one.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let failed =
            |why| invalid(format!("cannot use the configuration {}: {why}", path.display()));
        let text = read_text(path).map_err(|error| failed(error.to_string()))?;
        let mut settings = NodeSettings::parse(&text).map_err(failed)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        let audit_log = settings.audit_log.as_mut().filter(|it| it.as_os_str() != OFF);
        let paths = [settings.certs_dir.as_mut(), settings.role_table.as_mut(), audit_log];
        paths.into_iter().flatten().for_each(|path| *path = folder.join(&*path));
        Ok(settings)
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let line = |error: &toml::de::Error| {
            let start = error.span().map_or(0, |span| span.start);
            text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1
        };
        let file = toml::de::Deserializer::parse(text).map_err(|error| {
            format!(
                "line {}: {}; write each setting as NAME = VALUE, with plain spaces, and with text and \
                 units in straight quotes, such as memory-mib = \"8GiB\"",
                line(&error),
                error.message()
            )
        })?;
        let settings: NodeSettings = serde_path_to_error::deserialize(file).map_err(|error| {
            let (name, error) = (error.path().to_string(), error.into_inner());
            let typed = error.span().and_then(|span| text.get(span)).unwrap_or_default();
            format!("line {}: {}", line(&error), refusal(&name, typed, error.message()))
        })?;
        let settings = settings.with_canonical_off();
        settings.check_combination().map(|()| settings)
    }

    /// Sets one setting as `--set` does, by its name in a file. Text needs no quotes here. Whether the
    /// settings fit each other is checked when the node starts.
    ///
    /// # Errors
    /// When there is no such setting, or the value is invalid. Nothing has changed then.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let (name, typed) = (canonical_name(name), value.trim());
        let mut values = self.values();
        let as_toml = DeValue::parse(typed).ok();
        let text = as_toml.as_ref().and_then(|it| it.get_ref().as_str()).unwrap_or(typed);
        // A switch also takes `on` or `1` here. For any other setting, `false` is a mistake, not a file.
        let is_switch = values.get(&name).is_some_and(Value::is_boolean);
        let switch = if is_switch { parse_bool(text) } else { typed.parse().ok() };
        values.insert(name, switch.map_or_else(|| text.into(), Value::Bool));
        *self = from_values(&values).map_err(invalid)?.with_canonical_off();
        Ok(())
    }

    /// Checks that every value is in its range, and that the values fit each other.
    /// [`NodeBuilder::start`](crate::NodeBuilder::start) does so, too, before it writes anything.
    ///
    /// # Errors
    /// For the first value that does not.
    pub fn check(&self) -> Result<(), Error> {
        from_values(&self.values()).and_then(|_| self.check_combination()).map_err(invalid)
    }

    fn check_combination(&self) -> Result<(), String> {
        let (heartbeat, election) = (self.heartbeat_interval_ms, self.election_timeout_ms);
        if heartbeat * 2 > election {
            return Err(format!(
                "heartbeat-interval-ms ({heartbeat}) must be at most half of election-timeout-ms \
                 ({election}): a follower would campaign between two heartbeats"
            ));
        }
        let (max, target) = (self.region_max_mib, self.region_mib);
        if max < target {
            return Err(format!(
                "region-max-mib ({max}) must be at least region-mib ({target}): a region would split \
                 before it is as large as its parts"
            ));
        }
        // Without `memory-mib` there is no total to check.
        self.memory_mib.map_or(Ok(()), |total| memory::check(total, self))
    }

    /// One sentence for each combination of values that is valid, but probably a mistake.
    #[doc(hidden)]
    pub fn warnings(&self) -> Vec<String> {
        let (max_lag, threshold) = (self.log_gc_max_lag, self.log_gc_threshold);
        Vec::from_iter((max_lag < threshold).then(|| {
            format!(
                "log-gc-max-lag ({max_lag}) is below log-gc-threshold ({threshold}): a follower that \
                 lags by more may need a snapshot"
            )
        }))
    }

    /// The settings that have a value, by name.
    pub(crate) fn values(&self) -> Map<String, Value> {
        self.fields().into_iter().filter(|(_, value)| !value.is_null()).collect()
    }

    /// Every setting by name, with `null` for `None`.
    pub(super) fn fields(&self) -> Map<String, Value> {
        match serde_json::to_value(self) {
            Ok(Value::Object(fields)) => fields,
            _ => unreachable!("the settings are a struct of numbers, booleans and strings"),
        }
    }

    /// `audit-log = "OFF"` turns the log off, and is not the name of a file.
    fn with_canonical_off(mut self) -> Self {
        if self.audit_log.as_ref().is_some_and(|path| path.as_os_str().eq_ignore_ascii_case(OFF)) {
            self.audit_log = Some(OFF.into());
        }
        self
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("it is larger than 1 MiB"));
    }
    String::from_utf8(bytes)
        .map_err(|_| io::Error::other("it is not UTF-8: save it in that encoding"))
}

fn from_values(values: &Map<String, Value>) -> Result<NodeSettings, String> {
    serde_path_to_error::deserialize(values).map_err(|error| {
        let name = error.path().to_string();
        let value = values.get(&name).unwrap_or(&Value::Null);
        let typed = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        refusal(&name, &typed, &error.inner().to_string())
    })
}

/// The error for a setting that serde has refused with `reason`.
fn refusal(name: &str, typed: &str, reason: &str) -> String {
    let (known, canonical) = (NodeSettings::default().fields(), canonical_name(name));
    if known.contains_key(name) {
        let equals = if typed.is_empty() { "" } else { " = " };
        format!("{name}{equals}{} {reason}", echoed(typed))
    } else if known.contains_key(&canonical) {
        format!("there is no setting `{}`: write {canonical}", echoed(name))
    } else {
        let names: Vec<_> = known.keys().map(String::as_str).collect();
        format!("there is no setting `{}`; there are {}", echoed(name), names.join(", "))
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidInput, message)
}
