//! The rules of ownership, for one request against one table.
//!
//! | the request names | of another owner | inside the fence of a restore |
//! |---|---|---|
//! | a key | refused | refused, unless it only ends or inspects locks |
//! | a range to scan, sum, watch or delete | passed over | refused |
//! | a range to export | refused, because a backup must not lack keys silently | refused |

use bytes::Bytes;
use esker_common::text::display_key;
use esker_model::{KeyRange, Timestamp, memcomparable};
use esker_raftstore::RequestError;
use esker_rpc::convert::key_range;
use esker_rpc::feed::Keys;
use esker_rpc::ownership::{
    DEFAULT_KEYSPACE_ID, ETCD_KEYSPACE_ID, Fence, Owner, Ownership, id_of_key, id_of_stored,
};
use esker_rpc::proto::ownershippb::keyspace::State;

use super::{foreign_ranges, parts_outside};

/// Why a request is not admitted.
pub(super) enum Obstacle {
    /// A final refusal, with a message for the user.
    Refused(String),
    Region(Box<RequestError>),
    NoTable,
    /// Placement is assigning the range of one of the request's keys to a keyspace.
    Claiming,
    /// This is the first request to the keyspace `DEFAULT`, as far as this store knows.
    UnusedDefault,
}

/// The owned keys that a request may use. Every request may use plain keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    Plain,
    Keyspace(u32),
    /// The keys of all enabled keyspaces. It is for an API version 2 request that covers all locks
    /// of a region, and names no keyspace.
    EnabledKeyspaces,
    Etcd,
    /// The reach of a restore: all keys except etcd's rows, which only the sequencer can keep
    /// consistent.
    AllKeyspaces,
    All,
}

impl Reach {
    pub fn includes(self, owner: Owner<'_>) -> bool {
        match (self, owner) {
            (Reach::All, _) | (Reach::Etcd, Owner::Etcd) => true,
            (Reach::AllKeyspaces, Owner::Keyspace(_)) => true,
            (Reach::Keyspace(id), Owner::Keyspace(keyspace)) => id == keyspace.id,
            (Reach::EnabledKeyspaces, Owner::Keyspace(it)) => it.state() == State::Enabled,
            _ => false,
        }
    }

    /// The reach of a client of the keyspace `id`. Fails unless the keyspace is enabled.
    pub fn of_keyspace(table: &Ownership, id: u32) -> Result<Reach, Obstacle> {
        let why = match table.keyspace(id) {
            Some(keyspace) => match keyspace.state() {
                State::Enabled => return Ok(Reach::Keyspace(id)),
                State::Claiming => return Err(Obstacle::Claiming),
                State::Disabled => format!(
                    "the keyspace `{0}` is not enabled: /pd/api/v2/keyspaces/{0} shows its state",
                    keyspace.name
                ),
            },
            None if id == DEFAULT_KEYSPACE_ID => return Err(Obstacle::UnusedDefault),
            None if id == ETCD_KEYSPACE_ID => {
                format!("the id {id} is that of etcd's rows: use an etcd client")
            }
            None => format!("no keyspace has the id {id}: create one at /pd/api/v2/keyspaces"),
        };
        Err(Obstacle::Refused(why))
    }
}

/// What a request does to its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// A read, with the timestamp of its snapshot if it has one.
    Read(Option<Timestamp>),
    Write,
    /// The request lists, extends or resolves locks. Fences let it pass, so that transactions that
    /// began before a fence can finish.
    Locks,
}

/// The form of the keys in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Transactional,
    /// Raw keys of API version 2.
    KeyspaceRaw,
    /// Raw keys of API version 1, and those of bulk requests.
    StoredRaw,
}

impl Form {
    pub fn keys(self) -> Keys {
        if self == Form::Transactional { Keys::Transactional } else { Keys::Raw }
    }

    /// The id of the keyspace whose range contains `key`.
    #[inline]
    pub fn id_of(self, key: &[u8]) -> Option<u32> {
        match self {
            Form::StoredRaw => id_of_stored(Keys::Raw, key),
            _ => id_of_key(self.keys(), key),
        }
    }

    fn stored(self, key: &Bytes) -> Bytes {
        if self == Form::StoredRaw || key.is_empty() {
            return key.clone();
        }
        memcomparable::encode(key)
    }

    /// The stored range between two bounds, or `None` if it is empty. An empty upper bound means
    /// unbounded.
    pub fn stored_range(self, lower: &Bytes, upper: &Bytes) -> Option<KeyRange> {
        key_range(self.stored(lower), self.stored(upper)).ok()
    }
}

/// One request, as the rules see it.
pub(super) struct Check<'a> {
    pub table: &'a Ownership,
    pub form: Form,
    pub effect: Effect,
    pub reach: Reach,
    pub is_restore: bool,
}

impl Check<'_> {
    pub fn key(&self, key: &Bytes) -> Result<(), Obstacle> {
        let (keys, id) = (self.form.keys(), self.form.id_of(key));
        if let Some(id) = id {
            match self.table.owner_of_id(keys, id) {
                Some(owner) if !self.reach.includes(owner) => {
                    let is_plain = self.form == Form::StoredRaw
                        && owner.shares_range(keys)
                        && !memcomparable::is_encoded(key);
                    if !is_plain {
                        return Err(foreign(&format!("the key {}", display_key(key)), owner));
                    }
                }
                None if self.effect == Effect::Write && self.table.keyspace(id).is_some() => {
                    return Err(Obstacle::Claiming);
                }
                _ => {}
            }
        }
        // A raw key of this shape sorts among the versions of a transactional key, and a split at
        // it would block that key.
        if (self.form, self.effect, self.reach) == (Form::StoredRaw, Effect::Write, Reach::Plain)
            && let Some(id) = id_of_stored(Keys::Transactional, key)
            && let Some(owner) = self.table.owner_of_id(Keys::Transactional, id)
            && memcomparable::length(key).is_some_and(|length| length < key.len())
        {
            return Err(foreign(&format!("the key {}", display_key(key)), owner));
        }
        // A keyspace's client must write inside its keyspace. Otherwise a transaction could leave a
        // lock whose primary key its readers may not check.
        if let Reach::Keyspace(own) = self.reach
            && id != Some(own)
            && self.effect == Effect::Write
        {
            let key = display_key(key);
            return Err(Obstacle::Refused(format!(
                "the key {key} is outside the request's keyspace: begin it with that keyspace's prefix"
            )));
        }
        if self.is_restore {
            return self.check_restore(|fence| fence.contains(&self.form.stored(key)));
        }
        if self.fences().next().is_none() {
            return Ok(());
        }
        let stored = self.form.stored(key);
        let fence = self.fences().find(|fence| fence.range.contains(&stored));
        fence.map_or(Ok(()), |fence| Err(fenced(fence)))
    }

    /// Checks a range in which the request skips the keys of other owners. `within` returns the
    /// keys that the request can touch at all. It is called only if the range overlaps a fence.
    pub fn range(
        &self,
        (lower, upper): (&Bytes, &Bytes),
        within: impl Fn() -> Result<KeyRange, Obstacle>,
    ) -> Result<(), Obstacle> {
        if !self.is_restore && self.fences().next().is_none() {
            return Ok(());
        }
        let Some(range) = self.form.stored_range(lower, upper) else { return Ok(()) };
        if self.is_restore {
            return self.check_restore(|fence| fence.contains_range(&range));
        }
        for fence in self.fences() {
            let Some(common) = fence.range.intersection(&range) else { continue };
            let own = self.own_parts(&common);
            if !own.is_empty() {
                let within = within()?;
                if own.iter().any(|part| part.overlaps(&within)) {
                    return Err(fenced(fence));
                }
            }
        }
        Ok(())
    }

    /// Checks a range in which the request needs every key.
    pub fn whole_range(&self, (lower, upper): (&Bytes, &Bytes)) -> Result<(), Obstacle> {
        if let Some(range) = self.form.stored_range(lower, upper)
            && let Some(owner) =
                self.table.owners_in(self.form.keys(), &range).find(|it| !self.reach.includes(*it))
        {
            return Err(Obstacle::Refused(format!(
                "the range holds keys that belong to {owner}: use Esker 0.3.0 or later for backups \
                 and exports, or a narrower range"
            )));
        }
        self.range((lower, upper), || Ok(KeyRange::all()))
    }

    pub fn own_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        parts_outside(range, &foreign_ranges(self.table, self.reach, self.form.keys(), range))
    }

    /// The fences that block this request.
    fn fences(&self) -> impl Iterator<Item = &Fence> {
        self.table.fences().iter().filter(|fence| {
            fence.keys == self.form.keys()
                && match (self.effect, fence.ended) {
                    (Effect::Locks, _) => false,
                    (_, None) => true,
                    (Effect::Read(Some(at)), Some(ended)) => (fence.began..ended).contains(&at),
                    (_, Some(_)) => false,
                }
        })
    }

    /// Checks that a restore writes only inside its fence, so that a delayed request cannot
    /// overwrite what a client wrote after the restore.
    fn check_restore(&self, holds: impl Fn(&KeyRange) -> bool) -> Result<(), Obstacle> {
        if self.effect != Effect::Write || self.fences().any(|fence| holds(&fence.range)) {
            return Ok(());
        }
        let why = "the restore has lost its fence: another run has finished it, or given it up";
        Err(Obstacle::Refused(why.to_owned()))
    }
}

/// The refusal for keys of another owner. `what` describes the keys.
pub(super) fn foreign(what: &str, owner: Owner<'_>) -> Obstacle {
    let advice = match owner {
        Owner::Etcd => "an etcd client",
        Owner::Keyspace(_) => "a client of that keyspace",
    };
    Obstacle::Refused(format!("{what} belongs to {owner}: use {advice}, or other keys"))
}

fn fenced(Fence { restore, ended, .. }: &Fence) -> Obstacle {
    Obstacle::Refused(match ended {
        None => format!(
            "the restore {restore} is unfinished, and fences these keys: wait for it, run it again to \
             resume it, or give it up with --abort"
        ),
        Some(ended) => format!(
            "the restore {restore} was writing these keys at the timestamp of the read: read at {} or \
             later",
            ended.0
        ),
    })
}
