//! Label constraints: the conditions that a placement rule puts on a store's labels, and their text
//! form, which reads back as it is printed. Labels themselves are parsed and compared here, too.

use std::fmt;

/// Whether two label names, or two label values, are equal. ASCII case and surrounding spaces are
/// ignored.
pub fn is_same(one: &str, other: &str) -> bool {
    one.trim().eq_ignore_ascii_case(other.trim())
}

/// A label's name as it is shown: in lower case, and without spaces around it.
pub fn canonical_key(key: &str) -> String {
    key.trim().to_ascii_lowercase()
}

/// Reads `KEY=VALUE`, without the spaces and quotes around either. The value may be empty.
pub fn parse_label(text: &str) -> Option<(&str, &str)> {
    let (key, value) = text.split_once('=')?;
    let (key, value) = (unquoted(key), unquoted(value));
    (!key.is_empty() && !value.contains('=')).then_some((key, value))
}

fn unquoted(text: &str) -> &str {
    let text = text.trim();
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

/// A condition on one label of a store.
///
/// Users write constraints as a comma-separated list. Values of the same label are alternatives:
///
/// ```
/// use esker_model::labels::Constraint;
///
/// let wanted = Constraint::parse_all("zone=a,zone=b,disk")?;
/// assert!(wanted[0].is_met(Some("b")) && !wanted[0].is_met(Some("c")));
/// assert!(wanted[1].is_met(Some("ssd")) && !wanted[1].is_met(None));
/// # Ok::<(), esker_model::labels::MalformedConstraint>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Constraint {
    /// The label's name.
    pub key: String,
    /// What its value must be.
    pub test: Test,
}

/// What the value of a label must be.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Test {
    /// One of these: `zone=a,zone=b`. The empty value stands for a store without the label: see
    /// [`Constraint::absent`].
    In(Vec<String>),
    /// None of these: `zone!=a,zone!=b`. A store without the label matches.
    NotIn(Vec<String>),
    /// Any value: `zone`.
    Exists,
}

/// A text that is not a valid label constraint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a label constraint: write zone=a, zone!=a, zone or !zone, with commas between several"
)]
pub struct MalformedConstraint(String);

impl Constraint {
    /// The store must not have the label: `!zone`.
    pub fn absent(key: impl Into<String>) -> Constraint {
        Constraint { key: key.into(), test: Test::In(vec![String::new()]) }
    }

    /// Whether this is what [`Constraint::absent`] makes.
    pub fn is_absent(&self) -> bool {
        matches!(&self.test, Test::In(values) if values[..] == [""])
    }

    /// Whether a store matches if its label has this value. `None` means that the store lacks the
    /// label.
    pub fn is_met(&self, value: Option<&str>) -> bool {
        match &self.test {
            Test::In(values) => values.iter().any(|one| is_same(one, value.unwrap_or_default())),
            Test::NotIn(values) => {
                !value.is_some_and(|value| values.iter().any(|one| is_same(one, value)))
            }
            Test::Exists => value.is_some(),
        }
    }

    /// Parses a comma-separated list of constraints.
    ///
    /// # Errors
    /// Fails for a constraint without a name or a value.
    pub fn parse_all(text: &str) -> Result<Vec<Constraint>, MalformedConstraint> {
        let mut all: Vec<Constraint> = Vec::new();
        for part in text.split(',').map(str::trim) {
            let is_name = |key: &&str| !key.is_empty() && !key.contains(['=', '!']);
            if let Some(key) = part.strip_prefix('!').filter(is_name) {
                all.push(Constraint::absent(canonical_key(key)));
                continue;
            }
            let (key, sign, value) = match (part.split_once("!="), part.split_once('=')) {
                (Some((key, value)), _) => (key, "!=", value),
                (None, Some((key, value))) => (key, "=", value.strip_prefix('=').unwrap_or(value)),
                (None, None) => (part, "", ""),
            };
            let (key, value) = (canonical_key(unquoted(key)), unquoted(value));
            // Words without a sign, such as `zone in a`, are not the name of a label.
            let is_phrase = sign.is_empty() && key.contains(char::is_whitespace);
            let is_plain = is_name(&key.as_str()) && !value.contains('=') && !is_phrase;
            if !is_plain || value.is_empty() != sign.is_empty() {
                return Err(MalformedConstraint(part.to_owned()));
            }
            let known = all.iter_mut().filter(|known| known.key == key && !known.is_absent());
            let known = known.map(|known| &mut known.test);
            let mut values = known.filter_map(|test| match test {
                Test::In(values) if sign == "=" => Some(values),
                Test::NotIn(values) if sign == "!=" => Some(values),
                _ => None,
            });
            if let Some(values) = values.next() {
                values.push(value.to_owned());
                continue;
            }
            let test = match sign {
                "=" => Test::In(vec![value.to_owned()]),
                "!=" => Test::NotIn(vec![value.to_owned()]),
                _ => Test::Exists,
            };
            all.push(Constraint { key, test });
        }
        Ok(all)
    }

    /// Formats constraints as the list that [`parse_all`](Self::parse_all) reads.
    pub fn list(constraints: &[Constraint]) -> String {
        let all: Vec<_> = constraints.iter().map(Constraint::to_string).collect();
        all.join(",")
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, values) = match &self.test {
            _ if self.is_absent() => return write!(f, "!{}", self.key),
            Test::In(values) => ("=", values),
            Test::NotIn(values) => ("!=", values),
            Test::Exists => return f.write_str(&self.key),
        };
        for (at, value) in values.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(f, "{comma}{}{sign}{value}", self.key)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_read_back_as_they_are_printed() {
        for text in [
            "zone=a",
            "zone=a,zone=b,disk,rack!=1,rack!=2",
            "disk",
            "zone=a,zone!=a",
            "!disk,disk=a",
        ] {
            let read = Constraint::parse_all(text).unwrap();
            assert_eq!(Constraint::list(&read), text);
        }
        let interleaved = Constraint::parse_all("zone=a,disk,zone=b").unwrap();
        assert_eq!(Constraint::list(&interleaved), "zone=a,zone=b,disk");
        for wrong in ["", "=a", "zone=", "zone!=", "zone=a,", "zone=a=b", "!=a", "!", "!a=b"] {
            assert!(Constraint::parse_all(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn spaces_quotes_and_case_are_read_as_meant() {
        let read = Constraint::parse_all(" Zone != a , rack == \"7\", ! Slow").unwrap();
        assert_eq!(Constraint::list(&read), "zone!=a,rack=7,!slow");
        assert!(!read[0].is_met(Some("A")));
        assert!(Constraint::parse_all("zone in a").is_err());
        assert_eq!(parse_label(" rack = '7' "), Some(("rack", "7")));
        assert_eq!(["zone", " =a", "zone=a rack=7"].map(parse_label), [None; 3]);
    }

    #[test]
    fn a_store_matches_only_if_its_label_meets_the_constraint() {
        for (wanted, expected) in [
            ("zone=a,zone=c", [true, false, false]),
            ("zone!=a,zone!=c", [false, true, true]),
            ("zone", [true, true, false]),
            ("!zone", [false, false, true]),
        ] {
            let wanted = &Constraint::parse_all(wanted).unwrap()[0];
            assert_eq!([Some("a"), Some("b"), None].map(|value| wanted.is_met(value)), expected);
        }
    }
}
