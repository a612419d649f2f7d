//! Store descriptors and store settings: what a store reports when it starts, and what users set for it. Both are
//! durable.

use esker_model::StoreId;
use esker_model::labels::{canonical_key, is_same};

/// The state that a user wants a store to be in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreState {
    /// It serves and takes replicas.
    #[default]
    Up,
    /// It is being drained: its replicas move elsewhere. Once it is empty, it leaves the cluster.
    Offline,
    /// It has left permanently. Its id is never reused.
    Tombstone,
}

/// A property of a store, such as `zone=a`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    pub key: String,
    pub value: String,
}

/// The progress of a store's durable state. It only grows, so a lower stamp reveals an older copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStamp {
    /// A random number drawn when the store's directory was first used. Zero from stores that do
    /// not report it.
    pub lineage: u64,
    /// How many times the store has started from this directory.
    pub generation: u64,
    /// The log engine's durable sequence number.
    pub log_sequence: u64,
    /// A random number drawn at each start.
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
    /// The labels that the store was started with. The effective ones are
    /// [`Store::labels`](super::Store::labels).
    pub labels: Vec<Label>,
    pub version: String,
    pub git_hash: String,
    pub deploy_path: String,
    /// Seconds since the Unix epoch.
    pub start_timestamp: i64,
    pub stamp: StoreStamp,
}

/// The settings that users have made for a store. They are durable, and kept apart from the
/// descriptor, so that the store's next start does not change them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreSettings {
    /// Labels that override those that the store was started with. An empty value removes the
    /// label.
    pub labels: Vec<Label>,
    /// The store that receives this one's replicas when it is drained, as far as the rules allow.
    pub successor: Option<StoreId>,
    /// Whether the store is a tombstone that lists omit. Placement still knows its id, so it cannot
    /// return.
    pub is_pruned: bool,
}

impl StoreSettings {
    /// Sets a label.
    pub fn label(&mut self, label: Label) {
        self.labels.retain(|known| !is_same(&known.key, &label.key));
        self.labels.push(label);
    }

    /// The effective labels of a store that was started with `started`.
    pub(super) fn over(&self, started: &[Label]) -> Vec<Label> {
        let is_set = |label: &&Label| self.labels.iter().any(|set| is_same(&set.key, &label.key));
        let started = started.iter().filter(|label| !is_set(label));
        let set = self.labels.iter().filter(|label| !label.value.is_empty());
        // Canonicalise only here. The descriptor keeps the store's spelling, by which an earlier
        // release matches its rules.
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
