//! `esker kv`: single keys and ranges, as the raw clients see them.

use std::ffi::OsString;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Arg, ArgGroup, Args, Command, Subcommand};
use esker_client::Scan;
use esker_client::kv::KeyTtl;
use esker_client::range::between;
use esker_common::setting::Unit;
use esker_common::text::display_key;
use esker_model::limits::MAX_KEY_BYTES;
use esker_rpc::convert::end_key;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::key::{Text, TextError};
use super::number::{amount, whole};
use super::output::{Align, note, print, print_json, table};
use super::value::{PrintArguments, ValueArguments, read_file};

/// The most pairs that a command of `esker txn` prints, all of which are in memory at once.
const MAX_PAIRS: u32 = 1_000_000;

/// The longest time to live: a hundred years.
const MAX_TTL_S: u64 = 36_500 * 86_400;

type Bounds = (Bound<Bytes>, Bound<Bytes>);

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

#[derive(Debug, Args)]
struct TtlArgument {
    /// Removes the key after this time, such as 90s or 12h; a bare number is seconds. Without it the
    /// key stays, even if it had a TTL
    #[arg(long, value_name = "DURATION", allow_negative_numbers = true,
          value_parser = amount(Unit::Seconds, 1, MAX_TTL_S))]
    ttl: Option<u64>,
}

impl TtlArgument {
    /// 0 means no expiry.
    fn seconds(&self) -> u64 {
        self.ttl.unwrap_or(0)
    }
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Prints the value of a key; exit status 3 if there is none
    #[command(after_help = "Examples:\n  esker kv get greeting\n  esker kv get photo --raw")]
    Get {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
        #[command(flatten)]
        print: PrintArguments,
    },
    /// Stores a value under a key
    #[command(
        after_help = "Examples:\n  esker kv put greeting 'hello\\x0A'\n  esker kv put session/7 alice --ttl 30m\n  \
                            esker kv put path --raw 'C:\\temp'\n  esker kv put photo --file photo.jpg"
    )]
    Put {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
        #[command(flatten)]
        value: ValueArguments,
        #[command(flatten)]
        ttl: TtlArgument,
    },
    /// Stores a value if the key has the expected one; otherwise the exit status is 6
    #[command(
        after_help = "Examples:\n  esker kv cas owner alice --absent\n  esker kv cas owner bob --expect alice --ttl 30s",
        group = ArgGroup::new("expected").args(["expect", "expect_file", "absent"]).required(true)
    )]
    Cas {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
        #[command(flatten)]
        value: ValueArguments,
        /// The value that the key must have
        #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
        expect: Option<OsString>,
        /// A file with the value that the key must have
        #[arg(long, value_name = "FILE")]
        expect_file: Option<PathBuf>,
        /// The key must not exist
        #[arg(long)]
        absent: bool,
        #[command(flatten)]
        ttl: TtlArgument,
    },
    /// Prints the seconds until a key expires, or `never`; exit status 3 if there is no such key
    #[command(after_help = "Example:\n  esker kv ttl session/7")]
    Ttl {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
    },
    /// Removes a key, whether it exists or not
    #[command(after_help = "Example:\n  esker kv delete greeting")]
    Delete {
        /// The key
        #[arg(value_name = "KEY", allow_hyphen_values = true, value_parser = stored_key)]
        key: Text,
    },
    /// Removes all raw keys of a range
    ///
    /// A range that holds transactional keys is refused: `esker txn delete-range` removes those.
    /// Regions are cleared one after another, so a command that fails may have removed some of the keys.
    #[command(
        after_help = "Examples:\n  esker kv delete-range --prefix session/\n  esker kv delete-range --from a --to m"
    )]
    DeleteRange(DeletionArguments),
    /// Prints the pairs of a range in the order of their keys
    #[command(
        after_help = "Examples:\n  esker kv scan --prefix user/ --limit 10\n  esker kv scan --from a --to m --reverse"
    )]
    Scan {
        #[command(flatten)]
        keys: KeyArguments,
        /// The most rows to print
        #[arg(long, value_name = "N", default_value_t = 100, allow_negative_numbers = true,
              value_parser = whole(0, u64::MAX))]
        limit: u64,
        /// Begins at the end of the range, and prints in descending order
        #[arg(long)]
        reverse: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct KeyArguments {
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
    /// Only keys that begin with this
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    prefix: Option<Text>,
}

impl KeyArguments {
    /// The start and the end of the range that satisfies all options. An empty end means unbounded.
    pub(super) fn bounds(&self) -> Result<(Bytes, Bytes), CliError> {
        let prefix = self.prefix.clone().unwrap_or_default().0;
        let ends = [self.to.0.clone(), end_key(&esker_client::prefix(&prefix))];
        let to = ends.into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default();
        let from = Ord::max(self.from.0.clone(), prefix);
        if !to.is_empty() && from > to {
            return Err(CliError::EmptyRange { from: Text(from), to: Text(to) });
        }
        Ok((from, to))
    }

    pub(super) fn range(&self) -> Result<Bounds, CliError> {
        self.bounds().map(|(from, to)| between(from, to))
    }

    /// A flag of `delete-range` that was parsed as a key, as happens after an unset shell variable.
    fn taken_flag(&self) -> Option<String> {
        let command = ClusterArguments::augment_args(Self::augment_args(Command::new("")));
        let flags = command.get_arguments().filter_map(Arg::get_long).chain(["unbounded", "help"]);
        let keys = [Some(&self.from), Some(&self.to), self.prefix.as_ref()];
        let is_taken = |flag: &String| {
            let mut names =
                keys.iter().flatten().map(|key| key.0.split(|byte| *byte == b'=').next());
            names.any(|name| name == Some(flag.as_bytes()))
        };
        flags.map(|flag| format!("--{flag}")).find(is_taken)
    }
}

/// The range of a `delete-range`.
#[derive(Debug, Args)]
pub(super) struct DeletionArguments {
    #[command(flatten)]
    keys: KeyArguments,
    /// Allows a range without a start or without an end; alone, it removes every key
    #[arg(long)]
    unbounded: bool,
}

impl DeletionArguments {
    /// The range, unless it may be wider than was meant, as after an unset shell variable.
    pub(super) fn range(&self) -> Result<Bounds, CliError> {
        let (from, to) = self.keys.bounds()?;
        if (from.is_empty() || to.is_empty()) && !self.unbounded {
            let why = "the range has no start or no end: give --prefix, or --from and --to, or add \
                       --unbounded";
            return Err(CliError::Usage(why.to_owned()));
        }
        if let Some(flag) = self.keys.taken_flag().filter(|_| !self.unbounded) {
            return Err(CliError::Usage(format!(
                "{flag} was taken for a key, so a value is missing before it: give that, or add \
                 --unbounded if the key is meant"
            )));
        }
        Ok(between(from, to))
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
    pub(super) fn range(&self) -> Result<Bounds, CliError> {
        self.keys.range()
    }
}

/// Parses a key, and checks that its length can be stored.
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
        let (cluster, json) = (&self.cluster, self.cluster.json);
        // Each command checks its arguments before it looks for the cluster.
        match self.command {
            KvCommand::Get { key, print } => {
                print.print(key.clone(), cluster.kv().await?.get(key.0).await?, json)
            }
            KvCommand::Put { key, value, ttl } => {
                let value = value.read()?;
                cluster.kv().await?.put_with_ttl(key.0, value, ttl.seconds()).await?;
                print_done(json)
            }
            KvCommand::Cas { key, value, expect, expect_file, absent: _, ttl } => {
                let expected = match (expect, expect_file) {
                    (Some(typed), _) => Some(value.decode(&typed)?),
                    (None, Some(file)) if file == Path::new("-") => {
                        return Err(CliError::Usage("only --file reads standard input".to_owned()));
                    }
                    (None, file) => file.as_deref().map(read_file).transpose()?,
                };
                compare_and_swap(cluster, key, expected, value.read()?, ttl.seconds()).await
            }
            KvCommand::Ttl { key } => {
                let ttl_s = match cluster.kv().await?.get_ttl(key.0.clone()).await? {
                    KeyTtl::NotFound => return Err(CliError::NoSuchKey(key)),
                    KeyTtl::Never => None,
                    KeyTtl::Left(left) => Some(left.as_secs()),
                };
                if json {
                    print_json(&serde_json::json!({ "key": key, "ttl_s": ttl_s }))
                } else {
                    print(&ttl_s.map_or_else(|| "never".to_owned(), |left| left.to_string()))
                }
            }
            KvCommand::Delete { key } => {
                cluster.kv().await?.delete(key.0).await?;
                print_done(json)
            }
            KvCommand::DeleteRange(deletion) => {
                let range = deletion.range()?;
                cluster.kv().await?.delete_range(range).await?;
                print_done(json)
            }
            KvCommand::Scan { keys, limit, reverse } => {
                let range = keys.range()?;
                let limit = usize::try_from(limit).unwrap_or(usize::MAX);
                print_pairs(cluster.kv().await?.range(range), limit, reverse, json).await
            }
        }
    }
}

async fn compare_and_swap(
    cluster: &ClusterArguments,
    key: Text,
    expected: Option<Bytes>,
    value: Bytes,
    ttl_s: u64,
) -> Result<(), CliError> {
    let kv = cluster.kv().await?;
    let swap = kv.compare_and_swap_with_ttl(key.0.clone(), expected, value, ttl_s).await?;
    if cluster.json {
        let previous = swap.previous.clone().map(Text);
        print_json(&serde_json::json!({ "swapped": swap.swapped, "previous": previous }))?;
    } else if swap.swapped {
        print("done")?;
    }
    if swap.swapped {
        return Ok(());
    }
    let found = match swap.previous {
        Some(previous) => format!("its value is `{}`", display_key(&previous)),
        None => "it does not exist".to_owned(),
    };
    Err(CliError::NotSwapped { key, found })
}

/// Prints up to `limit` pairs. If there is one more, a note says how to continue from it.
pub(super) async fn print_pairs(
    scan: Scan,
    limit: usize,
    is_reverse: bool,
    json: bool,
) -> Result<(), CliError> {
    let scan = if is_reverse { scan.rev() } else { scan };
    let pairs = scan.limit(limit.saturating_add(1)).to_vec().await?;
    let mut pairs: Vec<_> = pairs.into_iter().map(Pair::from).collect();
    let next = if pairs.len() > limit { pairs.pop() } else { None };
    if json {
        print_json(&pairs)?;
    } else {
        print(&pair_table(&pairs))?;
    }
    match (next, pairs.last()) {
        (Some(next), _) if !is_reverse => note_more("pairs", "--from", &next.key),
        (Some(_), Some(last)) => note_more("pairs", "--to", &last.key),
        _ => {}
    }
    Ok(())
}

pub(super) fn note_more(what: &str, flag: &str, key: &Text) {
    // In this form the key can be pasted into a shell.
    let key = key.to_string().replace('\'', "\\x27");
    note(&format!("there are more {what}: go on with {flag} '{key}', or give a larger --limit"));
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
