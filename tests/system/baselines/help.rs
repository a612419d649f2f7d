//! Commands and their flags, as a binary's help lists them.

use std::path::Path;

use futures_util::future::join_all;

use super::facts::{Facts, Kind};
use crate::common::process::run_binary;

/// A line that is indented further continues the entry above it.
const MAX_ENTRY_INDENT: usize = 6;

pub async fn collect(binary: &Path, facts: &mut Facts) {
    let mut commands = vec!["esker".to_owned()];
    while !commands.is_empty() {
        let helps = commands.iter().map(|command| async move {
            let words: Vec<&str> = command.split(' ').skip(1).chain(["-h"]).collect();
            let help = run_binary(binary, &words, &[]).await;
            assert!(help.status.success(), "{command} -h: {help:?}");
            help.output
        });
        let helps = join_all(helps).await;
        let helps = commands.iter().zip(&helps);
        commands = helps.flat_map(|(command, help)| read_help(command, help, facts)).collect();
    }
}

/// Adds what the help says of a command. Returns its subcommands.
fn read_help(command: &str, help: &str, facts: &mut Facts) -> Vec<String> {
    let mut add = |text: String| facts.add(Kind::Flags, command, text);
    let usage = help.lines().find_map(|line| line.strip_prefix("Usage: ")).expect("a usage line");
    let required = usage.split(' ').filter(|word| word.starts_with("--"));
    add(format!("required flags: [{}]", required.collect::<Vec<_>>().join(" ")));

    let (mut subcommands, mut position) = (Vec::new(), 0);
    for (heading, entry) in entries(help) {
        let (names, meaning) = entry.split_once("  ").unwrap_or((entry.as_str(), ""));
        let words: Vec<&str> = names.split([',', ' ']).collect();
        let name = match heading {
            "Example:" | "Examples:" => continue,
            "Commands:" => {
                add(format!("subcommand {names}"));
                // `help` has no help of its own.
                if names != "help" {
                    subcommands.push(format!("{command} {names}"));
                }
                continue;
            }
            "Arguments:" => {
                position += 1;
                let need = if names.starts_with('<') { "required" } else { "optional" };
                add(format!("argument {position} is {need}"));
                format!("argument {position}")
            }
            _ => {
                let long = words.iter().find(|word| word.starts_with("--")).expect("a long name");
                let takes = if names.contains('<') { "a value" } else { "no value" };
                add(format!("{long} takes {takes}"));
                if words[0] != *long {
                    add(format!("{long} is also {}", words[0]));
                }
                (*long).to_owned()
            }
        };
        let note = |label: &str| Some(meaning.split_once(label)?.1.split_once(']')?.0);
        if let Some(variable) = note("[env: ") {
            add(format!("{name} is read from {variable}"));
        }
        // A condition may follow the value.
        if let Some(default) = note("[default: ").and_then(|text| text.split(", ").next()) {
            add(format!("{name} defaults to {default}"));
        }
        for value in note("[possible values: ").into_iter().flat_map(|all| all.split(", ")) {
            add(format!("{name} accepts {value}"));
        }
    }
    subcommands
}

/// Each entry of a help on one line, with its heading. Two spaces follow the entry's names.
fn entries(help: &str) -> Vec<(&str, String)> {
    let mut entries: Vec<(&str, String)> = Vec::new();
    let mut heading = "";
    let lines = help.lines().skip_while(|line| !line.starts_with("Usage: ")).skip(1);
    for line in lines.filter(|line| !line.trim().is_empty()) {
        let text = line.trim();
        match (line.len() - line.trim_start().len(), entries.last_mut()) {
            (0, _) => heading = line,
            (1..=MAX_ENTRY_INDENT, _) => entries.push((heading, text.to_owned())),
            (_, Some((_, entry))) => {
                let space = if entry.contains("  ") { " " } else { "  " };
                entry.extend([space, text]);
            }
            // A further form of the usage.
            (_, None) => {}
        }
    }
    entries
}
