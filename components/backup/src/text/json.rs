//! JSON Lines. UTF-8 flows in, and the fields of one object for each line flow out.
//!
//! A string stands for its text. Any other value stands for its JSON, exactly as it is written.

use std::borrow::Cow;
use std::fmt;
use std::io::BufRead;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::field::{Role, normal, quoted};
use super::read::{Column, Field, Fields, MAX_LINE_BYTES, Notes, Problem, ReadOptions};

/// Passes each line of `input` that is not blank to `emit`.
pub(super) fn read(
    mut input: impl BufRead,
    options: &ReadOptions,
    notes: &mut Notes,
    mut emit: impl FnMut(u64, Fields<'_>) -> Result<(), Problem>,
) -> Result<(), Problem> {
    if Role::ALL.iter().any(|role| matches!(options.column(*role), Some(Column::Position(_)))) {
        return Err(Problem::at(1, "the fields of JSON have no numbers: give their names"));
    }
    let (mut line, mut number) = (Vec::new(), 0);
    while read_line(&mut input, &mut line)? {
        number += 1;
        let refused = |why: String| Problem::at(number, why);
        if line.len() > MAX_LINE_BYTES {
            return Err(refused("the line is longer than any pair".into()));
        }
        let text = super::read::text(&line).map_err(|why| refused(format!("the line {why}")))?;
        // Concatenated files may each begin with a byte order mark, and end with DOS's end-of-file
        // character.
        let text = text.trim_matches(|c: char| c.is_whitespace() || "\u{FEFF}\x1A".contains(c));
        if !text.is_empty() {
            emit(number, fields(text, options, notes).map_err(refused)?)?;
        }
    }
    Ok(())
}

/// Reads up to LF, CR LF or CR, or a little beyond [`MAX_LINE_BYTES`]. Returns `false` at the end.
fn read_line(input: &mut impl BufRead, line: &mut Vec<u8>) -> std::io::Result<bool> {
    line.clear();
    while line.len() <= MAX_LINE_BYTES {
        let buffer = input.fill_buf()?;
        if buffer.is_empty() {
            return Ok(!line.is_empty());
        }
        let end = buffer.iter().position(|&byte| byte == b'\n' || byte == b'\r');
        let taken = end.unwrap_or(buffer.len());
        line.extend_from_slice(&buffer[..taken]);
        let is_return = buffer.get(taken) == Some(&b'\r');
        input.consume(taken + usize::from(end.is_some()));
        if is_return && input.fill_buf()?.first() == Some(&b'\n') {
            input.consume(1);
        }
        if end.is_some() {
            break;
        }
    }
    Ok(true)
}

fn fields<'a>(
    line: &'a str,
    options: &ReadOptions,
    notes: &mut Notes,
) -> Result<Fields<'a>, String> {
    let Members(members) = serde_json::from_str(line).map_err(|error| {
        if line == "{" || line.starts_with('[') {
            return "each line must be one whole object: convert the file with `jq -c .`, or an \
                    array with `jq -c '.[]'`"
                .to_owned();
        }
        format!("the line is not a JSON object: {} at column {}", reason(&error), error.column())
    })?;
    let mut fields = Fields::default();
    for (name, value) in members {
        let Some((role, encoding)) = options.role(&normal(&name)) else {
            notes.add(format!("the field {} was ignored", quoted(&name)));
            continue;
        };
        let text = match value.get() {
            "null" => continue,
            string if string.starts_with('"') => Cow::Owned(
                serde_json::from_str(string)
                    .map_err(|error| format!("the {} has {}", role.name(), reason(&error)))?,
            ),
            other => Cow::Borrowed(other),
        };
        if fields[role as usize].replace(Field { text, encoding }).is_some() {
            return Err(format!("the object has two fields for the {}", role.name()));
        }
    }
    let is_missing = |role: &Role| fields[*role as usize].is_none();
    if let Some(role) = [Role::Key, Role::Value].into_iter().find(is_missing) {
        let name = match options.column(role) {
            Some(Column::Name(name)) => name,
            _ => role.name(),
        };
        return Err(format!(
            "the field `{name}` is missing or null; --{}-column names another",
            role.name()
        ));
    }
    Ok(fields)
}

/// The error without its position, which counts from the beginning of the line.
fn reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&text[..], |(reason, _)| reason).to_owned()
}

/// The members of an object in their order, including those with duplicate names.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Deserialize<'a> for Members<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
