//! Style rules for all Rust sources: standard terms in names, predicates without side effects, and
//! an opening comment in every module. `docs/glossary.md` has the terms to use.

use std::path::PathBuf;

use crate::manual::{assert_none, files, read};

/// Words, and runs of words, that no identifier or file name contains, in any case style.
const DIALECT: &str = "
    absorb absorbed absorbs adoption answer answered answering answers ask_again at_rest audience
    beat beating beats bond book briefly buried bury crowd crowded cutter door doors farewell fate
    fleet for_good founder founders founding gave_way give_way gives_way giving_way greet greeting
    greets habit halve hand_over handed_over hands_over heir intake keep_telling late_member
    late_store leap leaps look_again look_at lose_sight loyal loyalty manner memory_locks newcomer
    office onward ordeal parcel patience patient patiently people person piecewise recall reign
    reigns remembered rest_ms rested resting rests retire retired roll_call room say_again seat
    seated seats see_to spared stand_still stands_by stands_still stood_still story strain stranger
    strangers stray strays surroundings survey surveyor to_be_cut to_rest trial unanswered under_way
    upkeep vital
";

/// Names that a release made public, that are on the wire, or that another crate defines. They stay.
const RELEASED: &str = "
    Absorb absorbed Beat esker_absorbed esker_rests founders Founding founding_client
    founding_server FoundingClient FoundingServer Halve hand_over HandOverRequest
    remembered RememberedEntry resting_count rests
    retire_store RetireStoreRequest RetireStoreResponse run_upkeep stands_by
";

/// Every Rust source with its text.
fn sources() -> impl Iterator<Item = (PathBuf, String)> {
    let paths = files(".", "rs");
    assert!(paths.contains(&PathBuf::from("./src/lib.rs")), "not in the repository's root");
    paths.into_iter().map(|path| (path.clone(), read(path)))
}

/// The length of the string literal at the start of `text`, up to its unescaped closing `end`.
fn string_length(text: &str, end: &str, is_raw: bool) -> usize {
    let mut at = text.find('"').expect("a string has a quote") + 1;
    while at < text.len() && !text.as_bytes()[at..].starts_with(end.as_bytes()) {
        at += if !is_raw && text.as_bytes()[at] == b'\\' { 2 } else { 1 };
    }
    text.len().min(at + end.len())
}

/// The identifiers and punctuation of a source, each with its line. Comments and strings are skipped.
pub fn tokens(mut text: &str) -> Vec<(usize, &str)> {
    let (mut found, mut line) = (Vec::new(), 1);
    while let Some(first) = text.chars().next() {
        let word = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
        let after_hashes = text[word..].trim_start_matches('#');
        let (length, is_code) = if text.starts_with("//") {
            (text.find('\n').unwrap_or(text.len()), false)
        } else if matches!(&text[..word], "r" | "br") && after_hashes.starts_with('"') {
            let hashes = &text[word..text.len() - after_hashes.len()];
            (string_length(text, &format!("\"{hashes}"), true), false)
        } else if first == '"' {
            (string_length(text, "\"", false), false)
        } else if let Some(quote) = ["'\"'", "'\\\"'"].iter().find(|it| text.starts_with(**it)) {
            (quote.len(), false)
        } else {
            (word.max(first.len_utf8()), !first.is_whitespace())
        };
        let (token, remainder) = text.split_at(length);
        if is_code {
            found.push((line, token));
        }
        line += token.matches('\n').count();
        text = remainder;
    }
    found
}

/// The retired word in a name, unless the name must stay.
fn dialect_word(name: &str) -> Option<&'static str> {
    let (mut snake, mut previous) = (String::from("_"), '_');
    for c in name.chars() {
        if c.is_uppercase() && previous.is_lowercase() {
            snake.push('_');
        }
        snake.push(if c.is_alphabetic() { c.to_ascii_lowercase() } else { '_' });
        previous = c;
    }
    // TiKV's protocol spells it as two words.
    let snake = snake.replace("heart_beat", "heartbeat") + "_";
    let word = DIALECT.split_whitespace().find(|word| snake.contains(&format!("_{word}_")))?;
    RELEASED.split_whitespace().all(|it| it != name).then_some(word)
}

#[test]
fn no_name_has_a_dialect_word() {
    let (mut problems, mut verdicts) = (Vec::new(), std::collections::HashMap::new());
    for (path, text) in sources() {
        let path = path.display().to_string();
        let file_names = path.split(['/', '.']).map(|part| (1, part));
        for (line, name) in file_names.chain(tokens(&text)) {
            let verdict = verdicts.entry(name.to_owned()).or_insert_with(|| dialect_word(name));
            problems.extend(verdict.map(|word| format!("{path}:{line}: `{name}` has `{word}`")));
        }
    }
    assert_none(&problems);
}

#[test]
fn no_predicate_takes_a_mutable_self() {
    let mut problems = Vec::new();
    for (path, text) in sources() {
        for window in tokens(&text).windows(6) {
            if let [(line, "fn"), (_, name), (_, "("), (_, "&"), (_, "mut"), (_, "self")] = window
                && (name.starts_with("is_") || name.starts_with("has_"))
            {
                problems.push(format!("{}:{line}: `{name}` takes `&mut self`", path.display()));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn every_module_opens_with_a_comment() {
    let bare = sources().filter(|(_, text)| !text.starts_with("//!"));
    let problems = bare.map(|(path, _)| format!("{}:1: no `//!` comment", path.display()));
    assert_none(&problems.collect::<Vec<_>>());
}

#[test]
fn dialect_words_are_found_in_code_and_not_in_comments_or_strings() {
    let text = "// door\nf(\"a \\\" door\n\", r#\"\" door\"#, '\"');\n\
                let (BackDoor, UNDER_WAY, heartbeat, HandOverRequest);\n\
                type Hall = Room;";
    let mut found = tokens(text);
    found.retain(|(_, name)| dialect_word(name).is_some());
    assert_eq!(found, [(4, "BackDoor"), (4, "UNDER_WAY"), (5, "Room")]);
}
