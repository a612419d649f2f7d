//! `esker export`: the pairs of a range as JSON Lines or CSV. A file gets its name only when it is
//! complete, and only its owner can read it.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use clap::Args;
use esker_backup::Error;
use esker_backup::text::{self, ExportOptions, Exported, Format};
use esker_client::KvClient;
use esker_model::Timestamp;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::import::{PairArguments, delimiter, nothing_found, print_row};
use super::interrupt::Interrupt;
use super::kv::KeyArguments;
use super::number::{Moment, moment};
use super::output::{note, print_json};
use super::progress;

/// Writes the pairs of a range as JSON Lines or CSV
///
/// `esker import` reads the result back exactly, binary data and expiry included. Transactional
/// keys are one snapshot. In CSV, `\xNN` stands for a byte that is unprintable or would begin a
/// formula.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker export users.csv --prefix user/\n  esker export pairs.jsonl --txn --at -5m"
)]
pub struct ExportArguments {
    /// The file to write, or to replace; `-` or none for standard output
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    keys: KeyArguments,
    /// Reads transactional keys at a timestamp, or at a time before now such as -5m
    #[arg(long, value_name = "MOMENT", requires = "txn", allow_hyphen_values = true, value_parser = moment)]
    at: Option<Moment>,
    #[command(flatten)]
    pairs: PairArguments,
    /// The CSV delimiter: ';', '|' or tab [default: ,]
    #[arg(long, value_name = "CHARACTER", value_parser = delimiter)]
    delimiter: Option<u8>,
    /// Begins with a byte order mark, by which Excel recognises UTF-8
    #[arg(long)]
    bom: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
}

/// Whether a path names standard output. A file that it is redirected to must not be replaced,
/// because the shell may be appending to it.
fn is_standard_output(path: &Path) -> bool {
    ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"].iter().any(|name| path == Path::new(name))
}

impl ExportArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let file = self.file.as_deref().filter(|path| !is_standard_output(path));
        let mut options = self.options(file)?;
        let client = self.cluster.kv().await?;
        options.at = match self.at {
            Some(Moment::At(at)) => Some(at),
            Some(Moment::Ago(ago)) if !ago.is_zero() => {
                let now_ms = client.placement().tso(1).await?.physical();
                let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
                Some(Timestamp::new(now_ms.saturating_sub(ago_ms), 1))
            }
            _ => None,
        };
        let exported = match file {
            Some(path) => self.export_to_file(&client, path, &options).await?,
            None => self.export_to_stream(&client, io::stdout(), &options).await?,
        };
        let file = file.filter(|path| path.is_file());
        let is_misnamed =
            |path: &Path| path.extension().is_some() && Format::of_path(path).is_none();
        if file.is_some_and(is_misnamed) && !self.cluster.json {
            let format = if options.format == Format::Csv { "CSV" } else { "JSON Lines" };
            note(&format!("the file is uncompressed {format}, whatever its extension says"));
        }
        self.report(&exported, file.is_some())
    }

    fn options(&self, file: Option<&Path>) -> Result<ExportOptions, CliError> {
        let mut options = ExportOptions::default();
        (options.from, options.to) = self.keys.bounds()?;
        options.txn = self.pairs.txn;
        options.keyspace.clone_from(&self.pairs.keyspace);
        let has_csv_option = self.delimiter.is_some() || self.bom;
        let format = self.pairs.format().or(file.and_then(Format::of_path));
        options.format = format.or(has_csv_option.then_some(Format::Csv)).unwrap_or_default();
        if has_csv_option && options.format != Format::Csv {
            return Err(CliError::Usage("--delimiter and --bom are only for CSV".to_owned()));
        }
        let is_tsv = file.and_then(Path::extension).is_some_and(|e| e.eq_ignore_ascii_case("tsv"));
        options.delimiter = self.delimiter.or(is_tsv.then_some(b'\t'));
        [options.key_encoding, options.value_encoding] = self.pairs.encodings();
        options.rate_limit = self.pairs.rate_limit.clone();
        Ok(options)
    }

    async fn export_to_file(
        &self,
        client: &KvClient,
        path: &Path,
        options: &ExportOptions,
    ) -> Result<Exported, CliError> {
        let failed = |error: io::Error| Error::io(format_args!("write {}", path.display()), &error);
        if path.metadata().is_ok_and(|found| !found.is_file()) {
            let pipe = File::options().write(true).open(path).map_err(failed)?;
            // Only the reader of standard output may stop early, as `head` does.
            return self.export_to_stream(client, pipe, options).await.map_err(
                |error| match error {
                    CliError::Output(error) => failed(error).into(),
                    other => other,
                },
            );
        }
        // A symbolic link stays, and its target is replaced.
        let target = path.canonicalize().or_else(|_| std::path::absolute(path)).map_err(failed)?;
        let mut interrupt = Interrupt::listen().map_err(|error| CliError::Server(error.into()))?;
        let mut builder = tempfile::Builder::new();
        builder.prefix(".esker-export-").permissions(Permissions::from_mode(0o600));
        let partial = builder.tempfile_in(target.parent().unwrap_or(&target)).map_err(failed)?;
        let output = partial.as_file().try_clone().map_err(failed)?;
        let exported = tokio::select! {
            exported = self.export_to_stream(client, output, options) => exported,
            signal = interrupt.recv() => Err(CliError::Server(format!("stopped by {signal}").into())),
        };
        let exported = exported.map_err(|error| {
            CliError::Server(format!("{error}; {} was not written", path.display()).into())
        })?;
        partial.as_file().sync_all().map_err(failed)?;
        partial.persist(target).map_err(|error| failed(error.error))?;
        Ok(exported)
    }

    async fn export_to_stream(
        &self,
        client: &KvClient,
        mut stream: impl Write + IsTerminal + Send + 'static,
        options: &ExportOptions,
    ) -> Result<Exported, CliError> {
        if self.bom {
            stream.write_all("\u{FEFF}".as_bytes()).map_err(CliError::Output)?;
        }
        let (is_terminal, is_closed) = (stream.is_terminal(), Arc::new(AtomicBool::new(false)));
        let export = text::export(client, Pipe { stream, is_closed: is_closed.clone() }, options);
        // No progress is drawn on the terminal that shows the pairs, because the lines would mix.
        let exported = if is_terminal {
            export.await
        } else {
            progress::show(&options.progress, export).await
        };
        if is_closed.load(Relaxed) {
            return Err(CliError::Output(io::ErrorKind::BrokenPipe.into()));
        }
        Ok(exported?)
    }

    /// Prints the summary. It goes to standard output only if the pairs went to a file.
    fn report(&self, exported: &Exported, has_file: bool) -> Result<(), CliError> {
        if self.cluster.json {
            let mut json = serde_json::json!(exported);
            json["ts"] = exported.at.map(|at| at.0).into();
            json["ts_text"] = exported.at.map(|at| at.0.to_string()).into();
            if has_file {
                return print_json(&json);
            }
            note(&json.to_string());
            return Ok(());
        }
        if exported.pairs == 0 {
            note(nothing_found(self.pairs.txn));
        }
        if exported.other_families > 0 {
            note(&format!(
                "raw pairs that were left out, because they are in the column families `lock` and \
                 `write`: {}; `esker backup` copies those too",
                exported.other_families
            ));
        }
        if exported.keyspace_pairs > 0 {
            note(&format!(
                "pairs of keyspaces that were left out: {}; --keyspace exports one, and `esker \
                 backup` copies all",
                exported.keyspace_pairs
            ));
        }
        if exported.etcd_records > 0 {
            note("the data of etcd's API was left out; `esker backup` copies that too");
        }
        if !has_file {
            return Ok(());
        }
        let mut cells =
            vec![("PAIRS", exported.pairs.to_string()), ("SIZE", progress::size(exported.bytes))];
        cells.extend(exported.at.map(|at| ("TIMESTAMP", at.0.to_string())));
        print_row(cells)
    }
}

/// A writer that records when its reader has closed the pipe, as `head` does.
struct Pipe<W> {
    stream: W,
    is_closed: Arc<AtomicBool>,
}

impl<W> Pipe<W> {
    fn note(&self, error: &io::Error) {
        self.is_closed.store(error.kind() == io::ErrorKind::BrokenPipe, Relaxed);
    }
}

impl<W: Write> Write for Pipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes).inspect_err(|error| self.note(error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush().inspect_err(|error| self.note(error))
    }
}
