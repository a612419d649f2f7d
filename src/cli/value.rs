//! A value that a command writes, from an argument, a file or standard input, and one that it prints.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use esker_model::limits::MAX_COMMAND_BYTES;
use rustix::fs::{FileType, fstat};

use super::error::CliError;
use super::key::{Text, TextError};
use super::kv::Pair;
use super::output::{note, print, print_bytes, print_json};

/// The value to write.
#[derive(Debug, Args)]
pub struct ValueArguments {
    /// The value, unless --file is given
    #[arg(value_name = "VALUE", allow_hyphen_values = true, required = true)]
    value: Option<OsString>,
    /// Takes the value from this file, byte for byte; `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Takes values exactly as they are typed, without backslash escapes
    #[arg(long)]
    raw: bool,
}

impl ValueArguments {
    pub fn read(&self) -> Result<Bytes, CliError> {
        let Some(typed) = &self.value else {
            return read_file(self.file.as_deref().expect("the parser demands one of the two"));
        };
        let is_piped = || {
            fstat(io::stdin()).is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::Fifo)
        };
        if typed == "-" && !self.raw && is_piped() {
            note("the value is the character `-`: --file - reads a value from standard input");
        }
        self.decode(typed)
    }

    /// The bytes that an argument stands for.
    pub fn decode(&self, typed: &OsString) -> Result<Bytes, CliError> {
        if self.raw {
            return Ok(Bytes::copy_from_slice(typed.as_bytes()));
        }
        let text = typed.to_str().ok_or_else(|| "it is not UTF-8".to_owned());
        let text = text.and_then(|text| text.parse().map_err(|why: TextError| why.to_string()));
        text.map(|Text(bytes)| bytes).map_err(|why| {
            CliError::Usage(format!("invalid value: {why}; --raw takes a value as it is typed"))
        })
    }
}

/// The contents of a file, or of standard input for `-`.
pub fn read_file(path: &Path) -> Result<Bytes, CliError> {
    let is_stdin = path == Path::new("-");
    let read = || -> io::Result<Bytes> {
        let source: Box<dyn Read> =
            if is_stdin { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let mut bytes = Vec::new();
        source.take(MAX_COMMAND_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > MAX_COMMAND_BYTES {
            return Err(io::Error::other(format!("a write has at most {MAX_COMMAND_BYTES} bytes")));
        }
        Ok(bytes.into())
    };
    read().map_err(|source| {
        let origin =
            if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
        CliError::Input { origin, source }
    })
}

/// How a value is printed.
#[derive(Debug, Args)]
pub struct PrintArguments {
    /// Prints the value's bytes, without escapes and without a newline
    #[arg(long)]
    raw: bool,
}

impl PrintArguments {
    pub fn print(&self, key: Text, value: Option<Bytes>, json: bool) -> Result<(), CliError> {
        if self.raw && json {
            return Err(CliError::Usage("--raw and --json are two formats: give one".to_owned()));
        }
        let Some(value) = value else { return Err(CliError::NoSuchKey(key)) };
        if self.raw {
            print_bytes(&value)
        } else if json {
            print_json(&Pair::from((key.0, value)))
        } else {
            print(&Text(value).to_string())
        }
    }
}
