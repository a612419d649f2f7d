//! Store locations, and the distance between a region's replicas.
//!
//! Labels give a store's location. Where they do not tell two stores apart, the hosts in the stores' addresses
//! do, so replicas avoid sharing a machine without any label.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use esker_model::labels::is_same;
use esker_rpc::channel::host;
use thiserror::Error;

use super::Label;

/// The maximum number of location labels.
const MAX_LOCATION_LABELS: usize = 8;
/// The level below all labels, at which a store's location is the host in its address.
const ADDRESS_LEVEL: usize = MAX_LOCATION_LABELS;
const LEVELS: usize = ADDRESS_LEVEL + 1;
/// The default location labels.
const DEFAULT_LABELS: [&str; 3] = ["zone", "rack", "host"];

/// The cluster's location labels, from the largest failure domain to the smallest. Racks with the
/// same name in different zones are different locations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    labels: Vec<String>,
    /// For each level, whether it can make one store a better choice than another.
    in_use: [bool; LEVELS],
}

/// Why a list of location labels is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SiteError {
    #[error("the location label `{label}` is given twice")]
    Twice { label: String },
    #[error("{count} location labels are given, but the limit is {MAX_LOCATION_LABELS}")]
    TooMany { count: usize },
    #[error("a location label is empty")]
    Empty,
}

/// A store's location: a hash of its value for each location label, or zero if it lacks the label.
/// The last element is for the host in its address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place([u64; LEVELS]);

/// How close a replica is to the other replicas of its region. Lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Proximity {
    /// How many of them share its location at the isolation level.
    isolated: u16,
    /// How many of them share its location at each level.
    shared: [u16; LEVELS],
}

impl Default for Site {
    fn default() -> Self {
        Self { labels: DEFAULT_LABELS.map(str::to_owned).to_vec(), in_use: Default::default() }
    }
}

impl Site {
    /// A site with these location labels, from the largest failure domain to the smallest.
    pub fn new(labels: Vec<String>) -> Result<Self, SiteError> {
        if labels.len() > MAX_LOCATION_LABELS {
            return Err(SiteError::TooMany { count: labels.len() });
        }
        if labels.iter().any(String::is_empty) {
            return Err(SiteError::Empty);
        }
        let is_twice = |(at, label): &(usize, &String)| labels[..*at].contains(label);
        if let Some((_, label)) = labels.iter().enumerate().find(is_twice) {
            return Err(SiteError::Twice { label: label.clone() });
        }
        Ok(Self { labels, in_use: Default::default() })
    }

    /// The labels, from the largest failure domain to the smallest.
    pub fn labels(&self) -> &[String] {
        &self.labels
    }

    /// The index of a location label.
    pub fn level(&self, label: &str) -> Option<usize> {
        self.labels.iter().position(|known| is_same(known, label))
    }

    /// Whether the choice of stores for a region's replicas affects their isolation.
    pub fn has_locations(&self) -> bool {
        self.in_use.contains(&true)
    }

    /// The location of a store with these labels and this address.
    pub(super) fn place(&self, labels: &[Label], address: &str) -> Place {
        let mut place = Place::default();
        place.0[ADDRESS_LEVEL] = match host(address) {
            "localhost" | "::1" => number("127.0.0.1"),
            host => number(&host.to_ascii_lowercase()),
        };
        for (level, name) in self.labels.iter().enumerate() {
            let label = labels.iter().find(|label| is_same(&label.key, name));
            place.0[level] = label.map_or(0, |label| number(&label.value.to_ascii_lowercase()));
        }
        place
    }

    /// Determines which levels are in use, given the locations of all stores.
    pub(super) fn detect_used_labels(&mut self, places: impl Iterator<Item = Place>) {
        self.in_use = Default::default();
        let (mut stores, mut hosts) = (0, HashSet::new());
        for place in places {
            stores += 1;
            hosts.insert(place.0[ADDRESS_LEVEL]);
            for (in_use, number) in self.in_use.iter_mut().zip(place.0) {
                *in_use |= number != 0;
            }
        }
        // With a single host, or one for each store, every choice of stores is equally good.
        self.in_use[ADDRESS_LEVEL] = (2..stores).contains(&hosts.len());
    }

    /// How close a location is to `others`. `isolation` is the level at which all should differ. A
    /// store that lacks a label is assumed to share that level with every other store.
    pub fn nearness(
        &self,
        place: Place,
        others: impl Iterator<Item = Place>,
        isolation: Option<usize>,
    ) -> Proximity {
        let mut near = Proximity::default();
        for other in others {
            for level in (0..LEVELS).filter(|level| self.in_use[*level]) {
                let (here, there) = (place.0[level], other.0[level]);
                if here != 0 && there != 0 && here != there {
                    break;
                }
                near.shared[level] += 1;
                near.isolated += u16::from(isolation == Some(level));
            }
        }
        near
    }
}

/// Hashes a label's value. Two values with the same hash would count as one location, which is
/// negligible with 64 bits.
fn number(value: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish().max(1)
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use super::*;
    use crate::testing::labels;

    #[test]
    fn the_nearest_replica_is_the_one_that_shares_the_largest_places() {
        let mut site = Site::default();
        let here = site.place(&labels("zone=a,rack=1,host=x"), "a:1");
        let others =
            ["zone=a,rack=1,host=x", "zone=a,rack=1,host=y", "zone=a,rack=2", "zone=b,rack=1"];
        let places = others.map(|other| site.place(&labels(other), "a:1"));
        site.detect_used_labels(places.into_iter());
        let near =
            |isolation| places.map(|place| site.nearness(here, std::iter::once(place), isolation));
        assert!(near(None).windows(2).all(|two| two[0] > two[1]), "{:?}", near(None));
        assert_eq!(near(None)[3], Proximity::default());
        // With isolation by rack, sharing a rack outweighs everything else.
        let rack = near(site.level("rack"));
        assert_eq!(rack.map(|near| near.isolated), [1, 1, 0, 0]);
        assert!(rack.windows(2).all(|two| two[0] > two[1]), "{rack:?}");
    }

    #[test]
    fn a_store_that_does_not_say_where_it_is_counts_as_near_and_a_label_that_none_has_not_at_all() {
        let mut site = Site::default();
        let places = ["zone=a", "zone=b", ""].map(|store| site.place(&labels(store), "a:1"));
        let near = |site: &Site, one: usize, other: usize| {
            site.nearness(places[one], std::iter::once(places[other]), None)
        };
        let far = Proximity::default();
        assert_eq!(near(&site, 0, 2), far, "no store has said anything yet");
        site.detect_used_labels(places.into_iter());
        assert_eq!(near(&site, 0, 1), far);
        assert!(near(&site, 0, 2) > far && near(&site, 2, 2) > far);
    }

    #[test]
    fn addresses_tell_hosts_apart_where_labels_do_not() {
        let is_near = |mut site: Site, stores: [(&str, &str); 3]| {
            let places = stores.map(|(store, address)| site.place(&labels(store), address));
            site.detect_used_labels(places.into_iter());
            let near = |other: usize| site.nearness(places[0], [places[other]].into_iter(), None);
            (site.has_locations(), near(1).cmp(&near(2)))
        };
        let without_host = || Site::new(vec!["zone".to_owned()]).expect("one label");
        for label in ["", "zone=a"] {
            let shared = ["127.0.0.1:1", "localhost:2", "127.0.0.2:1"].map(|it| (label, it));
            assert_eq!(is_near(Site::default(), shared), (true, Ordering::Greater));
            assert_eq!(is_near(without_host(), shared), (true, Ordering::Greater));
        }
        for addresses in [["a:1", "a:2", "A:3"], ["a:1", "b:1", "[::2]:1"]] {
            let stores = addresses.map(|address| ("", address));
            assert_eq!(is_near(Site::default(), stores), (false, Ordering::Equal));
        }
        let labelled = [("host=x", "a:1"), ("host=y", "a:2"), ("host=x", "b:1")];
        assert_eq!(is_near(Site::default(), labelled), (true, Ordering::Less));
    }

    #[test]
    fn labels_that_say_nothing_or_the_same_twice_are_refused() {
        let site = |labels: &[&str]| {
            Site::new(labels.iter().map(ToString::to_string).collect()).map(|_| ())
        };
        assert_eq!(site(&["region", "zone"]), Ok(()));
        assert_eq!(site(&[]), Ok(()));
        assert_eq!(site(&["zone", ""]), Err(SiteError::Empty));
        assert_eq!(site(&["a", "b", "a"]), Err(SiteError::Twice { label: "a".to_owned() }));
        let many = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
        assert_eq!(site(&many), Err(SiteError::TooMany { count: 9 }));
    }
}
