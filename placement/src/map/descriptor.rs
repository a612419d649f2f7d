//! Store descriptors and store settings: what a store reports when it starts, and what users set for it. Both are
//! durable.

use esker_model::StoreId;
use esker_model::labels::{canonical_key, is_same};

/// What an operator wants of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreState {
    /// It serves and takes replicas.
    #[default]
    Up,
    /// It is being emptied: its replicas move elsewhere. When nothing is left on it, it leaves the cluster.
    Offline,
    /// It left permanently. Its id never comes back.
    Tombstone,
}

/// A property of a store, such as `zone=a`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    pub key: String,
    pub value: String,
}

/// How far a store's durable state had come. It only grows, so less means an older copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStamp {
    /// Drawn when the store's directory was first used. Zero from stores that do not report it.
    pub lineage: u64,
    /// How often the directory was started.
    pub generation: u64,
    /// How many changes its log holds durably.
    pub log_sequence: u64,
    /// Drawn at each start.
    pub start: u64,
}

impl StoreStamp {
    /// Whether a store that was last known as `self` may come back as `now`.
    pub(super) fn may_become(&self, now: &StoreStamp) -> bool {
        if self.lineage == 0 {
            return true;
        }
        // The same generation from two starts means that one of the two directories is a copy.
        let goes_on = now.generation > self.generation
            || (now.generation == self.generation && now.start == self.start);
        self.lineage == now.lineage && goes_on && now.log_sequence >= self.log_sequence
    }
}

/// The descriptor of a store: what it reports of itself when it starts. Durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreDescriptor {
    pub id: StoreId,
    /// `host:port`, without a scheme.
    pub address: String,
    pub peer_address: String,
    pub status_address: String,
    pub state: StoreState,
    /// Those that the store was started with. [`Store::labels`](super::Store::labels) are the ones that count.
    pub labels: Vec<Label>,
    pub version: String,
    pub git_hash: String,
    pub deploy_path: String,
    /// Seconds since the Unix epoch.
    pub start_timestamp: i64,
    pub stamp: StoreStamp,
}

/// What operators have set of a store. Durable, and kept apart from the descriptor: the store's next start
/// changes nothing of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreSettings {
    /// Labels that win over those of the store's start. One with an empty value takes the label away.
    pub labels: Vec<Label>,
    /// The store that gets what this one has when it is emptied, as far as that is a good place for it.
    pub successor: Option<StoreId>,
    /// The store is a tombstone that lists leave out. Placement still knows its id, so it cannot come back.
    pub is_pruned: bool,
}

impl StoreSettings {
    /// Sets a label.
    pub fn label(&mut self, label: Label) {
        self.labels.retain(|known| !is_same(&known.key, &label.key));
        self.labels.push(label);
    }

    /// The labels that count for a store that was started with these.
    pub(super) fn over(&self, started: &[Label]) -> Vec<Label> {
        let is_set = |label: &&Label| self.labels.iter().any(|set| is_same(&set.key, &label.key));
        let started = started.iter().filter(|label| !is_set(label));
        let set = self.labels.iter().filter(|label| !label.value.is_empty());
        // The descriptor keeps the store's spelling, by which an earlier release matches its rules.
        let canonical = |label: &Label| Label {
            key: canonical_key(&label.key),
            value: label.value.trim().to_owned(),
        };
        started.chain(set).map(canonical).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::labels;

    #[test]
    fn a_label_that_an_operator_has_set_wins_over_that_of_the_stores_start() {
        let started = labels("zone=a,host=x");
        let mut settings = StoreSettings::default();
        assert_eq!(settings.over(&started), started);
        for (set, expected) in [
            ("zone=b", "host=x,zone=b"),
            ("disk=ssd", "host=x,zone=b,disk=ssd"),
            ("host=", "zone=b,disk=ssd"),
            ("host=y", "zone=b,disk=ssd,host=y"),
        ] {
            settings.label(labels(set).remove(0));
            assert_eq!(settings.over(&started), labels(expected), "{set}");
        }
    }
}
