//! The wall clock of a node's process, which a small library lets a test set: see `clock.c`.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use super::eventually;
use super::process::{self, PATIENCE};

/// Compiles the library into `directory`.
pub async fn library(directory: &Path) -> PathBuf {
    process::library("common/clock.c", directory).await
}

pub struct Clock(PathBuf);

impl Clock {
    /// One that is right, in this file.
    pub fn new(file: PathBuf) -> Clock {
        fs::write(&file, [0; 16]).expect("it is written");
        Clock(file)
    }

    /// What a node's process needs in its environment.
    pub fn environment(&self, library: &Path) -> [(&'static str, PathBuf); 2] {
        [("LD_PRELOAD", library.to_owned()), ("ESKER_TEST_CLOCK", self.0.clone())]
    }

    /// Sets it to so many seconds after the right time.
    pub fn set(&self, seconds: i64) {
        let mut file = fs::File::options().write(true).open(&self.0).expect("it is there");
        file.write_all(&seconds.to_ne_bytes()).expect("it is written");
    }

    /// Like `set`, and waits until the node has looked at it.
    pub async fn set_ahead(&self, seconds: i64) {
        self.set(seconds);
        let ahead = seconds.to_ne_bytes();
        eventually("the node looks at its clock", PATIENCE, async || {
            let shared = fs::read(&self.0).map_err(|error| error.to_string())?;
            if shared[8..] == ahead { Ok(()) } else { Err("it has not".to_owned()) }
        })
        .await;
    }
}
