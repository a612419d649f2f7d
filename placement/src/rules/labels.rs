//! Label constraints: matching a rule's conditions against a store's labels, and detecting
//! contradictions.

use esker_model::labels::{Constraint, Test, is_same};

use crate::map::Label;

/// Whether a store with these labels meets all the constraints.
pub fn are_met(constraints: &[Constraint], labels: &[Label]) -> bool {
    constraints.iter().all(|constraint| {
        let label = labels.iter().find(|label| is_same(&label.key, &constraint.key));
        constraint.is_met(label.map(|label| label.value.as_str()))
    })
}

/// A label whose constraints contradict each other, so that no store can meet them.
pub fn contradiction(constraints: &[Constraint]) -> Option<&str> {
    let is_impossible = |one: &&Constraint| {
        let Test::In(values) = &one.test else { return false };
        let others = || constraints.iter().filter(|other| is_same(&other.key, &one.key));
        let mut values =
            values.iter().map(|value| Some(value.as_str()).filter(|of| !of.is_empty()));
        !values.any(|value| others().all(|other| other.is_met(value)))
    };
    constraints.iter().find(is_impossible).map(|one| one.key.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{constraints, labels};

    #[test]
    fn a_store_must_have_all_labels_as_they_are_to_be() {
        let wanted = constraints("zone=a,zone=b,disk!=hdd");
        for (store, expected) in
            [("zone=a", true), ("zone=b,disk=ssd", true), ("zone=a,disk=hdd", false), ("", false)]
        {
            assert_eq!(are_met(&wanted, &labels(store)), expected, "{store}");
        }
    }

    #[test]
    fn constraints_that_no_store_can_meet_are_recognised() {
        for (wanted, expected) in [
            ("zone=a,zone!=a", Some("zone")),
            ("zone=a,zone=b,zone!=a", None),
            ("zone=a,disk!=a,zone", None),
            ("zone!=a,zone", None),
            ("!zone,zone!=a", None),
            ("!zone,zone", Some("zone")),
            ("!zone,zone=a", Some("zone")),
        ] {
            assert_eq!(contradiction(&constraints(wanted)), expected, "{wanted}");
        }
        // An empty list of values, which the syntax for users cannot express.
        let nothing = [Constraint { key: "zone".to_owned(), test: Test::In(Vec::new()) }];
        assert_eq!(contradiction(&nothing), Some("zone"));
        assert_eq!(
            contradiction(&[constraints("zone=a"), constraints("zone=b")].concat()),
            Some("zone")
        );
    }
}
