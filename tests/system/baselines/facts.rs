//! A set of facts about a build, and its form as text files.
//!
//! A file has a line `[SUBJECT]` for each command, route or setting, followed by the facts about it.

use std::collections::BTreeSet;
use std::fmt::{self, Write};
use std::path::Path;

use serde_json::Value;

/// The kind of a fact, which names its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Flags,
    Commands,
    Settings,
    Http,
    Grpc,
    Metrics,
}

impl Kind {
    const ALL: [Kind; 6] =
        [Kind::Flags, Kind::Commands, Kind::Settings, Kind::Http, Kind::Grpc, Kind::Metrics];

    fn file(self) -> String {
        format!("{self:?}.txt").to_lowercase()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fact {
    pub kind: Kind,
    pub subject: String,
    pub text: String,
}

impl fmt::Display for Fact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}] {}", self.subject, self.text)
    }
}

#[derive(Debug, Default)]
pub struct Facts(BTreeSet<Fact>);

/// Ends the fact about a JSON field that was null: the field exists, and its type was not seen.
const ANY_TYPE: &str = ": any";

impl Facts {
    pub fn add(&mut self, kind: Kind, subject: &str, text: impl Into<String>) {
        self.0.insert(Fact { kind, subject: subject.to_owned(), text: text.into() });
    }

    /// Adds the path and the type of everything in a JSON document. `path` is empty for the whole.
    pub fn add_json(&mut self, kind: Kind, subject: &str, path: &str, value: &Value) {
        let name = match value {
            Value::Null => "any",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "float",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(items) => {
                for item in items {
                    self.add_json(kind, subject, &format!("{path}[]"), item);
                }
                "array"
            }
            Value::Object(fields) => {
                for (field, value) in fields {
                    // Some objects are maps by id.
                    let field = if field.parse::<u64>().is_ok() { "ID" } else { field };
                    self.add_json(kind, subject, &format!("{path}.{field}"), value);
                }
                "object"
            }
        };
        self.add(kind, subject, format!("${path}: {name}"));
    }

    pub fn extend(&mut self, other: &Facts) {
        self.0.extend(other.0.iter().cloned());
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Fact> {
        self.0.iter().filter(move |fact| fact.kind == kind)
    }

    pub fn about<'a>(&'a self, kind: Kind, subject: &'a str) -> impl Iterator<Item = &'a Fact> {
        let first = Fact { kind, subject: subject.to_owned(), text: String::new() };
        self.0.range(first..).take_while(move |fact| fact.kind == kind && fact.subject == subject)
    }

    /// Whether the fact is among these. A field of any type is implied by the field with a type.
    pub fn implies(&self, fact: &Fact) -> bool {
        let is_same_field = |path: &str| {
            let path_of =
                |other: &Fact| other.text.rsplit_once(": ").is_some_and(|it| it.0 == path);
            self.about(fact.kind, &fact.subject).any(path_of)
        };
        self.0.contains(fact) || fact.text.strip_suffix(ANY_TYPE).is_some_and(is_same_field)
    }

    /// Those of these facts that `other` does not imply.
    pub fn missing_from(&self, other: &Facts) -> Facts {
        Facts(self.0.iter().filter(|fact| !other.implies(fact)).cloned().collect())
    }

    /// Removes each fact whose form `[SUBJECT] TEXT` contains a line of `list`.
    pub fn remove_listed(&mut self, list: &str) {
        let parts: Vec<&str> = lines(list).collect();
        self.0.retain(|fact| {
            let fact = fact.to_string();
            !parts.iter().any(|part| fact.contains(part))
        });
    }

    pub fn read(directory: &Path) -> Facts {
        let mut facts = Facts::default();
        for kind in Kind::ALL {
            let path = directory.join(kind.file());
            let text = std::fs::read_to_string(&path);
            let text = text.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            let mut subject = "";
            for line in lines(&text) {
                match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                    Some(next) => subject = next,
                    None => facts.add(kind, subject, line),
                }
            }
        }
        facts
    }

    pub fn write(&self, directory: &Path) {
        for kind in Kind::ALL {
            let mut text =
                "# Recorded by tests/system/baselines.rs. Removing a line breaks programs.\n"
                    .to_owned();
            let mut subject = None;
            for fact in self.of_kind(kind) {
                if subject.replace(&fact.subject) != Some(&fact.subject) {
                    writeln!(text, "\n[{}]", fact.subject).expect("a string grows");
                }
                writeln!(text, "{}", fact.text).expect("a string grows");
            }
            std::fs::write(directory.join(kind.file()), text).expect("the baseline is written");
        }
    }
}

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|fact| writeln!(f, "  {}: {fact}", fact.kind.file()))
    }
}

/// The lines that are neither empty nor comments.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[test]
fn a_removed_or_retyped_field_is_named_and_an_added_one_is_not() {
    let of = |value: Value| {
        let mut facts = Facts::default();
        facts.add_json(Kind::Commands, "esker store list", "", &value);
        facts
    };
    let before = of(serde_json::json!([{ "id": 1, "age": 2, "limit": null, "gone": null }]));
    let after = of(serde_json::json!([{ "id": 1, "age": "2", "limit": 3, "new": true }]));
    assert_eq!(
        before.missing_from(&after).to_string(),
        "  commands.txt: [esker store list] $[].age: integer\n  \
         commands.txt: [esker store list] $[].gone: any\n"
    );
}
