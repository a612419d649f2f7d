//! The cluster's keyspaces: named, disjoint key prefixes of API version 2.
//!
//! The inputs are the durable keyspaces, and requests. The outputs are the keyspaces to persist.
//! The caller persists one first, and then makes it visible with [`Keyspaces::put`]. There is no
//! I/O, and the time is an argument.
//!
//! A keyspace is never forgotten, because its data stays under its id. So the next id is above the
//! highest one, and none is used twice. An unsafe recovery skips the ids that lost members may have
//! issued. `DEFAULT`, with id 0, always exists and is always enabled.

use std::collections::{BTreeMap, HashMap};

use esker_rpc::ownership::{DEFAULT_KEYSPACE_ID, ETCD_KEYSPACE_ID};
use esker_rpc::proto::keyspacepb::{Claim, KeyspaceMeta, KeyspaceState};
use prost::Message as _;
use thiserror::Error;

/// The keyspace that always exists.
pub const DEFAULT_NAME: &str = "DEFAULT";
pub const DEFAULT_ID: u32 = DEFAULT_KEYSPACE_ID;
/// The maximum number of keyspaces in a cluster. Placement's leader holds all of them in memory.
pub const MAX_KEYSPACES: usize = 16_384;
/// The highest id. An id takes three bytes in a key, and the next id must fit too, because it marks
/// the end of the keyspace.
pub const MAX_KEYSPACE_ID: u32 = (1 << 24) - 2;
/// The id whose keys hold the data of etcd's API. No keyspace gets this id or a higher one.
const RESERVED_ID: u32 = ETCD_KEYSPACE_ID;
/// The maximum length of a name.
pub const MAX_NAME_CHARS: usize = 64;
/// The maximum number of settings in one keyspace, and the maximum size of a setting's name or
/// value.
pub const MAX_SETTINGS: usize = 64;
pub const MAX_SETTING_BYTES: usize = 1 << 10;
/// The maximum total size of all keyspaces with their settings.
pub const MAX_BYTES: usize = 16 << 20;
/// The maximum size of one message to a watcher. Clients accept messages of up to 4 MiB.
const MAX_WATCH_RESPONSE_BYTES: usize = 1 << 20;

/// Why a keyspace was not created or changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum KeyspaceError {
    #[error("key space {what} does not exist")]
    Unknown { what: String },
    #[error("key space {name} exists already, with id {id}")]
    Exists { name: String, id: u32 },
    #[error("key space {name} has the id {id} already")]
    IdTaken { name: String, id: u32 },
    #[error(
        "id {id} cannot be chosen, because no recovery of placement has skipped it: check the old \
         id, without which the key space begins empty"
    )]
    IdNotSkipped { id: u64 },
    #[error("`{name}` is not a valid name: use 1 to {MAX_NAME_CHARS} letters, digits, `-` and `_`")]
    BadName { name: String },
    #[error("there are {MAX_KEYSPACES} key spaces already, which is the limit")]
    TooMany,
    #[error(
        "all key spaces with their settings have more than {MAX_BYTES} bytes: remove unneeded settings"
    )]
    Full,
    #[error(
        "keys without a key space lie in the ranges of all ids that were tried: move those that begin with \
         `r` or `x` to another prefix"
    )]
    NoEmptyRange,
    #[error(
        "key space {DEFAULT_NAME} cannot be used, because keys without a key space begin with \
         r\\x00\\x00\\x00 or x\\x00\\x00\\x00: create another key space, and name it in the client"
    )]
    DefaultOccupied,
    #[error("key space {DEFAULT_NAME} is always enabled")]
    Default,
    #[error("key space {name} is {from} and cannot become {to}: {possible}")]
    Transition { name: String, from: &'static str, to: &'static str, possible: &'static str },
    #[error(
        "a key space has at most {MAX_SETTINGS} settings, with up to {MAX_SETTING_BYTES} bytes in a name \
         and a value"
    )]
    BadSettings,
    #[error(
        "setting {setting} of key space {name} does not have the value that the change expects"
    )]
    Precondition { name: String, setting: String },
}

/// Changes of a keyspace's settings. `None` removes one.
pub type Settings = BTreeMap<String, Option<String>>;

/// All keyspaces, indexed by id and by name.
#[derive(Debug)]
pub struct Keyspaces {
    by_id: BTreeMap<u32, Known>,
    by_name: HashMap<String, u32>,
    /// Free ids below this are assigned only on explicit request.
    min_id: u32,
    /// The total size of all keyspaces.
    bytes: usize,
    /// The number of changes so far.
    changes: u64,
}

#[derive(Debug)]
struct Known {
    keyspace: KeyspaceMeta,
    /// The sequence number of its last change.
    changed: u64,
}

impl Default for Keyspaces {
    fn default() -> Self {
        Self::resume(Vec::new())
    }
}

/// Whether stores keep other clients out of the keyspace's range. `DEFAULT` owns its range from its
/// first use on.
pub fn owns_range(keyspace: &KeyspaceMeta) -> bool {
    keyspace.id() != DEFAULT_ID
        || matches!(keyspace.esker_claim(), Claim::Exclusive | Claim::Shared)
}

/// The claim of `DEFAULT` when a backup's keys are added to those of a cluster.
fn joined_claim(here: Claim, restored: Claim) -> Claim {
    match (here, restored) {
        (Claim::Unused, claim) | (claim, Claim::Unused) => claim,
        _ if here == restored => here,
        _ => Claim::Shared,
    }
}

/// Describes the transitions that are possible from a state.
fn possible(from: KeyspaceState) -> &'static str {
    match from {
        KeyspaceState::Enabled => "disable it first",
        KeyspaceState::Disabled => "it can be enabled or archived",
        KeyspaceState::Archived => "it can only become a tombstone",
        KeyspaceState::Tombstone => "it is permanently gone",
    }
}

fn may_follow(from: KeyspaceState, to: KeyspaceState) -> bool {
    use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
    // Repeating a transition is no error, because the response may have been lost.
    from == to
        || matches!(
            (from, to),
            (Enabled, Disabled) | (Disabled, Enabled | Archived) | (Archived, Tombstone)
        )
}

fn check_name(name: &str) -> Result<(), KeyspaceError> {
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if (1..=MAX_NAME_CHARS).contains(&name.len()) && name.bytes().all(is_fit) {
        Ok(())
    } else {
        Err(KeyspaceError::BadName { name: name.chars().take(MAX_NAME_CHARS).collect() })
    }
}

fn check_settings(settings: &HashMap<String, String>) -> Result<(), KeyspaceError> {
    let is_long = |text: &String| text.len() > MAX_SETTING_BYTES;
    let fits =
        |(name, value): (&String, &String)| !name.is_empty() && !is_long(name) && !is_long(value);
    if settings.len() <= MAX_SETTINGS && settings.iter().all(fits) {
        Ok(())
    } else {
        Err(KeyspaceError::BadSettings)
    }
}

impl Keyspaces {
    /// Restores the durable keyspaces, and adds the one that always exists.
    pub fn resume(stored: Vec<KeyspaceMeta>) -> Self {
        let (by_id, by_name) = (BTreeMap::new(), HashMap::new());
        let mut keyspaces = Self { by_id, by_name, min_id: 0, bytes: 0, changes: 0 };
        let default = KeyspaceMeta {
            id: Some(DEFAULT_ID),
            name: DEFAULT_NAME.to_owned(),
            state: KeyspaceState::Enabled.into(),
            ..KeyspaceMeta::default()
        };
        for keyspace in std::iter::once(default).chain(stored) {
            keyspaces.put(keyspace);
        }
        keyspaces
    }

    /// Sets the lowest id for new keyspaces, after a recovery that has skipped the ids below
    /// `min_id`.
    #[must_use]
    pub fn with_min_id(self, min_id: u32) -> Self {
        Self { min_id, ..self }
    }

    /// The record of `DEFAULT` for a new cluster.
    pub fn unused_default(&self) -> KeyspaceMeta {
        let known = self.get(DEFAULT_ID).expect("it always exists");
        KeyspaceMeta { esker_claim: Claim::Unused.into(), ..known.clone() }
    }

    /// The record of `DEFAULT` that an unsafe recovery must store, if it differs. Only the lost
    /// members may have known of its first use, and its own keys must not be mistaken for plain
    /// keys, which would bar it from its range.
    pub fn default_after_recovery(&self) -> Option<KeyspaceMeta> {
        let known = self.get(DEFAULT_ID).filter(|known| known.esker_claim() == Claim::Unused)?;
        Some(KeyspaceMeta { esker_claim: Claim::Inherited.into(), ..known.clone() })
    }

    /// The lowest id that the next new keyspace may get.
    pub fn next_id(&self) -> u32 {
        self.by_id.last_key_value().map_or(DEFAULT_ID, |(id, _)| id + 1).max(self.min_id)
    }

    /// The keyspace with this id.
    pub fn get(&self, id: u32) -> Option<&KeyspaceMeta> {
        self.by_id.get(&id).map(|known| &known.keyspace)
    }

    /// The keyspace with this name.
    pub fn named(&self, name: &str) -> Option<&KeyspaceMeta> {
        self.get(*self.by_name.get(name)?)
    }

    /// Like [`Keyspaces::get`], but returns an error if there is none.
    pub fn find(&self, id: u32) -> Result<&KeyspaceMeta, KeyspaceError> {
        self.get(id).ok_or_else(|| KeyspaceError::Unknown { what: id.to_string() })
    }

    /// Like [`Keyspaces::named`], but returns an error if there is none.
    pub fn find_named(&self, name: &str) -> Result<&KeyspaceMeta, KeyspaceError> {
        self.named(name).ok_or_else(|| KeyspaceError::Unknown { what: name.to_owned() })
    }

    /// The keyspaces from this id on, in id order.
    pub fn from(&self, id: u32) -> impl Iterator<Item = &KeyspaceMeta> {
        self.by_id.range(id..).map(|(_, known)| &known.keyspace)
    }

    /// A batch of the keyspaces that changed after change number `changes`, oldest first, and the
    /// number of the last change in it. There may be more, so the caller repeats until a batch is
    /// empty.
    pub fn since(&self, changes: u64) -> (u64, Vec<KeyspaceMeta>) {
        let mut changed: Vec<_> =
            self.by_id.values().filter(|known| known.changed > changes).collect();
        changed.sort_unstable_by_key(|known| known.changed);
        let (mut seen, mut bytes, mut batch) = (changes, 0, Vec::new());
        for Known { keyspace, changed } in changed {
            bytes += keyspace.encoded_len();
            if bytes > MAX_WATCH_RESPONSE_BYTES && !batch.is_empty() {
                break;
            }
            seen = *changed;
            batch.push(keyspace.clone());
        }
        (seen, batch)
    }

    /// Checks that storing this keyspace stays within the size limit.
    fn check_capacity(&self, new: KeyspaceMeta) -> Result<KeyspaceMeta, KeyspaceError> {
        let known = new.id.and_then(|id| self.get(id)).map_or(0, KeyspaceMeta::encoded_len);
        let grows = new.encoded_len().saturating_sub(known);
        if grows > 0 && self.bytes + grows > MAX_BYTES { Err(KeyspaceError::Full) } else { Ok(new) }
    }

    /// Checks that a recovery skipped this id, and that it is still free.
    fn check_skipped(&self, id: u64) -> Result<u32, KeyspaceError> {
        let skipped = u32::try_from(id).ok().filter(|id| *id < self.min_id.min(RESERVED_ID));
        let id = skipped.ok_or(KeyspaceError::IdNotSkipped { id })?;
        match self.get(id) {
            Some(known) => Err(KeyspaceError::IdTaken { name: known.name.clone(), id }),
            None => Ok(id),
        }
    }

    /// Validates a new keyspace, and returns its record. An explicit `id` recreates a keyspace that
    /// a recovery lost, which then gets its data back.
    pub fn check_create(
        &self,
        name: &str,
        id: Option<u64>,
        config: HashMap<String, String>,
        now_s: i64,
    ) -> Result<KeyspaceMeta, KeyspaceError> {
        check_name(name)?;
        if let Some(id) = self.by_name.get(name) {
            return Err(KeyspaceError::Exists { name: name.to_owned(), id: *id });
        }
        check_settings(&config)?;
        let id = id.map_or(Ok(self.next_id()), |id| self.check_skipped(id))?;
        if self.by_id.len() >= MAX_KEYSPACES || id >= RESERVED_ID {
            return Err(KeyspaceError::TooMany);
        }
        self.check_capacity(KeyspaceMeta {
            id: Some(id),
            name: name.to_owned(),
            state: KeyspaceState::Enabled.into(),
            created_at: now_s,
            state_changed_at: now_s,
            config,
            esker_claim: Claim::Shared.into(),
        })
    }

    /// The records to store for a backup's keyspaces, which keep their ids. A keyspace that already
    /// exists with the same name and id is unchanged, except `DEFAULT`, which gains its missing
    /// settings and the backup's claim.
    ///
    /// # Errors
    /// A message for the user. Nothing may then be stored.
    pub fn check_restore(&self, restored: Vec<KeyspaceMeta>) -> Result<Vec<KeyspaceMeta>, String> {
        let mut all = Keyspaces::resume(self.from(DEFAULT_ID).cloned().collect());
        let mut changed = Vec::new();
        for mut keyspace in restored {
            let (id, name) = (keyspace.id.unwrap_or(DEFAULT_ID), keyspace.name.clone());
            let refused =
                |why: String| format!("key space {name} with id {id} cannot be restored: {why}");
            match (all.get(id), all.by_name.get(&name)) {
                (Some(known), _) if known.name != name => {
                    return Err(refused(format!("key space {} has that id here", known.name)));
                }
                (Some(known), _) if id == DEFAULT_ID => {
                    keyspace.config.extend(known.config.clone());
                    let claim = joined_claim(known.esker_claim(), keyspace.esker_claim());
                    let (config, esker_claim) = (keyspace.config, claim.into());
                    keyspace = KeyspaceMeta { config, esker_claim, ..known.clone() };
                    if keyspace == *known {
                        continue;
                    }
                }
                (Some(_), _) => continue,
                (None, Some(other)) => return Err(refused(format!("it has id {other} here"))),
                (None, None) if id >= RESERVED_ID => {
                    return Err(refused("the id is reserved".into()));
                }
                (None, None) if all.by_id.len() >= MAX_KEYSPACES => {
                    return Err(refused(KeyspaceError::TooMany.to_string()));
                }
                (None, None) => {}
            }
            let checked = check_name(&name)
                .and_then(|()| check_settings(&keyspace.config))
                .and_then(|()| all.check_capacity(keyspace));
            let keyspace = checked.map_err(|error| refused(error.to_string()))?;
            all.put(keyspace.clone());
            changed.push(keyspace);
        }
        Ok(changed)
    }

    /// Validates a change of a keyspace's state, and returns the new record. `None` if it is
    /// already in that state.
    pub fn check_state(
        &self,
        id: u32,
        state: KeyspaceState,
        now_s: i64,
    ) -> Result<Option<KeyspaceMeta>, KeyspaceError> {
        let known = self.find(id)?;
        let from = known.state();
        if from == state {
            return Ok(None);
        }
        if id == DEFAULT_ID {
            return Err(KeyspaceError::Default);
        }
        if !may_follow(from, state) {
            return Err(KeyspaceError::Transition {
                name: known.name.clone(),
                from: from.as_str_name(),
                to: state.as_str_name(),
                possible: possible(from),
            });
        }
        Ok(Some(KeyspaceMeta { state: state.into(), state_changed_at: now_s, ..known.clone() }))
    }

    /// Validates a change of a keyspace's settings, and returns the new record. `expected` is a
    /// precondition: each listed setting must have that value, or be absent if it is `None`.
    pub fn check_settings(
        &self,
        name: &str,
        changes: Settings,
        expected: &Settings,
    ) -> Result<KeyspaceMeta, KeyspaceError> {
        let mut keyspace = self.find_named(name)?.clone();
        for (setting, value) in expected {
            if keyspace.config.get(setting) != value.as_ref() {
                let (name, setting) = (name.to_owned(), setting.clone());
                return Err(KeyspaceError::Precondition { name, setting });
            }
        }
        for (setting, value) in changes {
            match value {
                Some(value) => keyspace.config.insert(setting, value),
                None => keyspace.config.remove(&setting),
            };
        }
        check_settings(&keyspace.config)?;
        self.check_capacity(keyspace)
    }

    /// Applies a keyspace that has been made durable.
    pub fn put(&mut self, keyspace: KeyspaceMeta) {
        let id = keyspace.id.unwrap_or(DEFAULT_ID);
        self.changes += 1;
        self.bytes += keyspace.encoded_len();
        self.by_name.insert(keyspace.name.clone(), id);
        let replaced = self.by_id.insert(id, Known { keyspace, changed: self.changes });
        self.bytes -= replaced.map_or(0, |replaced| replaced.keyspace.encoded_len());
    }
}

#[cfg(test)]
mod tests {
    use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};

    use super::*;

    fn with(names: &[&str]) -> Keyspaces {
        let mut keyspaces = Keyspaces::default();
        for name in names {
            let new = keyspaces.check_create(name, None, HashMap::new(), 7).unwrap();
            keyspaces.put(new);
        }
        keyspaces
    }

    #[test]
    fn a_restore_keeps_ids_and_refuses_those_of_other_key_spaces() {
        let backed_up: Vec<_> = with(&["one", "two"]).from(DEFAULT_ID).cloned().collect();
        let only_two = with(&[]).check_restore(backed_up[2..].to_vec()).unwrap();
        assert_eq!((only_two[0].name.as_str(), only_two[0].id), ("two", Some(2)));
        assert_eq!(with(&["one"]).check_restore(backed_up.clone()).unwrap(), backed_up[2..]);
        let refusal = |names: &[&str], restored: &[KeyspaceMeta]| {
            with(names).check_restore(restored.to_vec()).unwrap_err()
        };
        assert!(refusal(&["other"], &backed_up).ends_with("key space other has that id here"));
        assert!(refusal(&["two"], &backed_up[2..]).ends_with("it has id 1 here"));
        let reserved = KeyspaceMeta { id: Some(RESERVED_ID), ..backed_up[1].clone() };
        assert!(refusal(&[], &[reserved]).ends_with("the id is reserved"));
    }

    #[test]
    fn default_owns_its_range_if_it_did_here_or_in_a_restored_backup() {
        let mut new = with(&[]);
        new.put(new.unused_default());
        let restored = |claim: Claim| {
            let backed_up = KeyspaceMeta { esker_claim: claim.into(), ..new.unused_default() };
            new.check_restore(vec![backed_up]).unwrap().first().map(owns_range)
        };
        let claims = [Claim::Unused, Claim::Inherited, Claim::Exclusive];
        assert_eq!(claims.map(restored), [None, Some(false), Some(true)]);
        assert_eq!(joined_claim(Claim::Exclusive, Claim::Unused), Claim::Exclusive);
        assert_eq!(joined_claim(Claim::Exclusive, Claim::Inherited), Claim::Shared);
        let recovered = new.default_after_recovery().map(|default| default.esker_claim());
        assert_eq!(recovered, Some(Claim::Inherited));
    }

    #[test]
    fn a_key_space_has_a_name_and_an_id_that_no_other_has_or_had() {
        let keyspaces = with(&["one", "two"]);
        assert_eq!(keyspaces.named("one").and_then(|one| one.id), Some(1));
        assert_eq!(keyspaces.get(2).map(|two| two.name.as_str()), Some("two"));
        let stored: Vec<_> = keyspaces.from(1).cloned().collect();
        let (again, long) = (Keyspaces::resume(stored), "x".repeat(MAX_NAME_CHARS + 1));
        assert_eq!(again.check_create("three", None, HashMap::new(), 8).unwrap().id, Some(3));
        for (name, why) in [
            ("two", "exists already, with id 2"),
            (DEFAULT_NAME, "exists already, with id 0"),
            ("", "is not a valid name"),
            ("a b", "is not a valid name"),
            ("käse", "is not a valid name"),
            (long.as_str(), "is not a valid name"),
        ] {
            let refused =
                again.check_create(name, None, HashMap::new(), 8).unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn an_id_that_a_recovery_has_skipped_is_given_only_on_request() {
        let keyspaces = with(&["one"]).with_min_id(100);
        let create = |id| keyspaces.check_create("new", id, HashMap::new(), 8).map(|new| new.id);
        assert_eq!((create(None), create(Some(2))), (Ok(Some(100)), Ok(Some(2))));
        assert_eq!(create(Some(1)), Err(KeyspaceError::IdTaken { name: "one".into(), id: 1 }));
        for id in [100, (1 << 32) + 2] {
            assert_eq!(create(Some(id)), Err(KeyspaceError::IdNotSkipped { id }));
        }
    }

    #[test]
    fn a_key_space_that_was_archived_is_never_enabled_again() {
        let mut keyspaces = with(&["one"]);
        let mut go = |to| {
            let changed = keyspaces.check_state(1, to, 9)?;
            if let Some(changed) = changed {
                assert_eq!((changed.state(), changed.state_changed_at), (to, 9));
                keyspaces.put(changed);
            }
            Ok::<_, KeyspaceError>(())
        };
        for refused in [Archived, Tombstone] {
            assert!(matches!(go(refused), Err(KeyspaceError::Transition { .. })), "{refused:?}");
        }
        for to in [Disabled, Disabled, Enabled, Disabled, Archived] {
            go(to).unwrap();
        }
        for refused in [Enabled, Disabled] {
            assert!(matches!(go(refused), Err(KeyspaceError::Transition { .. })), "{refused:?}");
        }
        go(Tombstone).unwrap();
        assert!(go(Enabled).is_err());
        assert_eq!(keyspaces.check_state(DEFAULT_ID, Disabled, 9), Err(KeyspaceError::Default));
        assert_eq!(keyspaces.check_state(DEFAULT_ID, Enabled, 9), Ok(None));
    }

    #[test]
    fn settings_change_together_and_only_from_what_they_were_expected_to_be() {
        let mut keyspaces = with(&["one"]);
        let some = |pairs: &[(&str, Option<&str>)]| -> Settings {
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned)))
                .collect()
        };
        let first = some(&[("a", Some("1")), ("b", Some("2"))]);
        let expected = some(&[("a", None)]);
        let changed = keyspaces.check_settings("one", first.clone(), &expected).unwrap();
        keyspaces.put(changed);
        let refused = keyspaces.check_settings("one", first, &expected).unwrap_err();
        assert!(matches!(refused, KeyspaceError::Precondition { .. }), "{refused}");
        let second = some(&[("a", None), ("b", Some("3"))]);
        let changed = keyspaces.check_settings("one", second, &some(&[("b", Some("2"))])).unwrap();
        assert_eq!(changed.config, HashMap::from([("b".to_owned(), "3".to_owned())]));
        let large = some(&[("a", Some(&"x".repeat(MAX_SETTING_BYTES + 1)))]);
        let refused = keyspaces.check_settings("one", large, &Settings::new());
        assert_eq!(refused, Err(KeyspaceError::BadSettings));
    }

    #[test]
    fn a_watch_sees_all_key_spaces_once_and_then_those_that_change() {
        let mut keyspaces = with(&["one", "two"]);
        let (seen, all) = keyspaces.since(0);
        assert_eq!(all.len(), 3);
        assert!(keyspaces.since(seen).1.is_empty());
        let changed = keyspaces.check_state(2, Disabled, 9).unwrap().expect("it was enabled");
        keyspaces.put(changed.clone());
        assert_eq!(keyspaces.since(seen).1, [changed]);
    }

    #[test]
    fn all_key_spaces_together_have_a_bound_and_are_sent_in_parts() {
        let mut keyspaces = Keyspaces::default();
        let large = |count: usize| -> HashMap<String, String> {
            let value = "x".repeat(MAX_SETTING_BYTES);
            (0..count).map(|number| (number.to_string(), value.clone())).collect()
        };
        let (refused, made) = (0..)
            .find_map(|number| {
                match keyspaces.check_create(&format!("k{number}"), None, large(MAX_SETTINGS), 7) {
                    Ok(new) => keyspaces.put(new),
                    Err(refused) => return Some((refused, number)),
                }
                None
            })
            .expect("a refusal");
        assert_eq!(refused, KeyspaceError::Full);
        assert!(keyspaces.bytes <= MAX_BYTES && keyspaces.bytes + (128 << 10) > MAX_BYTES);
        // Shrinking is always allowed, and frees space.
        let fewer = large(MAX_SETTINGS).into_keys().map(|name| (name, None)).collect();
        let changed = keyspaces.check_settings("k0", fewer, &Settings::new()).unwrap();
        keyspaces.put(changed);
        assert!(keyspaces.check_create("new", None, large(MAX_SETTINGS - 1), 7).is_ok());

        let (mut seen, mut batch) = (0, Vec::new());
        loop {
            let (now, changed) = keyspaces.since(seen);
            if changed.is_empty() {
                break;
            }
            let bytes: usize = changed.iter().map(KeyspaceMeta::encoded_len).sum();
            assert!(now > seen && bytes <= MAX_WATCH_RESPONSE_BYTES, "{bytes}");
            (seen, batch) = (now, [batch, changed].concat());
        }
        let mut ids: Vec<_> = batch.iter().filter_map(|keyspace| keyspace.id).collect();
        ids.sort_unstable();
        assert_eq!(ids, (0..=made).collect::<Vec<u32>>());
    }
}
