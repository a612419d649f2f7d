//! A configuration file as editors save it and people type it, turned into plain TOML.
//!
//! Lines keep their numbers, so that errors can name them. What is not understood stays as it is, for
//! the parser to refuse.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use esker_common::setting::canonical_name;
use esker_common::text::{is_odd_space, to_utf8};

use super::settings::is_text;
use super::value::needs_quotes;

const MAX_FILE_BYTES: u64 = 1 << 20;

pub(super) fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is larger than 1 MiB"));
    }
    Ok(to_toml(&bytes))
}

fn to_toml(bytes: &[u8]) -> String {
    let bytes = to_utf8(bytes);
    // Names and numbers are ASCII, so any encoding of one byte to a character will do for comments.
    let text = String::from_utf8(bytes.to_vec())
        .unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect());
    let plain = |character| match character {
        '\r' => '\n',
        '“' | '”' | '„' | '‘' | '’' => '"',
        _ if is_odd_space(character) => ' ',
        _ => character,
    };
    let text: String = text.replace("\r\n", "\n").chars().map(plain).collect();
    text.lines().map(|line| plain_line(line) + "\n").collect()
}

/// A line without its comment, and with quotes around a value such as `64MiB`.
fn plain_line(line: &str) -> String {
    if let Some((name, value)) = line.split_once('=')
        && is_text(&canonical_name(name))
    {
        // In quotes, `#` is a part of the value.
        let bare = value.split('#').next().unwrap_or_default().trim();
        let is_toml = bare.starts_with(['"', '\'', '['])
            || matches!(bare, "true" | "false")
            || bare.parse::<u64>().is_ok();
        return if is_toml { line.to_owned() } else { format!("{name}= '{bare}'") };
    }
    let line = line.split('#').next().unwrap_or_default();
    match line.split_once('=') {
        Some((name, value)) if needs_quotes(value.trim()) => {
            format!("{name}= \"{}\"", value.trim())
        }
        _ => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeConfig;

    fn parse(saved: &[u8]) -> Result<NodeConfig, String> {
        NodeConfig::parse(&to_toml(saved), "a.toml".into()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_is_read_however_it_was_saved_or_typed() {
        let utf16: Vec<_> =
            "\u{FEFF}log-mib = 512\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [
            &utf16[..],
            b"\xEF\xBB\xBF# a\rlog-mib = 512\r",
            b"# Gr\xF6\xDFe\nlog-mib =\xA0512",
            "log-mib =\u{A0}“512 MiB”".as_bytes(),
            b"log-mib = 512MiB # half",
            b"log-mib = 0.5 GB",
            b"LOG_MIB = '512'",
            b"log-mib = 512.0",
        ] {
            let read = parse(saved).map(|config| config.log_mib);
            assert_eq!(read, Ok(Some(512)), "{}", saved.escape_ascii());
        }
    }

    #[test]
    fn a_mistake_keeps_its_line() {
        for (saved, why) in [
            (&b"# \xE9\r\n\r\nlog-mib = 10s"[..], "line 3: log-mib = \"10s\" is out of range"),
            (b"\nworkers: 4", "line 2: "),
            (b"log-mib = 1,024", "line 1: "),
            (b"log-mib = 64\nlog_mib = 65", "`log-mib` is set twice"),
        ] {
            let refused = parse(saved).expect_err(why);
            assert!(refused.contains(why), "{refused}");
        }
    }
}
