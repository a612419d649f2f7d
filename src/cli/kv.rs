//! `esker kv`: single keys and ranges, as the raw clients see them.

use bytes::Bytes;
use clap::{Args, Subcommand};
use esker_model::limits::MAX_KEY_BYTES;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::key::{Text, TextError};
use super::number::whole;
use super::output::{Align, note, print, print_json, table};

/// The most pairs that a command of `esker txn` prints, all of which are in memory at once.
const MAX_PAIRS: u32 = 1_000_000;

/// Reads and writes keys
///
/// Keys and values are text. `\xNN` stands for any byte, `\\` for a backslash. What is printed
/// reads back as the same bytes. Keys and values may begin with a dash. A key or value that looks
/// like an option of the command, such as `-h`, must follow a `--`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker kv put greeting hello")]
pub struct KvArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Prints the value of a key; exit status 3 if there is none
    #[command(after_help = "Example:\n  esker kv get greeting")]
    Get {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
    },
    /// Stores a value under a key
    #[command(after_help = "Example:\n  esker kv put greeting 'hello\\x0A'")]
    Put {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
        /// The value
        #[arg(value_name = "VALUE", allow_hyphen_values = true)]
        value: Text,
    },
    /// Removes a key, whether it exists or not
    #[command(after_help = "Example:\n  esker kv delete greeting")]
    Delete {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
    },
    /// Prints the pairs of a range in the order of their keys
    #[command(after_help = "Example:\n  esker kv scan --from user --to 'user\\xFF' --limit 10")]
    Scan {
        #[command(flatten)]
        keys: KeyArguments,
        /// The most rows to print
        #[arg(long, value_name = "N", default_value_t = 100, allow_negative_numbers = true,
              value_parser = whole(0, u64::MAX))]
        limit: u64,
    },
}

#[derive(Debug, Args)]
struct KeyArguments {
    /// The first key of the range
    #[arg(
        long,
        value_name = "KEY",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true
    )]
    from: Text,
    /// Where the range ends, exclusive; without it the range has no end
    #[arg(
        long,
        value_name = "KEY",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true
    )]
    to: Text,
}

impl KeyArguments {
    fn bounds(&self) -> Result<(Bytes, Bytes), CliError> {
        let (from, to) = (self.from.clone(), self.to.clone());
        if !to.0.is_empty() && from.0 > to.0 {
            return Err(CliError::EmptyRange { from, to });
        }
        Ok((from.0, to.0))
    }
}

/// The range of a command of `esker txn`.
#[derive(Debug, Args)]
pub(super) struct RangeArguments {
    #[command(flatten)]
    keys: KeyArguments,
    /// The most rows to print
    #[arg(long, value_name = "N", default_value_t = 100, allow_negative_numbers = true,
              value_parser = whole(1, MAX_PAIRS))]
    pub(super) limit: u32,
}

impl RangeArguments {
    pub(super) fn bounds(&self) -> Result<(Bytes, Bytes), CliError> {
        self.keys.bounds()
    }
}

/// A key under which something can be stored.
pub(super) fn stored_key(typed: &str) -> Result<Text, String> {
    let key: Text = typed.parse().map_err(|error: TextError| error.to_string())?;
    match key.0.len() {
        0 => Err("a key has at least one byte".into()),
        1..=MAX_KEY_BYTES => Ok(key),
        bytes => Err(format!("it has {bytes} bytes, and a key has at most {MAX_KEY_BYTES}")),
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Pair {
    key: Text,
    value: Text,
}

impl From<(Bytes, Bytes)> for Pair {
    fn from((key, value): (Bytes, Bytes)) -> Self {
        Pair { key: Text(key), value: Text(value) }
    }
}

/// The JSON for a program when there is nothing else to report.
#[derive(Debug, Serialize)]
struct Done {
    done: bool,
}

impl KvArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let json = self.cluster.json;
        let kv = self.cluster.kv().await?;
        match self.command {
            KvCommand::Get { key } => print_value(key.clone(), kv.get(key.0).await?, json),
            KvCommand::Put { key, value } => {
                kv.put(key.0, value.0).await?;
                print_done(json)
            }
            KvCommand::Delete { key } => {
                kv.delete(key.0).await?;
                print_done(json)
            }
            KvCommand::Scan { keys, limit } => {
                // No memory holds more pairs than that.
                let limit = limit.min(u64::from(u32::MAX - 1)) as u32;
                let pairs = match keys.bounds() {
                    Ok((from, to)) => kv.scan(from, to, limit + 1).await?,
                    Err(reversed) => {
                        note(&reversed.to_string());
                        Vec::new()
                    }
                };
                print_pairs(pairs.into_iter().map(Pair::from).collect(), limit, json)
            }
        }
    }
}

pub(super) fn print_value(key: Text, value: Option<Bytes>, json: bool) -> Result<(), CliError> {
    let Some(value) = value.map(Text) else { return Err(CliError::NoSuchKey(key)) };
    if json { print_json(&Pair { key, value }) } else { print(&value.to_string()) }
}

/// Prints up to `limit` pairs. One pair more says where to go on.
pub(super) fn print_pairs(mut pairs: Vec<Pair>, limit: u32, json: bool) -> Result<(), CliError> {
    let next = if pairs.len() > limit as usize { pairs.pop() } else { None };
    if json {
        print_json(&pairs)?;
    } else {
        print(&pair_table(&pairs))?;
    }
    if let Some(next) = next {
        note_more("pairs", &next.key);
    }
    Ok(())
}

pub(super) fn note_more(what: &str, next: &Text) {
    note(&format!("there are more {what}: go on with --from '{next}', or give a larger --limit"));
}

fn print_done(json: bool) -> Result<(), CliError> {
    if json { print_json(&Done { done: true }) } else { print("done") }
}

fn pair_table(pairs: &[Pair]) -> String {
    let rows = pairs.iter().map(|pair| vec![pair.key.cell(), pair.value.cell()]);
    table(&[("KEY", Align::Left), ("VALUE", Align::Left)], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_print_one_a_line_with_bytes_escaped() {
        let pair =
            Pair { key: Text(Bytes::from_static(b"k")), value: Text(Bytes::from_static(b"a\nb")) };
        assert_eq!(pair_table(&[pair]), "KEY  VALUE\nk    a\\x0Ab");
    }
}
