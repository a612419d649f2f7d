//! The layout of a CSV file: its delimiter, header and columns. They are found from the first rows,
//! and then every row flows out as its fields.
//!
//! If the first rows leave the layout ambiguous, the error names the option that settles it.

use std::io::BufRead;

use esker_common::text::without_bom;

use super::field::{Encoding, Role, normal, quoted};
use super::read::{Column, Field, Fields, HEAD_BYTES, Notes, Problem, ReadOptions};
use super::records::{Record, Records};

/// The delimiters that are recognised.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// The rows from which the layout is found.
const MAX_SAMPLE_ROWS: usize = 32;

/// A first row with one of these words may be a header. It is not read as a pair without `--no-header`.
const HEADER_WORDS: [&str; 9] =
    ["id", "name", "keys", "values", "val", "data", "content", "column1", "field1"];

struct Layout {
    delimiter: u8,
    is_padded: bool,
    header: Option<Record>,
    /// The first line that may hold a pair.
    first_line: u64,
    /// By role: the index of its column, and the encoding that the header names.
    columns: [Option<(usize, Option<Encoding>)>; 4],
    /// The most cells that a row may fill.
    width: usize,
}

/// Passes each row of `input` to `emit`. `head` is a copy of its first bytes.
pub(super) fn read(
    head: &[u8],
    input: impl BufRead,
    options: &ReadOptions,
    notes: &mut Notes,
    mut emit: impl FnMut(u64, Fields<'_>) -> Result<(), Problem>,
) -> Result<(), Problem> {
    let Some(layout) = find_layout(head, options, notes)? else { return Ok(()) };
    let mut records = Records::new(input, layout.delimiter, layout.is_padded);
    let mut record = Record::default();
    while records.read(&mut record)? {
        if record.line < layout.first_line {
            continue;
        }
        if layout.header.as_ref().is_some_and(|header| repeats(header, &record)) {
            notes.add("rows that repeat the header were skipped");
        } else {
            emit(record.line, layout.fields(&record)?)?;
        }
    }
    Ok(())
}

/// Whether a row is the header again, as in files that were joined.
fn repeats(header: &Record, record: &Record) -> bool {
    let is_same = |index| match (header.cells.get(index), record.cells.get(index)) {
        (Some(name), Some(cell)) => without_bom(cell) == name,
        _ => false,
    };
    (0..header.width()).all(is_same)
}

impl Layout {
    fn fields<'a>(&self, record: &'a Record) -> Result<Fields<'a>, Problem> {
        let refused = |why: String| Problem::at(record.line, why);
        if record.width() > self.width {
            let (found, expected, delimiter) = (record.width(), self.width, self.delimiter);
            let columns =
                if self.header.is_some() { "" } else { ", or name the columns in a header" };
            return Err(refused(format!(
                "the row has {found} cells instead of {expected}: put quotes around a cell that \
                 contains {}{columns}",
                quoted([delimiter])
            )));
        }
        let mut fields = Fields::default();
        for role in Role::ALL {
            let Some((index, encoding)) = self.columns[role as usize] else { continue };
            let name = role.name();
            let cell = match (record.cells.get(index), role) {
                (Some(cell), _) => cell,
                (None, Role::Ttl | Role::Expiry) => continue,
                (None, Role::Key | Role::Value) => {
                    return Err(refused(format!(
                        "the row has no {name}, which is cell {} of those separated by {}",
                        index + 1,
                        quoted([self.delimiter])
                    )));
                }
            };
            let text =
                super::read::text(cell).map_err(|why| refused(format!("the {name} {why}")))?;
            fields[role as usize] = Some(Field { text: text.into(), encoding });
        }
        Ok(fields)
    }
}

/// `None` for a file without rows.
fn find_layout(
    head: &[u8],
    options: &ReadOptions,
    notes: &mut Notes,
) -> Result<Option<Layout>, Problem> {
    let (declared, first_line) = declared_delimiter(head);
    let chosen = options.delimiter.or(declared);
    let delimiters = chosen.map_or(DELIMITERS.to_vec(), |delimiter| vec![delimiter]);
    let samples: Vec<(u8, Vec<Record>)> = delimiters
        .into_iter()
        .map(|delimiter| (delimiter, sample(head, delimiter, first_line)))
        .collect();
    if options.header != Some(false) {
        let headers = samples.iter().filter_map(|(delimiter, rows)| {
            Some((*delimiter, rows, rows.iter().position(|row| is_header(row, options))?))
        });
        // Take the earliest header, because a later cell may look like a header with another delimiter.
        if let Some((delimiter, rows, at)) = headers.min_by_key(|(_, rows, at)| rows[*at].line) {
            skip_titles(&rows[..at], &rows[at], options, notes)?;
            return with_header(delimiter, &rows[at], options, notes).map(Some);
        }
    }
    if samples.iter().any(|(_, rows)| rows.is_empty()) && head.len() < HEAD_BYTES {
        return Ok(None);
    }
    let (delimiter, rows) = choose_delimiter(&samples, options)?;
    let Some(first) = rows.first() else {
        return Err(Problem::at(1, "the file begins with too many empty rows: remove them"));
    };
    let has_names =
        Role::ALL.iter().any(|role| matches!(options.column(*role), Some(Column::Name(_))));
    if options.header == Some(true) || (has_names && options.header.is_none()) {
        return with_header(delimiter, first, options, notes).map(Some);
    }
    if options.header.is_none() {
        let is_name = |name: &String| Role::of(name).is_some() || HEADER_WORDS.contains(&&name[..]);
        if let Some(name) = names(first).iter().find(|name| is_name(name)) {
            let why = format!(
                "the row has the cell `{name}`, and may be a header without the columns `key` and \
                 `value`: give --header, with --key-column and --value-column unless they are the \
                 first two, or --no-header"
            );
            return Err(Problem::at(first.line, why));
        }
        notes.add(format!("no header was found, so line {} was read as a pair", first.line));
    }
    let is_padded = rows.len() > 1 && rows.iter().all(|row| row.has_padding);
    if is_padded {
        notes.add("every row has spaces around its cells, which were dropped");
    }
    let mut columns = [Some((0, None)), Some((1, None)), None, None];
    for role in Role::ALL {
        match options.column(role) {
            Some(Column::Position(number)) => {
                columns[role as usize] = Some((number.get() - 1, None))
            }
            Some(Column::Name(name)) => {
                let why = format!("without a header there is no column `{name}`: give its number");
                return Err(Problem::at(first.line, why));
            }
            None => {}
        }
    }
    let used = columns.iter().flatten().map(|(index, _)| index + 1).max().unwrap_or(0);
    let is_chosen = Role::ALL.iter().any(|role| options.column(*role).is_some());
    let width = if is_chosen { used.max(first.cells.len()) } else { used };
    Ok(Some(Layout { delimiter, is_padded, header: None, first_line, columns, width }))
}

/// The delimiter of Excel's first line `sep=;`, and the line at which the table begins.
fn declared_delimiter(head: &[u8]) -> (Option<u8>, u64) {
    let line = head.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
    let line = line.strip_prefix(b"\"").unwrap_or(line).to_ascii_lowercase();
    match line.strip_prefix(b"sep=") {
        Some([delimiter, after @ ..])
            if (delimiter.is_ascii_punctuation() || *delimiter == b'\t')
                && after.iter().all(|byte| *byte == b'"' || DELIMITERS.contains(byte)) =>
        {
            (Some(*delimiter), 2)
        }
        _ => (None, 1),
    }
}

fn sample(head: &[u8], delimiter: u8, first_line: u64) -> Vec<Record> {
    let mut records = Records::new(head, delimiter, true);
    let (mut rows, mut record) = (Vec::new(), Record::default());
    while rows.len() < MAX_SAMPLE_ROWS {
        let read = records.read(&mut record);
        if matches!(read, Ok(false)) {
            // The head may end within a row.
            if head.len() >= HEAD_BYTES && rows.len() > 1 {
                rows.pop();
            }
            break;
        }
        if record.line >= first_line {
            rows.push(record.clone());
        }
        if read.is_err() {
            break;
        }
    }
    rows
}

fn names(row: &Record) -> Vec<String> {
    row.cells.iter().map(|cell| normal(&String::from_utf8_lossy(cell)).into_owned()).collect()
}

/// Whether a row names the key's and the value's columns, as far as they are not given by number.
fn is_header(row: &Record, options: &ReadOptions) -> bool {
    let found: Vec<Role> =
        names(row).iter().filter_map(|name| Some(options.role(name)?.0)).collect();
    let is_numbered = |role| matches!(options.column(role), Some(Column::Position(_)));
    let roles = [Role::Key, Role::Value];
    roles.iter().all(|role| found.contains(role) || is_numbered(*role))
        && roles.iter().any(|role| found.contains(role))
}

/// Accepts titles and comments above the header, but nothing that could be a pair.
fn skip_titles(
    above: &[Record],
    header: &Record,
    options: &ReadOptions,
    notes: &mut Notes,
) -> Result<(), Problem> {
    let is_title = |row: &&Record| {
        row.cells.iter().filter(|cell| !cell.is_empty()).count() < 2
            || row.cells.get(0).is_some_and(|cell| cell.starts_with(b"#"))
    };
    if let Some(row) = above.iter().find(|row| !is_title(row)).filter(|_| options.header.is_none())
    {
        let why = format!(
            "the row may be a pair, but line {} is a header: give --header to skip the rows above \
             that, or --no-header",
            header.line
        );
        return Err(Problem::at(row.line, why));
    }
    if !above.is_empty() {
        notes.add(format!("the rows above the header in line {} were skipped", header.line));
    }
    Ok(())
}

fn with_header(
    delimiter: u8,
    header: &Record,
    options: &ReadOptions,
    notes: &mut Notes,
) -> Result<Layout, Problem> {
    let (names, width) = (names(header), header.width());
    let mut columns = [None; 4];
    for role in Role::ALL {
        if let Some(Column::Position(number)) = options.column(role) {
            let index = number.get() - 1;
            let encoding = names.get(index).and_then(|name| Role::of(name)?.1);
            columns[role as usize] = Some((index, encoding));
        }
    }
    for (index, name) in names.iter().enumerate() {
        let Some((role, encoding)) = options.role(name) else { continue };
        if let Some((other, _)) = columns[role as usize].replace((index, encoding)) {
            let (other, this, name) = (other + 1, index + 1, role.name());
            let why = format!("columns {other} and {this} are both the {name}: rename one");
            return Err(Problem::at(header.line, why));
        }
    }
    for (role, index) in Role::ALL.into_iter().zip(0..) {
        let is_taken = columns.iter().flatten().any(|(taken, _)| *taken == index);
        let missing = match (columns[index], options.column(role)) {
            (None, Some(Column::Name(name))) => name,
            (None, None) if index < 2 && width == 2 && !is_taken => {
                columns[index] = Some((index, None));
                continue;
            }
            (None, None) if index < 2 => role.name(),
            _ => continue,
        };
        let found: Vec<String> = header.cells.iter().take(width.min(8)).map(quoted).collect();
        let why = format!(
            "the header has no column `{missing}`, but {}: name one with --key-column, \
             --value-column or --ttl-column",
            found.join(", ")
        );
        return Err(Problem::at(header.line, why));
    }
    for (index, cell) in header.cells.iter().enumerate().filter(|(_, cell)| !cell.is_empty()) {
        if !columns.iter().flatten().any(|(taken, _)| *taken == index) {
            notes.add(format!("the column {} was ignored", quoted(cell)));
        }
    }
    let used = columns.iter().flatten().map(|(index, _)| index + 1).max().unwrap_or(0);
    if header.has_padding {
        notes.add("the header has spaces around its cells, so they were dropped in every row");
    }
    Ok(Layout {
        delimiter,
        is_padded: header.has_padding,
        header: Some(header.clone()),
        first_line: header.line + 1,
        columns,
        width: width.max(used),
    })
}

/// The delimiter that makes pairs of the most rows, or else the one that most rows contain.
fn choose_delimiter<'a>(
    samples: &'a [(u8, Vec<Record>)],
    options: &ReadOptions,
) -> Result<(u8, &'a [Record]), Problem> {
    let is_chosen = Role::ALL.iter().any(|role| options.column(*role).is_some());
    let score = |rows: &[Record]| {
        let divided = || rows.iter().filter(|row| row.cells.len() > 1);
        let is_pair = |row: &&Record| is_chosen || row.width() <= 2;
        (divided().count(), divided().filter(is_pair).count())
    };
    let best = samples.iter().map(|(_, rows)| score(rows)).max().unwrap_or_default();
    let mut winners = samples.iter().filter(|(_, rows)| score(rows) == best);
    let is_preferred = |delimiter: u8| options.preferred_delimiter == Some(delimiter);
    if let Some((delimiter, rows)) = winners.clone().find(|(delimiter, _)| is_preferred(*delimiter))
    {
        return Ok((*delimiter, rows));
    }
    let (delimiter, rows) = winners.next().expect("there is a delimiter to try");
    if let Some((other, _)) = winners.next().filter(|_| best.0 > 0) {
        let why = format!(
            "both {} and {} could separate the cells: give --delimiter, or add the header",
            quoted([*delimiter]),
            quoted([*other])
        );
        return Err(Problem::at(rows[0].line, why));
    }
    Ok((*delimiter, rows))
}
