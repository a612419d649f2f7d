//! Settings that clients share through placement. Their names look like paths, and placement gives
//! their values no meaning.
//!
//! The inputs are the durable settings, and changes. The outputs are the changes to persist, and
//! those that watchers have not seen yet. There is no I/O.
//!
//! **Revisions.** Every change gets the next revision number, whichever member leads. A client
//! reads the settings as of a revision, and then watches from that revision or the next. It misses
//! nothing: either all changes since that revision are still kept, or it is told to read the
//! settings again. A new leader remembers no changes, and counts the start of its term as an empty
//! change. So a client that read the settings from it can watch from there.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use thiserror::Error;

/// The maximum number of settings, and the maximum sizes of a name and of a value.
pub const MAX_ITEMS: usize = 4_096;
pub const MAX_NAME_BYTES: usize = 1 << 10;
pub const MAX_VALUE_BYTES: usize = 64 << 10;
/// The maximum total size of all names and values. Placement's leader holds them in memory, and
/// each new leader loads them all.
pub const MAX_BYTES: usize = 16 << 20;
/// The maximum number and total size of the settings in one change.
pub const MAX_CHANGES: usize = 256;
pub const MAX_CHANGED_BYTES: usize = 1 << 20;
/// How many changed settings are kept for watchers.
pub const MAX_HISTORY_CHANGES: usize = 256;

/// Why a change of settings was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    #[error(
        "`{name}` is not a valid setting name: use 1 to {MAX_NAME_BYTES} bytes, and no `.` or `..` as a \
         part"
    )]
    BadName { name: String },
    #[error("the value has {size} bytes, but the limit is {MAX_VALUE_BYTES}")]
    TooLarge { size: usize },
    #[error(
        "{count} changes with {bytes} bytes in one request: at most {MAX_CHANGES} with \
         {MAX_CHANGED_BYTES} bytes are allowed"
    )]
    TooMany { count: usize, bytes: usize },
    #[error("the quota is exhausted: {MAX_ITEMS} settings with {MAX_BYTES} bytes are kept")]
    Full,
}

/// The error for a watch from a revision whose changes are no longer kept. The client must read the
/// settings again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "changes since revision {asked} were requested, but those up to {forgotten} are no longer kept: read the \
     settings again"
)]
pub struct Forgotten {
    pub asked: u64,
    pub forgotten: u64,
}

/// One setting that was written or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub name: String,
    /// `None` if the setting was removed.
    pub value: Option<Bytes>,
}

/// All settings, and the latest changes.
#[derive(Debug, Default)]
pub struct GlobalConfig {
    items: BTreeMap<String, Bytes>,
    bytes: usize,
    /// The revision of the last change.
    revision: u64,
    /// Changes up to this revision are no longer kept.
    forgotten: u64,
    /// Oldest first. Settings that changed together have the same revision.
    changes: VecDeque<(u64, Change)>,
}

/// A path and a name below it, joined as in a file system.
pub fn join(path: &str, name: &str) -> Result<String, ConfigError> {
    let parts = || path.split('/').chain(name.split('/')).filter(|part| !part.is_empty());
    let root = if path.starts_with('/') { "/" } else { "" };
    let joined = format!("{root}{}", parts().collect::<Vec<_>>().join("/"));
    let is_odd = parts().any(|part| part == "." || part == "..");
    if name.split('/').all(str::is_empty) || is_odd || joined.len() > MAX_NAME_BYTES {
        let name = name.chars().take(MAX_NAME_BYTES).collect();
        return Err(ConfigError::BadName { name });
    }
    Ok(joined)
}

impl GlobalConfig {
    /// Restores the durable settings, whose last change had this revision.
    pub fn resume(items: Vec<(String, Bytes)>, revision: u64) -> Self {
        let items: BTreeMap<_, _> = items.into_iter().collect();
        let bytes = items.iter().map(|(name, value)| name.len() + value.len()).sum();
        // The start of this leader's term counts as a change: see the module's documentation.
        let begun = revision + 1;
        Self { items, bytes, revision: begun, forgotten: revision, changes: VecDeque::new() }
    }

    /// The revision of the last change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The value of a setting, by its full name.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.items.get(name)
    }

    /// All settings whose names begin with `prefix`, in name order.
    pub fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a Bytes)> {
        let from = self
            .items
            .range::<str, _>((std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded));
        from.take_while(move |(name, _)| name.starts_with(prefix))
    }

    /// Checks that these changes may be made together. The caller then makes them durable under the
    /// next revision, and calls [`GlobalConfig::apply`].
    pub fn check(&self, changes: &[Change]) -> Result<(), ConfigError> {
        let size = |change: &Change| change.value.as_ref().map_or(0, Bytes::len);
        if let Some(large) = changes.iter().find(|change| size(change) > MAX_VALUE_BYTES) {
            return Err(ConfigError::TooLarge { size: size(large) });
        }
        let bytes: usize = changes.iter().map(|change| change.name.len() + size(change)).sum();
        if changes.len() > MAX_CHANGES || bytes > MAX_CHANGED_BYTES {
            return Err(ConfigError::TooMany { count: changes.len(), bytes });
        }
        // A replaced value is counted twice, so slightly less may fit. That does not matter.
        let new = changes
            .iter()
            .filter(|change| change.value.is_some() && !self.items.contains_key(&change.name));
        let grows = changes.iter().any(|change| change.value.is_some());
        if grows && (self.items.len() + new.count() > MAX_ITEMS || self.bytes + bytes > MAX_BYTES) {
            return Err(ConfigError::Full);
        }
        Ok(())
    }

    /// Applies durable changes, in order, under the next revision.
    pub fn apply(&mut self, changes: Vec<Change>) {
        self.revision += 1;
        for change in changes {
            let old = match &change.value {
                Some(value) => {
                    self.bytes += change.name.len() + value.len();
                    self.items.insert(change.name.clone(), value.clone())
                }
                None => self.items.remove(&change.name),
            };
            self.bytes -= old.map_or(0, |old| change.name.len() + old.len());
            debug_assert!(
                self.changes.back().is_none_or(|(last, _)| *last <= self.revision),
                "changes are oldest first"
            );
            self.changes.push_back((self.revision, change));
        }
        while self.changes.len() > MAX_HISTORY_CHANGES
            && let Some((revision, _)) = self.changes.pop_front()
        {
            self.forgotten = revision;
        }
        // The changes of one revision are kept as a whole, or not at all.
        while self.changes.front().is_some_and(|(revision, _)| *revision <= self.forgotten) {
            self.changes.pop_front();
        }
    }

    /// The changes from a revision on, of settings whose names begin with `prefix`.
    pub fn since(&self, revision: u64, prefix: &str) -> Result<Vec<Change>, Forgotten> {
        if revision <= self.forgotten {
            return Err(Forgotten { asked: revision, forgotten: self.forgotten });
        }
        let changes = self
            .changes
            .iter()
            .filter(|(changed, change)| *changed >= revision && change.name.starts_with(prefix));
        Ok(changes.map(|(_, change)| change.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(name: &str, value: &str) -> Change {
        Change { name: name.to_owned(), value: Some(Bytes::copy_from_slice(value.as_bytes())) }
    }

    fn gone(name: &str) -> Change {
        Change { name: name.to_owned(), value: None }
    }

    fn names<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Vec<&'a str> {
        changes.into_iter().map(|change| change.name.as_str()).collect()
    }

    #[test]
    fn a_name_is_joined_to_its_path_as_in_a_file_system() {
        for (path, name, joined) in [
            ("/global/config/", "a", "/global/config/a"),
            ("/global/config", "/a//b/", "/global/config/a/b"),
            ("plans", "a", "plans/a"),
        ] {
            assert_eq!(join(path, name).as_deref(), Ok(joined));
        }
        let long = "x".repeat(MAX_NAME_BYTES + 1);
        for name in ["", "/", "..", "a/../b", "./a", long.as_str()] {
            assert!(join("/global/config", name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_watch_from_a_read_revision_misses_nothing_under_any_leader() {
        let mut first = GlobalConfig::resume(Vec::new(), 0);
        let read = first.revision();
        first.apply(vec![put("/a/1", "x"), put("/b/1", "x")]);
        first.apply(vec![gone("/a/1"), put("/a/2", "y")]);
        // A client may watch from the revision that it read, or from the next one.
        for from in [read, read + 1] {
            assert_eq!(names(&first.since(from, "/a/").unwrap()), ["/a/1", "/a/1", "/a/2"]);
        }
        let seen = first.revision();
        assert_eq!(first.since(seen + 1, ""), Ok(Vec::new()));

        // The next leader knows the settings, but not their history.
        let items = first.below("").map(|(name, value)| (name.clone(), value.clone())).collect();
        let mut second = GlobalConfig::resume(items, seen);
        let forgotten = second.since(seen, "").unwrap_err();
        assert_eq!(forgotten, Forgotten { asked: seen, forgotten: seen });
        let read = second.revision();
        assert_eq!(
            second.below("/a/").map(|(name, _)| name.as_str()).collect::<Vec<_>>(),
            ["/a/2"]
        );
        second.apply(vec![put("/a/3", "z")]);
        for from in [read, read + 1] {
            assert_eq!(names(&second.since(from, "").unwrap()), ["/a/3"]);
        }
    }

    #[test]
    fn changes_of_one_revision_are_compacted_together() {
        let mut config = GlobalConfig::resume(Vec::new(), 0);
        let many = |count: usize| (0..count).map(|n| put(&n.to_string(), "")).collect::<Vec<_>>();
        config.apply(many(3));
        let first = config.revision();
        config.apply(many(MAX_HISTORY_CHANGES - 1));
        assert!(config.since(first, "").is_err());
        assert_eq!(config.since(first + 1, "").map(|all| all.len()), Ok(MAX_HISTORY_CHANGES - 1));
    }

    #[test]
    fn items_and_bytes_are_bounded() {
        let mut config = GlobalConfig::resume(Vec::new(), 0);
        let value = "x".repeat(MAX_VALUE_BYTES);
        assert!(config.check(&[put("a", &value)]).is_ok());
        let size = MAX_VALUE_BYTES + 1;
        assert_eq!(
            config.check(&[put("a", &(value.clone() + "x"))]),
            Err(ConfigError::TooLarge { size })
        );
        let many: Vec<_> = (0..=MAX_CHANGES).map(|n| put(&n.to_string(), "")).collect();
        assert!(matches!(config.check(&many), Err(ConfigError::TooMany { .. })));
        let mut kept = 0;
        while config.check(&[put(&kept.to_string(), &value)]).is_ok() {
            config.apply(vec![put(&kept.to_string(), &value)]);
            kept += 1;
        }
        assert!(config.bytes <= MAX_BYTES && config.bytes + 2 * MAX_VALUE_BYTES > MAX_BYTES);
        // A removal is always allowed, and frees space.
        assert_eq!(config.check(&[gone("0")]), Ok(()));
        config.apply(vec![gone("0")]);
        assert_eq!(config.check(&[put("new", &value)]), Ok(()));
        while kept > 1 {
            kept -= 1;
            config.apply(vec![gone(&kept.to_string())]);
        }
        assert_eq!(config.bytes, 0);
    }
}
