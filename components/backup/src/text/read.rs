//! Inputs. A file or a pipe flows in, and validated rows flow out in its order. An error names the
//! input and the line.

use std::borrow::Cow;
use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::num::NonZeroUsize;
use std::path::PathBuf;

use esker_model::limits::{MAX_COMMAND_BYTES, MAX_KEY_BYTES};
use esker_model::memcomparable;
use esker_rpc::feed::Keys;
use esker_rpc::ownership::{Owner, Ownership};

use super::charset::{Charset, Decoded, decode};
use super::field::{Encoding, Role, normal, parse_expiry, parse_ttl};
use super::pair_size::max_value_bytes;
use super::scope::KEYSPACE_PREFIX_BYTES;
use super::{Format, Row, json, table};
use crate::{Error, Progress, Result};

/// The longest row. JSON spends up to six characters on a byte.
pub(super) const MAX_LINE_BYTES: usize = 6 * MAX_COMMAND_BYTES + 1024;

/// The size of an input's head, from which its format and layout are detected.
pub(super) const HEAD_BYTES: usize = 256 << 10;

/// The most notes about one input.
const MAX_NOTES: usize = 8;

/// A file or a stream of rows.
pub struct Input {
    name: String,
    source: Source,
}

enum Source {
    File(PathBuf),
    Stream(Box<dyn Read + Send>),
}

impl fmt::Debug for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Input").field(&self.name).finish()
    }
}

/// A column of a CSV file, or a field of a JSON object.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Column {
    /// Its name, in any case.
    Name(String),
    /// Its number. The first column is 1.
    Position(NonZeroUsize),
}

/// How inputs are read. An option that is `None` is detected for each input.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ReadOptions {
    /// JSON Lines or CSV.
    pub format: Option<Format>,
    /// The character set of an input without a byte order mark.
    pub charset: Charset,
    /// The ASCII character between the cells of CSV.
    pub delimiter: Option<u8>,
    /// Whether CSV has a header.
    pub header: Option<bool>,
    /// The column of keys, in place of `key`.
    pub key_column: Option<Column>,
    /// The column of values, in place of `value`.
    pub value_column: Option<Column>,
    /// The column of times to live, in place of `ttl`.
    pub ttl_column: Option<Column>,
    /// The encoding of keys, unless their column's name has one.
    pub key_encoding: Encoding,
    /// The encoding of values, unless their column's name has one.
    pub value_encoding: Encoding,
    /// The delimiter that a file's name suggests. It decides if the rows allow several.
    pub(super) preferred_delimiter: Option<u8>,
}

impl ReadOptions {
    pub(super) fn column(&self, role: Role) -> Option<&Column> {
        [&self.key_column, &self.value_column, &self.ttl_column].get(role as usize)?.as_ref()
    }

    /// The role of the column with this [`normal`] name, and the encoding that the name states.
    pub(super) fn role(&self, name: &str) -> Option<(Role, Option<Encoding>)> {
        let standard = Role::of(name);
        let is_chosen = |role: &Role| match self.column(*role) {
            Some(Column::Name(chosen)) => normal(chosen) == name,
            _ => false,
        };
        match Role::ALL.into_iter().find(is_chosen) {
            Some(role) => Some((role, standard.and_then(|(_, encoding)| encoding))),
            None => standard.filter(|(role, _)| self.column(*role).is_none()),
        }
    }
}

/// The text of a field, and the encoding that its name says.
pub(super) struct Field<'a> {
    pub text: Cow<'a, str>,
    pub encoding: Option<Encoding>,
}

/// The fields of a row, by [`Role`].
pub(super) type Fields<'a> = [Option<Field<'a>>; 4];

/// Why an input was not read to its end.
#[derive(Debug)]
pub(super) enum Problem {
    Malformed {
        line: u64,
        reason: String,
    },
    Unreadable(io::Error),
    /// The receiver of the rows failed.
    Receiver(Error),
}

impl Problem {
    pub fn at(line: u64, reason: impl Into<String>) -> Self {
        Problem::Malformed { line, reason: reason.into() }
    }
}

impl From<io::Error> for Problem {
    fn from(error: io::Error) -> Self {
        Problem::Unreadable(error)
    }
}

/// The notes about what was assumed or left out in one input, without duplicates.
#[derive(Default)]
pub(super) struct Notes(Vec<String>);

impl Notes {
    pub fn add(&mut self, note: impl AsRef<str>) {
        if self.0.len() < MAX_NOTES && !self.0.iter().any(|known| known == note.as_ref()) {
            self.0.push(note.as_ref().to_owned());
        }
    }
}

/// The rules that the target cluster imposes on rows.
#[derive(Clone, Copy)]
pub(super) struct Rules<'a> {
    /// Who owns which keys in the target.
    pub ownership: &'a Ownership,
    pub is_txn: bool,
    pub has_keyspace: bool,
    /// The moment from which times to live count, in seconds since 1970.
    pub now_s: u64,
}

impl Input {
    /// The file at `path`. It may be a named pipe.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        Input { name: path.display().to_string(), source: Source::File(path) }
    }

    /// A stream, and its name in errors. It is read on a thread that may block.
    pub fn reader(name: impl Into<String>, reader: impl Read + Send + 'static) -> Self {
        Input { name: name.into(), source: Source::Stream(Box::new(reader)) }
    }

    /// The size of a regular file. Fails if there is no such file.
    pub(super) fn size(&self) -> Result<Option<u64>> {
        let Source::File(path) = &self.source else { return Ok(None) };
        let found = path.metadata().map_err(|error| unreadable(&self.name, &error))?;
        Ok(found.is_file().then_some(found.len()))
    }

    /// Passes each row to `emit`. Returns the notes, each with the input's name.
    pub(super) fn read(
        self,
        options: &ReadOptions,
        rules: Rules<'_>,
        progress: &Progress,
        mut emit: impl FnMut(Row) -> Result<()>,
    ) -> Result<Vec<String>> {
        let (name, mut options, mut notes) = (self.name, options.clone(), Notes::default());
        let stream: Box<dyn Read> = match self.source {
            Source::Stream(stream) => stream,
            Source::File(path) => {
                if path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("tsv")) {
                    options.preferred_delimiter = Some(b'\t');
                }
                // A file that is called CSV is still read as JSON if it looks like that.
                let named = Format::of_path(&path).filter(|format| *format == Format::JsonLines);
                options.format = options.format.or(named);
                Box::new(File::open(path).map_err(|error| unreadable(&name, &error))?)
            }
        };
        let mut last_key = None;
        let receive = |line, fields: Fields<'_>| {
            let row = row(fields, &options, rules).map_err(|reason| Problem::at(line, reason))?;
            last_key = Some(row.key.clone());
            emit(row).map_err(Problem::Receiver)
        };
        let parsed = parse(Counted { stream, progress }, &options, &mut notes, receive);
        match last_key.as_deref() {
            None => notes.add("there are no rows"),
            Some(b"Total" | b"TOTAL" | b"Grand Total" | b"Sum") => {
                notes.add("the last row looks like a spreadsheet's total, and was read as a pair");
            }
            Some(_) => {}
        }
        match parsed {
            Ok(()) => Ok(notes.0.iter().map(|note| format!("{name}: {note}")).collect()),
            Err(Problem::Malformed { line, reason }) => {
                Err(Error::invalid(format!("{name}, line {line}: {reason}")))
            }
            Err(Problem::Unreadable(error)) => Err(unreadable(&name, &error)),
            Err(Problem::Receiver(error)) => Err(error),
        }
    }
}

fn unreadable(name: &str, error: &io::Error) -> Error {
    if error.kind() == io::ErrorKind::InvalidData {
        return Error::invalid(format!("cannot read {name}: {error}"));
    }
    Error::io(format_args!("read {name}"), error)
}

fn parse(
    stream: impl Read,
    options: &ReadOptions,
    notes: &mut Notes,
    mut emit: impl FnMut(u64, Fields<'_>) -> Result<(), Problem>,
) -> Result<(), Problem> {
    let Decoded { mut text, is_converted } = decode(stream, options.charset)?;
    let mut head = Vec::new();
    text.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    if head.iter().take(4).any(|byte| *byte == 0) {
        let why = "the file has zero bytes, so it is not UTF-8: save it as UTF-8, or give \
                   --charset utf-16le or utf-16be";
        return Err(Problem::at(1, why));
    }
    let emit = |line: u64, fields: Fields<'_>| {
        let is_replaced = |field: &Field<'_>| field.text.contains(char::REPLACEMENT_CHARACTER);
        if is_converted && fields.iter().flatten().any(is_replaced) {
            let why = "the row is not valid in the file's character set: check --charset, or save \
                       the file as UTF-8";
            return Err(Problem::at(line, why));
        }
        emit(line, fields)
    };
    let whole = Cursor::new(&head).chain(text);
    match options.format.unwrap_or_else(|| format_of(&head)) {
        Format::JsonLines => json::read(whole, options, notes, emit),
        Format::Csv => table::read(&head, whole, options, notes, emit),
    }
}

/// Detects the format. A CSV key may begin with a brace, as `{user}:1` does, but hardly with a brace
/// and a quote.
fn format_of(head: &[u8]) -> Format {
    let visible: Vec<u8> =
        head.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).take(3).collect();
    match visible[..] {
        [b'{', b'"' | b'}' | b'\'', ..] | [b'[', b'{', ..] | [b'[', b']'] => Format::JsonLines,
        _ => Format::Csv,
    }
}

/// Bytes as text. An error continues "the key …".
pub(super) fn text(bytes: &[u8]) -> Result<&str, &'static str> {
    if bytes.contains(&0) {
        return Err("has a zero byte, so the file is not text: save it as UTF-8, with binary \
                    data in hex or base64");
    }
    str::from_utf8(bytes).map_err(|_| {
        "is not valid UTF-8: save the file as UTF-8, or name its character set, as in --charset \
         windows-1252"
    })
}

fn row(fields: Fields<'_>, options: &ReadOptions, rules: Rules<'_>) -> Result<Row, String> {
    let [key, value, ttl, expiry] = fields;
    let bytes_of = |field: Option<Field<'_>>, name: &str, encoding: Encoding| {
        let field = field.ok_or_else(|| format!("the row has no {name}"))?;
        let decoded = field.encoding.unwrap_or(encoding).decode(&field.text);
        decoded.map_err(|why| format!("the {name} {why}"))
    };
    let key = bytes_of(key, "key", options.key_encoding)?;
    let value = bytes_of(value, "value", options.value_encoding)?;
    let most = MAX_KEY_BYTES - if rules.has_keyspace { KEYSPACE_PREFIX_BYTES } else { 0 };
    if key.is_empty() && !rules.has_keyspace {
        return Err("the key is empty".into());
    }
    let keys = if rules.is_txn { Keys::Transactional } else { Keys::Raw };
    match rules.ownership.owner_of(keys, &key).filter(|_| !rules.has_keyspace) {
        Some(Owner::Etcd) => {
            return Err("the key lies in the range that is reserved for etcd's API".into());
        }
        Some(owner) => {
            return Err(format!(
                "the key lies in the range of {owner}: export and import each keyspace with --keyspace"
            ));
        }
        None => {}
    }
    // A raw key that API v2 wrote outside any keyspace is exported in its stored form, which is longer.
    let is_stored = || memcomparable::decode(&key).is_some_and(|plain| plain.len() <= most);
    if key.len() > most && (rules.is_txn || rules.has_keyspace || !is_stored()) {
        return Err(format!("the key has {} bytes, and a key has at most {most}", key.len()));
    }
    let ttl = ttl.map_or(Ok(None), |field| parse_ttl(&field.text))?;
    let expiry = expiry.map_or(Ok(None), |field| parse_expiry(&field.text))?;
    if ttl.is_some() && expiry.is_some() {
        return Err("the row has both a `ttl` and an `expires_at`: keep one".into());
    }
    let expires_at_s = expiry.or(ttl.map(|ttl| rules.now_s + ttl));
    let (bytes, most) = (value.len(), max_value_bytes(key.len(), expires_at_s.is_some(), rules));
    if bytes > most {
        return Err(format!("the value has {bytes} bytes, and at most {most} fit with this key"));
    }
    Ok(Row { key: key.into(), value: value.into(), expires_at_s })
}

/// Counts what is read as work done.
struct Counted<'a, R> {
    stream: R,
    progress: &'a Progress,
}

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.stream.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read.inspect(|bytes| self.progress.advance(*bytes as u64)),
            }
        }
    }
}
