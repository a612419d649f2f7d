//! The facts that no single run of a binary shows, read from its sources: metrics that count rare
//! events, environment variables, the paths of HTTP routes and the signatures of gRPC methods.

use std::path::{Path, PathBuf};

use super::facts::{Facts, Kind};

/// The subject under which the paths of all routes are listed.
pub const ROUTES: &str = "routes";

/// The sources of the binary.
const CRATES: [&str; 9] =
    ["", "client", "engine", "placement", "raft", "raftstore", "rpc", "storage", "ycsb"];

pub fn collect(root: &Path, facts: &mut Facts) {
    let read = |path: PathBuf| std::fs::read_to_string(path).expect("a source is text");
    for path in CRATES.iter().flat_map(|name| files(&root.join(name).join("src"), "rs")) {
        let source = read(path);
        metrics(&source, facts);
        for path in after(&source, ".route(").filter_map(literal) {
            facts.add(Kind::Http, ROUTES, path);
        }
        for rest in after(&source, "\"ESKER_") {
            let name = rest.split('"').next().unwrap_or_default();
            facts.add(Kind::Flags, "environment", format!("ESKER_{name}"));
        }
    }
    for path in files(&root.join("rpc/proto"), "proto") {
        methods(&read(path), facts);
    }
}

/// Adds the metrics that this build declares, also those that no macro records.
pub fn catalog(facts: &mut Facts) {
    for family in metrics::CATALOG {
        facts.add(Kind::Metrics, family.name, format!("declared as {}", family.kind.name()));
        if let Some(name) = family.histogram {
            facts.add(Kind::Metrics, name, "declared as histogram");
        }
    }
}

/// The files with this extension below a directory, which may be absent.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    let paths = entries.map(|entry| entry.expect("the directory is readable").path());
    let paths =
        paths.flat_map(|path| if path.is_dir() { files(&path, extension) } else { vec![path] });
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// The text after each occurrence of `marker`, up to the next.
fn after<'a>(text: &'a str, marker: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(marker).skip(1)
}

/// The content of the string literal with which `code` begins.
fn literal(code: &str) -> Option<&str> {
    code.trim_start().strip_prefix('"')?.split('"').next()
}

fn metrics(source: &str, facts: &mut Facts) {
    for kind in ["counter", "gauge", "histogram"] {
        for call in after(source, &format!("metrics::{kind}!(")) {
            let name = literal(call).expect("a metric is named by a literal, so that it is found");
            facts.add(Kind::Metrics, name, kind);
            let mut depth = 1;
            let end = call.find(|symbol: char| {
                depth += i32::from(symbol == '(') - i32::from(symbol == ')');
                depth == 0
            });
            for (label, value) in call[..end.expect("the call ends")]
                .split(',')
                .filter_map(|part| part.split_once("=>"))
            {
                let label = literal(label).expect("a label is named by a literal");
                facts.add(Kind::Metrics, name, format!("label {label}"));
                if let Some(value) = literal(value) {
                    facts.add(Kind::Metrics, name, format!("label {label} can be {value}"));
                }
            }
        }
    }
}

fn methods(schema: &str, facts: &mut Facts) {
    let code = schema.lines().filter_map(|line| line.split("//").next());
    let code = code.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    let package = after(&code, "package ").next().and_then(|rest| rest.split(';').next());
    let package = package.expect("a schema names its package");
    for service in after(&code, " service ") {
        let name = service.split([' ', '{']).next().unwrap_or_default();
        for method in after(service, " rpc ") {
            let parts: Vec<&str> = method.splitn(5, ['(', ')']).map(str::trim).collect();
            let [method, request, "returns", response, _] = parts[..] else {
                panic!("no signature in `{method}`");
            };
            let subject = format!("/{package}.{name}/{method}");
            facts.add(Kind::Grpc, &subject, format!("{request} -> {response}"));
        }
    }
}
