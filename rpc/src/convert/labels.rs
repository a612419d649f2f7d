//! Conversion of label constraints between the wire and the model.

use esker_model::labels::{Constraint, Test};
use esker_model::limits::MAX_LABEL_BYTES;

use super::Malformed;
use crate::proto::esker as wire;

/// The most values that one constraint may name.
const MAX_VALUES: usize = 64;

impl TryFrom<wire::LabelConstraint> for Constraint {
    type Error = Malformed;

    fn try_from(message: wire::LabelConstraint) -> Result<Constraint, Malformed> {
        let wire::LabelConstraint { key, test, values } = message;
        let is_long = values.iter().chain([&key]).any(|text| text.len() > MAX_LABEL_BYTES);
        if key.is_empty() || is_long || values.len() > MAX_VALUES {
            return Err(Malformed::Missing("label that a store can have"));
        }
        let known = wire::LabelTest::try_from(test).map_err(|_| {
            let value = test.unsigned_abs().into();
            Malformed::Impossible { what: "condition for a label", value }
        })?;
        let test = match known {
            wire::LabelTest::In => Test::In(values),
            wire::LabelTest::NotIn => Test::NotIn(values),
            wire::LabelTest::Exists => Test::Exists,
        };
        Ok(Constraint { key, test })
    }
}

impl From<&Constraint> for wire::LabelConstraint {
    fn from(constraint: &Constraint) -> Self {
        let (test, values) = match &constraint.test {
            Test::In(values) => (wire::LabelTest::In, values.clone()),
            Test::NotIn(values) => (wire::LabelTest::NotIn, values.clone()),
            Test::Exists => (wire::LabelTest::Exists, Vec::new()),
        };
        wire::LabelConstraint { key: constraint.key.clone(), test: test.into(), values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_round_trip_and_unknown_forms_are_refused() {
        for constraint in Constraint::parse_all("zone=a,zone=b,zone!=c,disk").expect("conditions") {
            let message = wire::LabelConstraint::from(&constraint);
            assert_eq!(Constraint::try_from(message), Ok(constraint));
        }
        let refused = |change: fn(&mut wire::LabelConstraint)| {
            let values = vec!["a".to_owned()];
            let mut message = wire::LabelConstraint { key: "zone".to_owned(), test: 0, values };
            change(&mut message);
            Constraint::try_from(message).expect_err("it makes no sense").to_string()
        };
        assert_eq!(refused(|on| on.test = 9), "its condition for a label cannot be 9");
        let changes: [fn(&mut wire::LabelConstraint); 3] = [
            |on| on.key.clear(),
            |on| on.values = vec!["a".to_owned(); MAX_VALUES + 1],
            |on| on.values[0] = "a".repeat(MAX_LABEL_BYTES + 1),
        ];
        for change in changes {
            assert_eq!(refused(change), "the message has no label that a store can have");
        }
    }
}
