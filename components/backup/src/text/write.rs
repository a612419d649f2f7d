//! Rows flow in, and the lines of an exported file flow out. The names of its fields say their
//! encodings, so it is imported without options.
//!
//! Text in CSV is [escaped](Encoding::Escaped). That keeps binary data and ends of lines out of the
//! file, and lets a character that would begin a formula be written as `\xNN`. The usual leading
//! apostrophe could not be distinguished from one in the data.

use std::fmt::Write as _;

use super::field::{Encoding, Role, format_expiry, quoted};
use super::{Format, Row};
use crate::{Error, Result};

/// The characters that begin a formula. Spreadsheets for East Asia also accept the full-width forms.
const FORMULA_STARTS: &str = "=+-@＝＋－＠";

#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    pub format: Format,
    pub delimiter: u8,
    pub key_encoding: Encoding,
    pub value_encoding: Encoding,
    pub has_expiry: bool,
}

impl Style {
    /// The first line of the file, if it has one before the rows.
    pub fn header(&self) -> Result<Vec<u8>> {
        if self.format == Format::JsonLines {
            return Ok(Vec::new());
        }
        let names = [
            format!("key{}", in_csv(self.key_encoding).suffix()),
            format!("value{}", in_csv(self.value_encoding).suffix()),
            "expires_at".to_owned(),
        ];
        self.csv([Ok(names)])
    }

    pub fn lines(&self, rows: &[Row]) -> Result<Vec<u8>> {
        if self.format == Format::Csv {
            return self.csv(rows.iter().map(|row| self.cells(row)));
        }
        let mut lines = Vec::new();
        for row in rows {
            member(&mut lines, "{\"key", self.key_encoding, &row.key);
            member(&mut lines, ",\"value", self.value_encoding, &row.value);
            if let Some(expiry) = row.expires_at_s {
                lines.extend(format!(",\"expires_at\":\"{}\"", format_expiry(expiry)).as_bytes());
            }
            lines.extend(b"}\n");
        }
        Ok(lines)
    }

    fn cells(&self, row: &Row) -> Result<[String; 3]> {
        if row.key.is_empty() && row.value.is_empty() {
            let why = "the empty key has an empty value, which in CSV is an empty row: export as \
                       JSON Lines";
            return Err(Error::invalid(why));
        }
        if row.expires_at_s.is_some() && !self.has_expiry {
            return Err(Error::invalid(format!(
                "the key {} expires, and the table began without a column for that: export as JSON Lines",
                quoted(&row.key)
            )));
        }
        let expiry = row.expires_at_s.map(format_expiry).unwrap_or_default();
        Ok([
            self.cell(self.key_encoding, &row.key),
            self.cell(self.value_encoding, &row.value),
            expiry,
        ])
    }

    fn cell(&self, encoding: Encoding, bytes: &[u8]) -> String {
        let encoding = in_csv(encoding);
        let text = encoding.encode(bytes).expect("only plain text can fail");
        match encoding {
            Encoding::Escaped => defuse(&text, self.delimiter),
            // An apostrophe is safe here, because base64 never contains one.
            _ if text.starts_with('+') => format!("'{text}"),
            _ => text,
        }
    }

    fn csv(&self, rows: impl IntoIterator<Item = Result<[String; 3]>>) -> Result<Vec<u8>> {
        if !b",;\t|".contains(&self.delimiter) {
            let given = quoted([self.delimiter]);
            let why = format!("{given} cannot be the delimiter: choose `,`, `;`, `|` or a tab");
            return Err(Error::invalid(why));
        }
        let mut writer =
            csv::WriterBuilder::new().delimiter(self.delimiter).from_writer(Vec::new());
        for cells in rows {
            let cells = &cells?[..2 + usize::from(self.has_expiry)];
            writer.write_record(cells).expect("the rows are equally wide, and go to memory");
        }
        Ok(writer.into_inner().expect("the rows go to memory"))
    }
}

fn in_csv(encoding: Encoding) -> Encoding {
    if encoding == Encoding::Text { Encoding::Escaped } else { encoding }
}

/// Escapes what a spreadsheet would run, and what an import would take for layout: spaces at the
/// ends, and the text of the header.
///
/// A spreadsheet of another locale divides a line at its own delimiter, whatever the quotes say. So
/// a cell may also begin after each of those.
fn defuse(text: &str, delimiter: u8) -> String {
    let mut cell = String::with_capacity(text.len() + 8);
    let is_name = matches!(Role::of(text), Some((_, Some(_))));
    let mut may_begin_cell = true;
    for (at, character) in text.char_indices() {
        let is_edge = at == 0 || at + character.len_utf8() == text.len();
        if (may_begin_cell && FORMULA_STARTS.contains(character))
            || (is_edge && character == ' ')
            || (is_name && at == 0)
        {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(cell, "\\x{byte:02X}");
            }
            may_begin_cell = false;
            continue;
        }
        cell.push(character);
        may_begin_cell = matches!(character, ',' | ';')
            || character == char::from(delimiter)
            || (may_begin_cell && (character == '"' || character.is_whitespace()));
    }
    cell
}

/// Appends a JSON member whose name begins with `opening`. Bytes that are not text become base64.
fn member(line: &mut Vec<u8>, opening: &str, encoding: Encoding, bytes: &[u8]) {
    let Some(text) = encoding.encode(bytes) else {
        return member(line, opening, Encoding::Base64, bytes);
    };
    for part in [opening, encoding.suffix(), "\":"] {
        line.extend(part.as_bytes());
    }
    serde_json::to_writer(line, &text).expect("a string goes to memory");
}
