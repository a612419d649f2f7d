//! A server's log: its filter, and its lines as text or JSON on standard error.
//!
//! `tracing-subscriber` formats the lines. This module only makes their values safe to read: an event
//! may quote keys, labels and peers' messages, so every value is escaped and truncated.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::OnceLock;

use clap::{Args, ValueEnum};
use esker_common::text::Inert;
use esker_model::StoreId;
use esker_node::placement_member::ids;
use serde_json::{Map, Value, json};
use tracing::field::Field;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

use super::error::CliError;
use super::number::choice;

/// Set to something like `info` or `warn,esker_raft=debug` to choose what is logged.
const LOG_VARIABLE: &str = "ESKER_LOG";

/// The most bytes of a message or a field. A key alone may have 46 kB as text.
const MAX_TEXT_BYTES: usize = 4 << 10;

/// The largest integer that every JSON reader keeps exactly.
const MAX_EXACT_INTEGER: u64 = 1 << 53;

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
        let unknown = unknown_level(&typed);
        let directives =
            if typed.trim().is_empty() || unknown.is_some() { default } else { &typed };
        let filter = EnvFilter::try_new(directives)
            .map_err(|error| CliError::Log { variable: LOG_VARIABLE, reason: error.to_string() })?;
        let log = tracing_subscriber::fmt().with_env_filter(filter);
        // This fails if the process already has a log, which is then left alone.
        let _ = match format {
            Format::Text => log
                .with_ansi(io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none())
                .with_writer(io::stderr)
                .fmt_fields(debug_fn(write_field).delimited(" "))
                .try_init(),
            Format::Json => log
                .json()
                .flatten_event(true)
                .with_current_span(false)
                .with_span_list(false)
                .with_writer(|| JsonLines)
                .try_init(),
        };
        if format == Format::Json {
            std::panic::set_hook(Box::new(|panic| error(&panic.to_string())));
        }
        tracing::info!("esker {}", super::BUILD);
        if let Some(word) = unknown {
            tracing::warn!(
                "{LOG_VARIABLE}: `{word}` is not a level, so the default applies: choose off, error, \
                 warn, info, debug or trace, or write MODULE=LEVEL"
            );
        }
        Ok(())
    }
}

/// Writes an error to standard error in the log's format, whatever the filter is.
pub fn error(message: &str) {
    let line = if FORMAT.get() == Some(&Format::Json) {
        let mut now = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut now));
        json!({ "timestamp": now, "level": "ERROR", "target": "esker", "message": message })
            .to_string()
    } else {
        format!("error: {message}")
    };
    // If standard error is closed, there is no other place for a message.
    let _ = writeln!(io::stderr(), "{line}");
}

/// The first bare word of a filter that is not a level. `EnvFilter` would take a misspelt level for the
/// name of a module, and silently log nothing.
fn unknown_level(filter: &str) -> Option<&str> {
    let mut words = filter.split(',').map(str::trim).filter(|part| !part.contains('='));
    words.find(|word| word.parse::<LevelFilter>().is_err())
}

/// A message or a field's value, truncated, with control characters escaped and members named.
fn sanitized(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_TEXT_BYTES);
    let ellipsis = if end < text.len() { "..." } else { "" };
    format!("{}{ellipsis}", Inert(&with_member_names(&text[..end])))
}

/// Writes one field of a text line.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    let text = sanitized(&format!("{value:?}"));
    match field.name() {
        "message" => write!(line, "{text}"),
        name => write!(line, "{name}={text}"),
    }
}

/// Standard error for JSON lines. The library's JSON format has no hook for values, so each line is
/// sanitized here. It arrives in a single write.
struct JsonLines;

impl io::Write for JsonLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(sanitized_json(line)?.as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

fn sanitized_json(line: &[u8]) -> serde_json::Result<String> {
    let mut event: Map<String, Value> = serde_json::from_slice(line)?;
    for (name, value) in &mut event {
        let text = match &*value {
            Value::String(text) => text.clone(),
            Value::Number(number) if number.is_u64() => number.to_string(),
            _ => continue,
        };
        // An id is a number whether it was logged as one or through `Display`.
        let is_exact = |number: &u64| *number <= MAX_EXACT_INTEGER && number.to_string() == text;
        *value = match text.parse::<u64>().ok().filter(is_exact) {
            Some(number) if name != "message" => Value::from(number),
            _ => sanitized(&text).into(),
        };
    }
    Ok(format!("{}\n", Value::Object(event)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bare_word_that_is_not_a_level_is_reported() {
        let filters = ["", "WARN", "warn,esker_raft=debug", "info,loud"];
        assert_eq!(filters.map(unknown_level), [None, None, None, Some("loud")]);
    }

    #[test]
    fn a_json_line_has_escaped_and_bounded_texts_and_exact_numbers() {
        let key = "k".repeat(2 * MAX_TEXT_BYTES);
        let event = json!({ "message": "a\x1B[2J", "key": key, "store": "7", "ts": 1_u64 << 60 });
        let line = sanitized_json(event.to_string().as_bytes()).expect("it is JSON");
        let key = format!("{}...", &key[..MAX_TEXT_BYTES]);
        assert_eq!(
            serde_json::from_str::<Value>(&line).expect("it is JSON"),
            json!({ "message": r"a\x1B[2J", "key": key, "store": 7, "ts": "1152921504606846976" })
        );
    }

    #[test]
    fn only_the_store_id_of_a_member_is_renamed() {
        let text = "store 9223372036854775809 of 13594977345032016747, not 7";
        assert_eq!(with_member_names(text), "store member-1 of 13594977345032016747, not 7");
    }
}
