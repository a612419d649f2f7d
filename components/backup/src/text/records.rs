//! The syntax of CSV. UTF-8 flows in, and records of cells flow out, each with its first line.
//!
//! The crate `csv` accepts every input: a quote that is never closed takes the remaining rows into
//! one cell, without a bound on its size. Here that is an error.

use std::io::BufRead;

use super::read::{MAX_LINE_BYTES, Problem};

/// The cells of one record: four times the columns of a spreadsheet.
const MAX_CELLS: usize = 65_536;

/// DOS ended its files with this character, and `copy a+b` still does.
const END_OF_FILE: u8 = 0x1A;

#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    pub line: u64,
    /// Whether spaces around a cell were dropped.
    pub has_padding: bool,
}

impl Record {
    pub fn cell(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)?;
        Some(&self.bytes[index.checked_sub(1).map_or(0, |before| self.ends[before])..end])
    }

    pub fn cells(&self) -> impl ExactSizeIterator<Item = &[u8]> + DoubleEndedIterator {
        (0..self.ends.len()).map(|index| self.cell(index).unwrap_or_default())
    }

    /// The number of cells up to the last one that is not blank.
    pub fn width(&self) -> usize {
        let is_blank = |cell: &[u8]| matches!(cell.trim_ascii(), [] | [END_OF_FILE]);
        self.cells().rposition(|cell| !is_blank(cell)).map_or(0, |last| last + 1)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted cell: its end, or the first of two.
    AfterQuote,
    Closed,
}

pub(super) struct Records<R> {
    input: R,
    delimiter: u8,
    /// Whether spaces around cells are layout, and not data.
    is_padded: bool,
    line: u64,
    /// The last byte, by which CR LF counts as one end of a line.
    previous: u8,
}

impl<R: BufRead> Records<R> {
    pub fn new(input: R, delimiter: u8, is_padded: bool) -> Self {
        Records { input, delimiter, is_padded, line: 1, previous: 0 }
    }

    /// Reads the next record that is not blank. Returns `false` at the end of the input. After an
    /// error the record holds what came before it.
    pub fn read(&mut self, record: &mut Record) -> Result<bool, Problem> {
        loop {
            record.bytes.clear();
            record.ends.clear();
            (record.line, record.has_padding) = (self.line, false);
            let has_more = self.read_cells(record);
            if has_more.is_err() {
                record.ends.push(record.bytes.len());
            }
            let (has_more, is_blank) = (has_more?, record.width() == 0);
            if !is_blank || !has_more {
                return Ok(!is_blank);
            }
        }
    }

    /// Returns whether the record ended with its line, and not with the input.
    fn read_cells(&mut self, record: &mut Record) -> Result<bool, Problem> {
        let (delimiter, is_padded) = (self.delimiter, self.is_padded);
        let mut state = State::CellStart;
        loop {
            let buffer = self.input.fill_buf()?;
            let Some(&byte) = buffer.first() else {
                if state == State::Quoted {
                    return Err(Problem::at(record.line, "a quote is opened and never closed"));
                }
                end_cell(record, is_padded && state == State::Unquoted);
                return Ok(false);
            };
            if record.bytes.len() > MAX_LINE_BYTES || record.ends.len() > MAX_CELLS {
                let why = "the row is longer than any pair; a quote may not be closed";
                return Err(Problem::at(record.line, why));
            }
            if matches!(state, State::Quoted | State::Unquoted) {
                let stop = if state == State::Quoted { b'"' } else { delimiter };
                let is_special = |&byte: &u8| byte == stop || byte == b'\n' || byte == b'\r';
                let plain = buffer.iter().position(is_special).unwrap_or(buffer.len());
                if plain > 0 {
                    record.bytes.extend_from_slice(&buffer[..plain]);
                    self.previous = buffer[plain - 1];
                    self.input.consume(plain);
                    continue;
                }
            }
            self.input.consume(1);
            let is_second_half = byte == b'\n' && self.previous == b'\r';
            self.previous = byte;
            self.line += u64::from(matches!(byte, b'\r' | b'\n') && !is_second_half);
            match (state, byte) {
                (State::Quoted, b'"') => state = State::AfterQuote,
                (State::Quoted, _) | (State::AfterQuote, b'"') => {
                    record.bytes.push(byte);
                    state = State::Quoted;
                }
                _ if is_second_half => {}
                _ if matches!(byte, b'\r' | b'\n') || byte == delimiter => {
                    end_cell(record, is_padded && state == State::Unquoted);
                    if byte != delimiter {
                        return Ok(true);
                    }
                    state = State::CellStart;
                }
                (State::CellStart, b'"') => state = State::Quoted,
                (State::CellStart, b' ' | b'\t') if is_padded => record.has_padding = true,
                (State::CellStart | State::Unquoted, _) => {
                    record.bytes.push(byte);
                    state = State::Unquoted;
                }
                (State::AfterQuote | State::Closed, b' ' | b'\t' | END_OF_FILE) => {
                    state = State::Closed;
                }
                (State::AfterQuote | State::Closed, _) => {
                    let why = "text follows a closing quote: close each quoted cell, and write a \
                               quote within it twice";
                    return Err(Problem::at(record.line, why));
                }
            }
        }
    }
}

fn end_cell(record: &mut Record, drops_padding: bool) {
    let start = record.ends.last().copied().unwrap_or(0);
    while drops_padding && matches!(record.bytes[start..], [.., b' ' | b'\t']) {
        record.bytes.pop();
        record.has_padding = true;
    }
    record.ends.push(record.bytes.len());
}
