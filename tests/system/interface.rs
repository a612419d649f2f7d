//! The crate's public interface names no protobuf or tonic type, so that the wire can change freely.
//!
//! The check reads the sources, and relies on rustfmt's layout.

use std::collections::HashSet;

use crate::manual::{assert_none, files, read};
use crate::tidy::tokens;

/// The crates whose types `src/lib.rs` exports, and which also use the wire's.
const CRATES: [(&str, &str); 5] = [
    ("esker_backup", "components/backup/src"),
    ("esker_client", "components/client/src"),
    ("esker_etcd", "components/etcd/src"),
    ("esker_node", "components/node/src"),
    ("esker_rpc", "rpc/src"),
];

fn words(text: &str) -> Vec<&str> {
    tokens(text).into_iter().map(|(_, word)| word).collect()
}

/// The words of each `use` declaration.
fn imports(text: &str) -> Vec<Vec<&str>> {
    let words = words(text);
    let statements = words.split(|word| *word == ";");
    let from_use =
        statements.filter_map(|it| Some(&it[it.iter().position(|word| *word == "use")?..]));
    from_use.map(<[&str]>::to_vec).collect()
}

fn is_wire_path(word: &str) -> bool {
    word.ends_with("pb") || ["proto", "prost", "tonic"].contains(&word)
}

/// The names that mean a type of the wire in a source.
fn wire_names(text: &str) -> HashSet<String> {
    let (wire, other): (Vec<_>, Vec<_>) =
        imports(text).into_iter().partition(|import| import.iter().any(|word| is_wire_path(word)));
    let mut names: HashSet<String> = wire.concat().into_iter().map(str::to_owned).collect();
    for import in wire.iter().filter(|import| import.contains(&"*")) {
        for package in import.iter().filter(|word| word.ends_with("pb")) {
            let schema = std::fs::read_to_string(format!("rpc/proto/{package}.proto"));
            let schema = schema.unwrap_or_default();
            let declared = schema.lines().filter_map(|line| {
                line.strip_prefix("message ").or(line.strip_prefix("enum "))?.split(' ').next()
            });
            names.extend(declared.map(str::to_owned));
        }
    }
    let other = other.concat();
    names.retain(|name| name.starts_with(char::is_uppercase) && !other.contains(&name.as_str()));
    names
}

/// The documented methods and fields of these types that name a type of the wire.
fn leaks(text: &str, exported: &HashSet<&str>) -> Vec<String> {
    let (wire, lines) = (wire_names(text), text.lines().collect::<Vec<_>>());
    let is_hidden = |at: usize| {
        let attributes = lines[..at].iter().rev().map(|line| line.trim_start());
        attributes.take_while(|line| line.starts_with('#')).any(|line| line == "#[doc(hidden)]")
    };
    let (mut found, mut is_inside) = (Vec::new(), false);
    for (at, line) in lines.iter().enumerate() {
        if line.starts_with("impl") || line.starts_with("pub struct") {
            is_inside = !is_hidden(at) && words(line).iter().any(|word| exported.contains(word));
        } else if *line == "}" {
            is_inside = false;
        } else if is_inside && line.starts_with("    pub ") && !is_hidden(at) {
            let is_method = line.contains(" fn ");
            let length = lines[at..].iter().position(|line| !is_method || line.ends_with('{'));
            let signature = lines[at..=at + length.unwrap_or(0)].concat();
            if words(&signature).iter().any(|word| is_wire_path(word) || wire.contains(*word)) {
                found.push(line.trim().to_owned());
            }
        }
    }
    found
}

#[test]
fn no_documented_signature_names_a_type_of_the_wire() {
    let (facade, mut problems) = (read("src/lib.rs"), Vec::new());
    for (name, folder) in CRATES {
        let sources: Vec<_> = files(folder, "rs").into_iter().map(|it| (read(&it), it)).collect();
        let exports = imports(&facade).into_iter().filter(|import| import.contains(&name));
        let is_public = |name: &&str| {
            sources.iter().any(|(text, _)| text.contains(&format!("\npub struct {name} ")))
        };
        let exported: HashSet<&str> = exports.flatten().filter(is_public).collect();
        assert!(!exported.is_empty(), "{name} exports no type");
        for (text, path) in &sources {
            let found = leaks(text, &exported).into_iter();
            problems.extend(found.map(|line| format!("{}: {line}", path.display())));
        }
    }
    assert_none(&problems);
}

#[test]
fn a_type_of_the_wire_is_found_however_it_is_imported() {
    let text = "use esker_model::KeyRange;\nuse esker_rpc::proto::kvrpcpb::*;\nuse tonic::Status;\n\
                impl Client {\n    pub fn own(range: KeyRange) {\n    pub fn glob(\n lock: LockInfo) {\n    \
                pub fn named() -> Status {\n    pub fn path() -> pdpb::Peer {\n    \
                #[doc(hidden)]\n    pub fn hidden() -> Status {\n}\n\
                impl Other {\n    pub fn private() -> Status {\n}";
    let expected = ["pub fn glob(", "pub fn named() -> Status {", "pub fn path() -> pdpb::Peer {"];
    assert_eq!(leaks(text, &HashSet::from(["Client"])), expected);
}
