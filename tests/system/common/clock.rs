//! Lets a test set the wall clock of a node's process, through the preloaded library `clock.c`.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;

use super::cluster::Nodes;
use super::eventually;
use super::process::{self, MAX_WAIT};

/// Gives each of the first `count` nodes a clock of its own, from its next start on.
pub async fn install(nodes: &mut Nodes, count: usize) -> Vec<Clock> {
    let root = nodes.root().to_owned();
    let library = process::library("common/clock.c", &root).await;
    let mut clocks = Vec::new();
    for (number, node) in nodes[..count].iter_mut().enumerate() {
        let file = root.join(format!("clock-{number}"));
        fs::write(&file, [0; 16]).expect("it is written");
        node.env.extend([("LD_PRELOAD", library.clone()), ("FAKE_CLOCK_FILE", file.clone())]);
        clocks.push(Clock(file));
    }
    clocks
}

/// The wall clock of one node. It shows the real time until it is set.
pub struct Clock(PathBuf);

impl Clock {
    /// Sets the clock `seconds` ahead of the real time, or behind it if `seconds` is negative.
    pub fn set(&self, seconds: i64) {
        let mut file = fs::File::options().write(true).open(&self.0).expect("it is there");
        file.write_all(&seconds.to_ne_bytes()).expect("it is written");
    }

    /// Like `set`, and waits until the node has read it.
    pub async fn set_ahead(&self, seconds: i64) {
        self.set(seconds);
        let ahead = seconds.to_ne_bytes();
        eventually("the node reads its clock", MAX_WAIT, async || {
            let shared = fs::read(&self.0).map_err(|error| error.to_string())?;
            if shared[8..] == ahead { Ok(()) } else { Err("it has not".to_owned()) }
        })
        .await;
    }
}
