//! `esker import`: pairs from files, pipes or a cluster of TiKV's protocol. Also the arguments that
//! it shares with `esker export`.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, ValueEnum};
use esker_backup::RateLimit;
use esker_backup::text::{
    self, Charset, Column, Encoding, Format, ImportOptions, Imported, Input, TikvOptions,
};
use esker_client::placement::CONNECT_DEADLINE;
use esker_client::{Dialer, PlacementClient};
use esker_model::Timestamp;
use esker_node::node::Address;
use esker_rpc::tls::{Credentials, Tls};

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::kv::KeyArguments;
use super::number::{choice, timestamp};
use super::output::{Align, note, print, print_json, table};
use super::progress;

const CSV_HEADING: &str = "CSV";
const TIKV_HEADING: &str = "From TiKV";

/// Writes pairs from JSON Lines, CSV or a TiKV cluster
///
/// A row has a `key`, a `value`, and optionally a `ttl` or an `expires_at`. All input
/// is checked and sorted first, so a malformed row means that nothing is written. If several rows
/// have the same key, the last one wins. It replaces the value in the cluster.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker import users.csv\n  esker import --txn --key-column id --value-column name users.csv\n  \
                  gzip -dc pairs.jsonl.gz | esker import\n  esker import --from-tikv 10.0.0.1:2379 --txn",
    group = ArgGroup::new("of_files").multiple(true).conflicts_with("from_tikv").args([
        "files", "format", "encoding", "key_encoding", "value_encoding", "key_column", "value_column",
        "ttl_column", "charset", "temp_dir", "dry_run", "delimiter", "header", "no_header",
    ]),
    group = ArgGroup::new("of_tikv").multiple(true).requires("from_tikv").conflicts_with("of_files").args([
        "from", "to", "prefix", "at", "tikv_keyspace", "ignore_ttl", "tikv_ca",
    ])
)]
pub struct ImportArguments {
    /// The files, in order; `-` or none for standard input
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    pairs: PairArguments,
    /// The column or field of keys: a name, or a number from 1 [default: key]
    #[arg(long, value_name = "COLUMN", value_parser = column)]
    key_column: Option<Column>,
    /// The column or field of values [default: value]
    #[arg(long, value_name = "COLUMN", value_parser = column)]
    value_column: Option<Column>,
    /// The column or field of times to live [default: ttl]
    #[arg(long, value_name = "COLUMN", value_parser = column)]
    ttl_column: Option<Column>,
    /// The character set of files without a byte order mark, such as windows-1252 [default: utf-8]
    #[arg(long)]
    charset: Option<Charset>,
    /// Where the pairs are sorted; it needs space for all of them [default: $TMPDIR]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
    /// Only checks the input and counts its pairs, without a cluster
    #[arg(long)]
    dry_run: bool,
    /// The delimiter, such as ';' or tab [default: detected from the file]
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter, help_heading = CSV_HEADING)]
    delimiter: Option<u8>,
    /// The file has a header, whatever its names
    #[arg(long, help_heading = CSV_HEADING)]
    header: bool,
    /// The file has no header, whatever its first row looks like
    #[arg(long, conflicts_with = "header", help_heading = CSV_HEADING)]
    no_header: bool,
    #[command(flatten, next_help_heading = TIKV_HEADING)]
    tikv: TikvArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
}

#[derive(Debug, Args)]
struct TikvArguments {
    /// Copies from the cluster with these PD servers, instead of from files
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    from_tikv: Vec<Address>,
    #[command(flatten)]
    keys: KeyArguments,
    /// Reads transactional keys at this timestamp of the source [default: now]
    #[arg(long, value_name = "TIMESTAMP", requires = "txn", value_parser = timestamp)]
    at: Option<Timestamp>,
    /// Reads this keyspace of the source, in API v2 [default: that of --keyspace]
    #[arg(long, value_name = "NAME")]
    tikv_keyspace: Option<String>,
    /// Copies raw keys without their expiry, which saves a request for each
    #[arg(long, conflicts_with = "txn")]
    ignore_ttl: bool,
    /// Connects to the source with TLS, and trusts this authority
    #[arg(long, value_name = "FILE", requires_all = ["tikv_cert", "tikv_key"])]
    tikv_ca: Option<PathBuf>,
    /// The certificate to present to the source
    #[arg(long, value_name = "FILE", requires = "tikv_ca")]
    tikv_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, value_name = "FILE", requires = "tikv_ca")]
    tikv_key: Option<PathBuf>,
}

/// The keys that an import or export covers, and their form in a file.
#[derive(Debug, Args)]
pub(super) struct PairArguments {
    /// The keys are transactional, not raw
    #[arg(long)]
    pub txn: bool,
    /// The keys are those of this keyspace
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<String>,
    /// The file's format [default: detected from the file]
    #[arg(long, value_parser = choice::<FormatName>())]
    format: Option<FormatName>,
    /// How keys and values are written; a field name such as value_hex overrides this [default:
    /// text]
    #[arg(long, value_parser = choice::<EncodingName>())]
    encoding: Option<EncodingName>,
    /// Like --encoding, for keys only
    #[arg(long, value_name = "ENCODING", hide_possible_values = true, value_parser = choice::<EncodingName>())]
    key_encoding: Option<EncodingName>,
    /// Like --encoding, for values only
    #[arg(long, value_name = "ENCODING", hide_possible_values = true, value_parser = choice::<EncodingName>())]
    value_encoding: Option<EncodingName>,
    /// The most bytes of keys and values per second, such as 50MiB
    #[arg(long, value_name = "SIZE", default_value = "off", value_parser = progress::rate_limit)]
    pub rate_limit: RateLimit,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FormatName {
    #[value(alias = "json", alias = "ndjson")]
    Jsonl,
    Csv,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum EncodingName {
    Text,
    Escaped,
    Hex,
    Base64,
}

impl PairArguments {
    pub fn format(&self) -> Option<Format> {
        self.format.map(|name| match name {
            FormatName::Jsonl => Format::JsonLines,
            FormatName::Csv => Format::Csv,
        })
    }

    /// The encodings of keys and of values.
    pub fn encodings(&self) -> [Encoding; 2] {
        [self.key_encoding, self.value_encoding].map(|name| match name.or(self.encoding) {
            None | Some(EncodingName::Text) => Encoding::Text,
            Some(EncodingName::Escaped) => Encoding::Escaped,
            Some(EncodingName::Hex) => Encoding::Hex,
            Some(EncodingName::Base64) => Encoding::Base64,
        })
    }
}

pub(super) fn delimiter(typed: &str) -> Result<u8, String> {
    match typed.to_lowercase().as_bytes() {
        b"tab" | b"\\t" | b"\t" => Ok(b'\t'),
        b"comma" => Ok(b','),
        b"semicolon" => Ok(b';'),
        b"pipe" => Ok(b'|'),
        [byte] if !byte.is_ascii_alphanumeric() && !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("write one character, such as ';', or `tab`".to_owned()),
    }
}

fn column(typed: &str) -> Result<Column, String> {
    match typed.trim() {
        "" | "0" => Err("write a column's name, or its number from 1".to_owned()),
        name => Ok(name.parse().map_or_else(|_| Column::Name(name.to_owned()), Column::Position)),
    }
}

impl ImportArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let imported = if self.tikv.from_tikv.is_empty() {
            self.import_files().await?
        } else {
            self.import_from_tikv().await?
        };
        if self.cluster.json {
            let mut json = serde_json::json!(imported);
            json["dry_run"] = self.dry_run.into();
            json["source_ts"] = imported.source_ts.map(|at| at.0).into();
            json["source_ts_text"] = imported.source_ts.map(|at| at.0.to_string()).into();
            return print_json(&json);
        }
        imported.notes.iter().for_each(|text| note(text));
        if imported.pairs == 0 && !self.tikv.from_tikv.is_empty() {
            note(nothing_found(self.pairs.txn));
        }
        let mut cells = vec![
            ("PAIRS", imported.pairs.to_string()),
            ("SIZE", progress::size(imported.bytes)),
            ("DUPLICATES", imported.duplicates.to_string()),
            ("EXPIRED", imported.expired.to_string()),
        ];
        cells.extend(imported.source_ts.map(|at| ("SOURCE TIMESTAMP", at.0.to_string())));
        print_row(cells)
    }

    async fn import_files(&self) -> Result<Imported, CliError> {
        if self.files.is_empty() && std::io::stdin().is_terminal() {
            let why = "nothing to import: name a file, pipe the pairs in, or give --from-tikv";
            return Err(CliError::Usage(why.to_owned()));
        }
        let stdin = || Input::reader("standard input", std::io::stdin());
        let input =
            |path: &PathBuf| if path == Path::new("-") { stdin() } else { Input::file(path) };
        let mut inputs: Vec<Input> = self.files.iter().map(input).collect();
        if inputs.is_empty() {
            inputs.push(stdin());
        }
        let mut options = ImportOptions::default();
        options.txn = self.pairs.txn;
        options.keyspace.clone_from(&self.pairs.keyspace);
        options.temp_dir.clone_from(&self.temp_dir);
        options.rate_limit = self.pairs.rate_limit.clone();
        let read = &mut options.read;
        read.format = self.pairs.format();
        [read.key_encoding, read.value_encoding] = self.pairs.encodings();
        read.charset = self.charset.unwrap_or_default();
        read.delimiter = self.delimiter;
        read.header = (self.header || self.no_header).then_some(self.header);
        read.key_column.clone_from(&self.key_column);
        read.value_column.clone_from(&self.value_column);
        read.ttl_column.clone_from(&self.ttl_column);
        if self.dry_run {
            return Ok(progress::show(&options.progress, text::check(inputs, &options)).await?);
        }
        let client = self.cluster.kv().await?;
        Ok(progress::show(&options.progress, text::import(&client, inputs, &options)).await?)
    }

    async fn import_from_tikv(&self) -> Result<Imported, CliError> {
        let tikv = &self.tikv;
        let mut options = TikvOptions::default();
        (options.from, options.to) = tikv.keys.bounds()?;
        options.txn = self.pairs.txn;
        options.keyspace.clone_from(&self.pairs.keyspace);
        options.source_keyspace = tikv.tikv_keyspace.clone().or_else(|| options.keyspace.clone());
        options.at = tikv.at;
        options.ignore_ttl = tikv.ignore_ttl;
        options.rate_limit = self.pairs.rate_limit.clone();
        let (client, source) = (self.cluster.kv().await?, tikv.connect().await?);
        let copy = text::import_from_tikv(&client, source, &options);
        Ok(progress::show(&options.progress, copy).await?)
    }
}

impl TikvArguments {
    /// Connects to the source cluster, which is never shown the target's certificate.
    async fn connect(&self) -> Result<PlacementClient, CliError> {
        let dialer = match (&self.tikv_ca, &self.tikv_cert, &self.tikv_key) {
            (Some(ca), Some(cert), Some(key)) => {
                let tls = Tls::load(Credentials::files(ca, cert, key));
                Dialer::with_tls(tls.map_err(|error| CliError::Server(error.into()))?)
            }
            _ => Dialer::default(),
        };
        let dialer = dialer.for_foreign_servers();
        let endpoints = self.from_tikv.iter().map(ToString::to_string).collect();
        let source =
            PlacementClient::connect_with_dialer(dialer, endpoints, None, CONNECT_DEADLINE);
        source.await.map_err(|error| {
            let why = format!(
                "cannot reach the source: {error}; --from-tikv takes the address of its PD, and \
                 --tikv-ca, --tikv-cert and --tikv-key its certificates"
            );
            CliError::Server(why.into())
        })
    }
}

/// The note for an empty range, which may still hold keys of the other kind.
pub(super) fn nothing_found(is_txn: bool) -> &'static str {
    if is_txn {
        "there are no transactional keys in the range; without --txn, raw keys are read"
    } else {
        "there are no raw keys in the range; --txn reads transactional keys"
    }
}

/// Prints a table of one row, from its headers and cells.
pub(super) fn print_row(cells: Vec<(&str, String)>) -> Result<(), CliError> {
    let (headers, row): (Vec<_>, Vec<_>) =
        cells.into_iter().map(|(header, cell)| ((header, Align::Right), cell)).unzip();
    print(&table(&headers, [row]))
}
