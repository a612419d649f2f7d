//! Tests of the Markdown files against the repository and the code.
//!
//! Paths are relative to the repository's root, which is a test's working directory. The defaults
//! and ranges of settings are checked beside their definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::process;

const MAX_PAGE_WORDS: usize = 2_500;
const MAX_README_WORDS: usize = 700;
const MAX_CONTRIBUTING_WORDS: usize = 900;

/// Folders that only builds create.
const BUILD_FOLDERS: [&str; 2] = ["target", "dist"];

pub fn read(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The files with this extension below `folder`, outside hidden folders and build output.
pub fn files(folder: impl AsRef<Path>, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("the folder can be read") {
        let entry = entry.expect("the folder can be read");
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_built = BUILD_FOLDERS.contains(&&*name) || path.join("CACHEDIR.TAG").exists();
        if name.starts_with('.') || is_built {
            continue;
        }
        if entry.file_type().expect("the entry has a type").is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        }
    }
    found
}

fn markdown_files() -> Vec<PathBuf> {
    let found = files(".", "md");
    assert!(found.contains(&PathBuf::from("./docs/README.md")), "not in the repository's root");
    found
}

/// The text outside fenced code blocks.
fn prose(markdown: &str) -> String {
    markdown.split("```").step_by(2).collect()
}

fn code_spans(prose: &str) -> impl Iterator<Item = &str> {
    prose.split('`').skip(1).step_by(2)
}

/// The targets of the links that stay inside the repository.
fn local_links(prose: &str) -> impl Iterator<Item = &str> {
    let targets = prose.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains(':'))
}

/// The anchors that GitHub gives to the headings.
fn anchors(prose: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|&c| c.is_alphanumeric() || c == '-' || c == '_').collect::<String>()
    };
    prose.lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// The code spans in the first column of a page's tables.
fn row_names(page: &str) -> Vec<String> {
    let text = read(page);
    let cells = text.lines().filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    cells.flat_map(code_spans).map(str::to_owned).collect()
}

#[track_caller]
pub fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken = Vec::new();
    for page in markdown_files() {
        for link in local_links(&prose(&read(&page))) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let exists = target.exists()
                && (anchor.is_empty()
                    || anchors(&prose(&read(&target))).iter().any(|it| it == anchor));
            if !exists {
                broken.push(format!("{} links to {link}", page.display()));
            }
        }
    }
    assert_none(&broken);
}

#[test]
fn every_repository_path_in_a_page_exists() {
    let mut missing = Vec::new();
    // The changelog also names what earlier versions had.
    for page in markdown_files().iter().filter(|page| !page.ends_with("CHANGELOG.md")) {
        let text = prose(&read(page));
        for word in code_spans(&text).flat_map(str::split_whitespace) {
            let Some((top, _)) = word.split_once('/') else { continue };
            let is_in_repository = top.contains(char::is_alphabetic)
                && Path::new(top).is_dir()
                && !BUILD_FOLDERS.contains(&top);
            if is_in_repository && !word.contains('*') && !Path::new(word).exists() {
                missing.push(format!("{} names {word}", page.display()));
            }
        }
    }
    assert_none(&missing);
}

#[test]
fn every_page_that_the_code_names_exists() {
    let mut missing = Vec::new();
    for source in ["rs", "proto", "sh", "py"].into_iter().flat_map(|it| files(".", it)) {
        let text = read(&source);
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/.-_".contains(c));
        for word in words.map(|word| word.trim_end_matches('.')) {
            if word.starts_with("docs/") && word.ends_with(".md") && !Path::new(word).exists() {
                missing.push(format!("{} names {word}", source.display()));
            }
        }
    }
    assert_none(&missing);
}

#[test]
fn pages_keep_their_word_limits() {
    let pages = files("docs", "md").into_iter().map(|page| (page, MAX_PAGE_WORDS));
    let front = [("README.md", MAX_README_WORDS), ("CONTRIBUTING.md", MAX_CONTRIBUTING_WORDS)];
    for (page, limit) in pages.chain(front.map(|(page, limit)| (PathBuf::from(page), limit))) {
        let words = read(&page).split_whitespace().count();
        assert!(words <= limit, "{} has {words} words, and may have {limit}", page.display());
    }
}

#[test]
fn the_index_and_the_readme_list_every_page() {
    for index in [Path::new("docs/README.md"), Path::new("README.md")] {
        let text = prose(&read(index));
        let listed: Vec<_> = local_links(&text).map(|link| index.with_file_name(link)).collect();
        for page in files("docs", "md") {
            let is_listed = page == index || listed.contains(&page);
            assert!(is_listed, "{} does not list {}", index.display(), page.display());
        }
    }
}

#[test]
fn the_figures_in_the_readme_are_those_of_the_benchmarks() {
    let figures = |page: &str| -> Vec<String> {
        let text = read(page);
        let cells = text.lines().filter(|line| line.starts_with('|')).flat_map(|it| it.split('|'));
        let is_figure =
            |cell: &&str| !cell.is_empty() && cell.chars().all(|c| c.is_ascii_digit() || c == ',');
        cells.map(str::trim).filter(is_figure).map(str::to_owned).collect()
    };
    let (headlines, measured) = (figures("README.md"), figures("docs/reference/benchmarks.md"));
    assert!(!headlines.is_empty());
    for figure in headlines {
        assert!(measured.contains(&figure), "the benchmarks have no figure {figure}");
    }
}

#[test]
fn make_bench_has_every_part_that_the_manual_names() {
    let manual: String = files("docs", "md").iter().map(read).collect();
    let script = read("scripts/bench.sh");
    let values = manual.split("PARTS=").skip(1).filter_map(|rest| match rest.strip_prefix('\'') {
        Some(quoted) => quoted.split('\'').next(),
        None => rest.split([' ', '`', '\n']).next(),
    });
    // A word in capitals is a placeholder.
    let is_name = |word: &&str| word.starts_with(char::is_lowercase);
    let parts: Vec<&str> = values.flat_map(str::split_whitespace).filter(is_name).collect();
    assert!(!parts.is_empty());
    for part in parts {
        assert!(script.contains(&format!("\n    {part})")), "`make bench` has no part `{part}`");
    }
}

/// The help text of each command without subcommands, by its full name.
async fn commands() -> BTreeMap<String, String> {
    let (mut found, mut unvisited) = (BTreeMap::new(), vec!["esker".to_owned()]);
    while let Some(command) = unvisited.pop() {
        let arguments: Vec<_> = command.split(' ').skip(1).chain(["--help"]).collect();
        let help = process::run(&arguments).await.output;
        let list = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        // A description that wraps is indented further than a name.
        let names = list
            .map_while(|line| line.strip_prefix("  ")?.split(' ').next())
            .filter(|name| !name.is_empty() && *name != "help");
        let subcommands: Vec<_> = names.map(|name| format!("{command} {name}")).collect();
        if subcommands.is_empty() {
            found.insert(command, help);
        }
        unvisited.extend(subcommands);
    }
    found
}

#[tokio::test]
async fn the_reference_has_exactly_the_commands_of_the_binary() {
    let commands = commands().await;
    let (mut documented, mut problems) = (BTreeSet::new(), Vec::new());
    for usage in row_names("docs/reference/cli.md") {
        let is_used = |name: &str| format!("{usage} ").starts_with(&format!("{name} "));
        let Some((name, help)) = commands.iter().find(|(name, _)| is_used(name)) else {
            problems.push(format!("`{usage}` is no command"));
            continue;
        };
        documented.insert(name);
        let flags = usage.split([' ', '[', ']']).filter(|word| word.starts_with("--"));
        let unknown = flags.filter(|flag| !help.contains(flag));
        problems.extend(unknown.map(|flag| format!("`{name}` has no flag {flag}")));
    }
    let undocumented = commands.keys().filter(|name| !documented.contains(name));
    problems.extend(undocumented.map(|name| format!("`{name}` has no row")));
    assert_none(&problems);
}

#[tokio::test]
async fn every_command_that_the_code_names_exists() {
    let commands = commands().await;
    let mut unknown = Vec::new();
    for source in files(".", "rs").into_iter().filter(|path| !path.starts_with("./tests")) {
        // A string or a comment may wrap within a command.
        let text = read(&source);
        let words =
            text.split_whitespace().filter(|word| !["\\", "///", "//!", "//"].contains(word));
        for quoted in words.collect::<Vec<_>>().join(" ").split("`esker ").skip(1) {
            let end = quoted.find(|c: char| !c.is_ascii_lowercase() && !" -".contains(c));
            let words = quoted[..end.unwrap_or(0)].split(' ');
            let words = words.take_while(|word| word.starts_with(char::is_alphabetic));
            let named: Vec<_> = std::iter::once("esker").chain(words).collect();
            let agrees = |name: &String| name.split(' ').zip(&named).all(|(a, b)| a == *b);
            if !commands.keys().any(agrees) && named[1] != "help" {
                unknown.push(format!("{} names `{}`", source.display(), named.join(" ")));
            }
        }
    }
    assert_none(&unknown);
}

#[tokio::test]
async fn the_reference_has_every_setting_that_a_node_accepts() {
    let refusal = process::run(&["start", "--set", "unknown=1"]).await.errors;
    let (_, names) = refusal.split_once("; there are ").expect("the refusal lists the settings");
    let documented = row_names("docs/reference/configuration.md");
    for name in names.lines().next().expect("the list is not empty").split(", ") {
        assert!(documented.iter().any(|row| row == name), "{name} has no row");
    }
}

#[test]
fn the_reference_has_exactly_the_metrics_of_the_code() {
    let mut emitted = BTreeSet::new();
    for source in files(".", "rs") {
        let text = read(&source);
        for call in ["counter!(", "gauge!(", "histogram!("] {
            let literals = text.split(call).skip(1).filter_map(|arguments| {
                Some(arguments.trim_start().strip_prefix('"')?.split_once('"')?.0)
            });
            emitted.extend(literals.filter(|it| it.starts_with("esker_")).map(str::to_owned));
        }
    }
    assert!(!emitted.is_empty());
    let declared: BTreeSet<_> = metrics::CATALOG.iter().map(|it| it.name.to_owned()).collect();
    let rows = row_names("docs/reference/metrics.md");
    let names = rows.iter().filter_map(|row| row.split('{').next());
    let is_metric =
        |name: &&str| ["esker_", "process_", "tikv_"].iter().any(|it| name.starts_with(it));
    let documented: BTreeSet<_> = names.filter(is_metric).map(str::to_owned).collect();
    let undeclared = emitted.difference(&declared).map(|name| format!("{name} is in no catalog"));
    let undocumented = declared.difference(&documented).map(|name| format!("{name} has no row"));
    let unknown = documented.difference(&declared).map(|name| format!("{name} is no metric"));
    assert_none(&undeclared.chain(undocumented).chain(unknown).collect::<Vec<_>>());
}
