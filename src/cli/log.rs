//! The log of a server: its filter, and its lines as text or as JSON on standard error.
//!
//! An event is one line in either format. Whatever it quotes of keys, labels and peers' messages
//! cannot act on a terminal, and has a bounded length.

use std::fmt::{self, Write as _};
use std::io::{IsTerminal as _, Write as _};
use std::sync::OnceLock;

use clap::{Args, ValueEnum};
use esker_common::text::Inert;
use esker_model::StoreId;
use esker_node::placement_member::ids;
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::error::CliError;
use super::number::choice;

/// Set to something like `info` or `warn,esker_raft=debug` to choose what is logged.
const LOG_VARIABLE: &str = "ESKER_LOG";

/// The most bytes of a message or a field. A key alone may have 46 kB as text.
const MAX_TEXT_BYTES: usize = 4 << 10;

/// The format of this process's log, once there is one.
static FORMAT: OnceLock<Format> = OnceLock::new();

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

/// The options of a command that logs.
#[derive(Debug, Args)]
pub struct LogArguments {
    /// The format of the log on standard error; ESKER_LOG sets its level
    #[arg(long, value_name = "FORMAT", env = "ESKER_LOG_FORMAT", hide_env_values = true,
          default_value = "text", value_parser = choice::<Format>())]
    log_format: Format,
}

impl LogArguments {
    /// Sends the log to standard error, because standard output is for results.
    pub fn start(&self, default: &str) -> Result<(), CliError> {
        let format = *FORMAT.get_or_init(|| self.log_format);
        let typed = std::env::var(LOG_VARIABLE).unwrap_or_default();
        let (directives, unknown) = directives(&typed, default);
        let filter = EnvFilter::try_new(directives)
            .map_err(|error| CliError::Log { variable: LOG_VARIABLE, reason: error.to_string() })?;
        let log = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
            .with_writer(std::io::stderr)
            .event_format(format);
        // A program that embeds the command line may have set up its own log, which is left alone.
        let _ = log.try_init();
        if format == Format::Json {
            std::panic::set_hook(Box::new(|panic| error(&panic.to_string())));
        }
        tracing::info!("esker {}", super::BUILD);
        for word in unknown {
            tracing::warn!(
                "{LOG_VARIABLE}: `{word}` is no level, and the default applies: choose off, error, \
                 warn, info, debug or trace"
            );
        }
        Ok(())
    }
}

/// Writes an error to standard error in the log's format, whatever the filter is.
pub fn error(message: &str) {
    let line = match FORMAT.get() {
        Some(Format::Json) => {
            Record { message: message.to_owned(), fields: Vec::new() }.json(Level::ERROR, "esker")
        }
        _ => format!("error: {message}"),
    };
    // If standard error is closed, there is no other place for a message.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// The filter for what was typed, and the words in it that are neither levels nor modules. The filter
/// would take such a word for a module, and log nothing.
fn directives<'a>(typed: &'a str, default: &str) -> (String, Vec<&'a str>) {
    /// The crates that log, besides Esker's.
    const LIBRARIES: [&str; 7] = ["axum", "h2", "hyper", "hyper_util", "tokio", "tonic", "tower"];
    let (mut known, mut unknown) = (Vec::new(), Vec::new());
    let parts = typed.trim().trim_matches(['"', '\'']).split(',').map(str::trim);
    for part in parts.filter(|part| !part.is_empty()) {
        let is_module =
            part.starts_with("esker") || part.contains([':', '[']) || LIBRARIES.contains(&part);
        match (part.split_once('=').filter(|_| !part.contains('[')), level(part)) {
            (Some((module, word)), _) => {
                let word = level(word).map_or_else(|| word.to_owned(), |level| level.to_string());
                known.push(format!("{}={word}", module.trim().replace('-', "_")));
            }
            (None, Some(level)) => known.push(level.to_string()),
            (None, None) if is_module => known.push(part.to_owned()),
            (None, None) => unknown.push(part),
        }
    }
    if known.is_empty() || !unknown.is_empty() {
        known.insert(0, default.to_owned());
    }
    (known.join(","), unknown)
}

/// A level, also by the names that other programs have for it.
fn level(word: &str) -> Option<LevelFilter> {
    match word.trim().to_ascii_lowercase().as_str() {
        "" => None,
        "none" | "quiet" | "silent" => Some(LevelFilter::OFF),
        "err" | "errors" | "fatal" | "critical" => Some(LevelFilter::ERROR),
        "warning" | "warnings" => Some(LevelFilter::WARN),
        "information" | "notice" => Some(LevelFilter::INFO),
        "verbose" => Some(LevelFilter::DEBUG),
        other => other.parse().ok(),
    }
}

/// The text with `member-N` for the store id of each placement member, which no command shows. That
/// is done here because the layers below know only ids, and so do the messages of other nodes.
fn with_member_names(text: &str) -> String {
    let is_digit = |character: char| character.is_ascii_digit();
    let (mut named, mut tail) = (String::with_capacity(text.len()), text);
    while let Some(start) = tail.find(is_digit) {
        let end = tail[start..].find(|it| !is_digit(it)).map_or(tail.len(), |at| start + at);
        match tail[start..end].parse().ok().and_then(member_name) {
            Some(name) => named.extend([&tail[..start], name.as_str()]),
            None => named += &tail[..end],
        }
        tail = &tail[end..];
    }
    named + tail
}

fn member_name(number: u64) -> Option<String> {
    let member = ids::member_of(StoreId(number));
    // A cluster's id is random, and may have the same top bit.
    let is_member = ids::is_member_store(StoreId(number)) && member.0 <= u64::from(u32::MAX);
    is_member.then(|| format!("member-{member}"))
}

/// The contents of one event.
#[derive(Default)]
struct Record {
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl Visit for Record {
    fn record_u64(&mut self, field: &Field, value: u64) {
        /// Many readers of JSON round larger numbers.
        const MAX_EXACT: u64 = 1 << 53;
        if value > MAX_EXACT {
            self.record_str(field, &value.to_string());
        } else {
            self.fields.push((field.name(), value.into()));
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let end = value.floor_char_boundary(MAX_TEXT_BYTES);
        let ellipsis = if end < value.len() { "..." } else { "" };
        let text = format!("{}{ellipsis}", Inert(&with_member_names(&value[..end])));
        if field.name() == "message" {
            self.message = text;
        } else {
            self.fields.push((field.name(), text.into()));
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Ids come as text, and are numbers like those that come as such.
        let text = format!("{value:?}");
        match text.parse::<u64>() {
            Ok(number) if field.name() != "message" && number.to_string() == text => {
                self.record_u64(field, number);
            }
            _ => self.record_str(field, &text),
        }
    }
}

fn now() -> String {
    let mut time = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    time
}

impl Record {
    fn json(self, level: Level, target: &str) -> String {
        let head: [(&str, Value); 4] = [
            ("timestamp", now().into()),
            ("level", level.as_str().into()),
            ("target", target.into()),
            ("message", self.message.into()),
        ];
        let entries = head.into_iter().chain(self.fields);
        let entries: Vec<_> =
            entries.map(|(name, value)| format!("{}:{value}", Value::from(name))).collect();
        format!("{{{}}}", entries.join(","))
    }

    fn text(self, level: Level, target: &str, has_colour: bool) -> String {
        let (on, off) = match level {
            Level::ERROR if has_colour => ("\x1B[31m", "\x1B[0m"),
            Level::WARN if has_colour => ("\x1B[33m", "\x1B[0m"),
            _ => ("", ""),
        };
        let mut line =
            format!("{} {on}{:>5}{off} {target}: {}", now(), level.as_str(), self.message);
        for (name, value) in self.fields {
            let _ = match value {
                Value::String(text) if text.is_empty() || text.contains([' ', '"']) => {
                    write!(line, " {name}=\"{}\"", text.replace('"', "\\\""))
                }
                Value::String(text) => write!(line, " {name}={text}"),
                other => write!(line, " {name}={other}"),
            };
        }
        line
    }
}

impl<S, N> FormatEvent<S, N> for Format
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut record = Record::default();
        event.record(&mut record);
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        let line = match self {
            Format::Text => record.text(level, target, writer.has_ansi_escapes()),
            Format::Json => record.json(level, target),
        };
        writeln!(writer, "{line}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_has_several_names_and_an_unknown_one_leaves_the_default() {
        for (typed, filter, unknown) in [
            ("", "info", vec![]),
            ("WARNING", "warn", vec![]),
            ("err, esker-raft = verbose", "error,esker_raft=debug", vec![]),
            ("esker_raft", "esker_raft", vec![]),
            ("loud", "info", vec!["loud"]),
        ] {
            assert_eq!(directives(typed, "info"), (filter.to_owned(), unknown), "{typed}");
        }
    }

    #[test]
    fn only_the_store_id_of_a_member_is_renamed() {
        let text = "store 9223372036854775809 of 13594977345032016747, not 7";
        assert_eq!(with_member_names(text), "store member-1 of 13594977345032016747, not 7");
    }
}
