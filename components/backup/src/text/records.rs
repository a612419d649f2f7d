//! The records of a CSV file, as the crate `csv` parses them, each with the number of its first line.
//!
//! That crate accepts every input: a quote that is never closed takes the following rows into one
//! cell of any size. So each record is bounded, and its cells are compared with the text that they
//! came from.

use std::io::{self, Read};

use bytes::BytesMut;
use csv::ByteRecord;
use esker_common::text::without_bom;

use super::read::{MAX_LINE_BYTES, Problem};

/// DOS ended its files with this character, and `copy a+b` still does.
const END_OF_FILE: u8 = 0x1A;

#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    pub cells: ByteRecord,
    pub line: u64,
    /// Whether spaces around a cell were dropped.
    pub has_padding: bool,
}

impl Record {
    /// The number of cells up to the last one that is not blank.
    pub fn width(&self) -> usize {
        let is_blank = |cell: &&[u8]| matches!(cell.trim_ascii(), [] | [END_OF_FILE]);
        self.cells.len() - self.cells.iter().rev().take_while(is_blank).count()
    }
}

/// Keeps a copy of the text that the parser reads, and ends the input within a record that is too long.
struct Recorder<R> {
    input: R,
    /// The text from the start of the current record on.
    text: BytesMut,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.text.len() > MAX_LINE_BYTES {
            return Ok(0);
        }
        let length = self.input.read(buffer)?;
        self.text.extend_from_slice(&buffer[..length]);
        Ok(length)
    }
}

pub(super) struct Records<R> {
    parser: csv::Reader<Recorder<R>>,
    parsed: ByteRecord,
    /// Whether spaces around cells are layout, and not data.
    is_padded: bool,
    /// The current line. The parser's own count ignores a CR without an LF.
    line: u64,
    /// The last byte that was counted, so that CR LF ends only one line.
    previous: u8,
}

impl<R: Read> Records<R> {
    pub fn new(input: R, delimiter: u8, is_padded: bool) -> Self {
        let parser = csv::ReaderBuilder::new()
            .delimiter(delimiter)
            .has_headers(false)
            .flexible(true)
            .from_reader(Recorder { input, text: BytesMut::new() });
        Records { parser, parsed: ByteRecord::new(), is_padded, line: 1, previous: 0 }
    }

    /// Reads the next record that is not blank. Returns `false` at the end of the input. After a
    /// misplaced quote, the record has the cells up to the faulty one.
    pub fn read(&mut self, record: &mut Record) -> Result<bool, Problem> {
        loop {
            let start = self.parser.position().byte();
            let is_read =
                self.parser.read_byte_record(&mut self.parsed).map_err(io::Error::from)?;
            let length = (self.parser.position().byte() - start) as usize;
            let text = self.parser.get_mut().text.split_to(length);
            // The parser skips a byte order mark at the start, and empty lines before each record.
            let text = if start == 0 { without_bom(&text) } else { &text[..] };
            let empty = text.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            let (empty_lines, row) = text.split_at(empty);
            self.count_lines(empty_lines);
            (record.line, record.has_padding) = (self.line, false);
            record.cells.clear();
            self.count_lines(row);
            if length > MAX_LINE_BYTES {
                let why = "the row is longer than any pair; a quote may not be closed";
                return Err(Problem::at(record.line, why));
            }
            if !is_read {
                return Ok(false);
            }
            self.copy_cells(row, record).map_err(|why| Problem::at(record.line, why))?;
            if record.width() > 0 {
                return Ok(true);
            }
        }
    }

    fn count_lines(&mut self, text: &[u8]) {
        for &byte in text {
            self.line += u64::from(byte == b'\r' || (byte == b'\n' && self.previous != b'\r'));
            self.previous = byte;
        }
    }

    /// Copies the parsed cells into `record`, and checks their quotes in `row`, the record's text.
    fn copy_cells(&self, mut row: &[u8], record: &mut Record) -> Result<(), &'static str> {
        for cell in &self.parsed {
            let after = if let Some(quoted) = row.strip_prefix(b"\"") {
                record.cells.push_field(cell);
                skip_quoted(quoted, cell)?
            } else {
                let kept = if self.is_padded { cell.trim_ascii() } else { cell };
                record.cells.push_field(kept);
                record.has_padding |= kept.len() < cell.len();
                if cell.trim_ascii().starts_with(b"\"") {
                    return Err("a space precedes a quote: remove the spaces around quoted cells");
                }
                &row[cell.len()..]
            };
            // The delimiter, or the end of the line.
            row = after.get(1..).unwrap_or_default();
        }
        Ok(())
    }
}

/// Skips a cell and its closing quote in `text`, which begins after the opening quote.
fn skip_quoted<'a>(mut text: &'a [u8], cell: &[u8]) -> Result<&'a [u8], &'static str> {
    const TRAILING_TEXT: &str = "text or a space follows a closing quote: close each quoted cell, \
                                 and write a quote within it twice";
    for part in cell.split_inclusive(|byte| *byte == b'"') {
        text = text.strip_prefix(part).ok_or(TRAILING_TEXT)?;
        if part.ends_with(b"\"") {
            text = text.strip_prefix(b"\"").ok_or(TRAILING_TEXT)?;
        }
    }
    text.strip_prefix(b"\"").ok_or("a quote is opened and never closed")
}
