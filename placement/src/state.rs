//! The durable state of the placement driver: the keys that it stores in its replicated keyspace,
//! and the encoding of their values.
//!
//! The state consists of the cluster's id and version, the bootstrap flag, the stores, the upper
//! bounds of the id and timestamp windows, the GC safe points, the placement rules, the replica
//! counts that users have set for individual regions, the scheduler settings, the keyspaces, the
//! configuration and key-value pairs that clients share, and the state of [`crate::backup`].
//!
//! Heartbeats are not persisted. Regions are persisted only as [`records`], which are routing hints
//! that correctness does not depend on. See [`crate::map`].

pub mod records;

use bytes::Bytes;
use esker_model::{ClusterVersion, MemberId, Timestamp};
use esker_rpc::proto::{bulkpb, esker as wire, keyspacepb, metapb, mvccpb};
use futures_util::future::BoxFuture;
use prost::Message;
use thiserror::Error;
use tokio::sync::watch;

use crate::backup::BackupState;
use crate::keyspaces::{Keyspaces, MAX_KEYSPACES};

/// A write to the replicated keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateWrite {
    Put { key: Vec<u8>, value: Vec<u8> },
    Delete { key: Vec<u8> },
}

/// This member's view of who leads the placement driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<MemberId>,
    pub is_self: bool,
}

/// One member of the placement driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    pub id: MemberId,
    pub name: String,
    /// `host:port`, without a scheme.
    pub address: String,
}

/// An error from the replicated keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StateError {
    /// The write was not applied and never will be.
    #[error("this member does not lead the placement driver{}", named(*leader))]
    NotLeader { leader: Option<MemberId> },
    /// The write may have been applied, or may be applied later.
    #[error("the outcome of a write to the placement driver's state is unknown")]
    Unknown,
}

fn named(leader: Option<MemberId>) -> String {
    leader.map_or_else(String::new, |leader| format!("; member {leader} does"))
}

/// Pairs of keys and values, in key order.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The replicated keyspace in which the placement driver keeps its state. It is implemented by a
/// raftstore with a single region that never splits.
pub trait ReplicatedState: Send + Sync + 'static {
    /// Writes atomically. Succeeds only when the entry was proposed *and* committed by this member
    /// as leader in exactly `term`. A deposed leader's write must not succeed, because its window
    /// of timestamps would overlap its successor's.
    fn write(
        &self,
        writes: Vec<StateWrite>,
        term: u64,
    ) -> BoxFuture<'static, Result<(), StateError>>;

    /// A linearizable read of all keys with `prefix`. It includes every write that was
    /// acknowledged, by any member, before the call.
    fn scan(&self, prefix: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>>;

    /// Reads the keys with `prefix` from this member's applied state, which may be arbitrarily
    /// stale. It works on any member and needs no quorum. Use it for facts that never change once
    /// they are written.
    fn scan_stale(&self, prefix: Vec<u8>) -> BoxFuture<'static, Result<Pairs, StateError>>;

    /// Returns a watch of the current leader. Pass its term to [`ReplicatedState::write`].
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Records that a request arrived for the given cluster id, which is never zero. A member that
    /// has not joined a group yet can learn from this that the cluster already exists.
    fn heard_of_cluster(&self, _cluster: u64) {}

    /// This member's id. The replacement of a member gets a new id.
    fn me(&self) -> MemberId;

    /// This member's current view of the group's members, including itself. The replacement of a
    /// member has a new id and a new address.
    fn members(&self) -> Vec<MemberInfo>;

    /// Returns this member's term if it is the leader *and* holds a valid lease right now. The
    /// lease guarantees that no other member has become leader, unless a clock stopped. This is
    /// called for every id and timestamp that is handed out, so it must be cheap. It returns the
    /// term because a member that was deposed and re-elected also has a lease, but its state from
    /// the earlier term is invalid.
    fn lease(&self) -> Option<u64>;

    /// Whether a quorum confirms that this member was the leader in `term` when the call began. If
    /// `trusts_lease` is set, a valid lease is enough.
    fn confirm(&self, term: u64, trusts_lease: bool) -> BoxFuture<'static, bool>;

    /// Transfers leadership to another member. It is called when this member is the leader but has
    /// had no lease for a long time. That happens because a leader that has started a transfer
    /// never regains its lease, even if the transfer message was lost.
    fn transfer_leadership(&self) -> BoxFuture<'static, ()>;

    /// Marks this member's data directory so that releases below the cluster version's floor refuse
    /// to open it. Returns whether the mark is durable. An implementation without a directory has
    /// nothing to seal.
    fn seal(&self, _floor: ClusterVersion) -> bool {
        true
    }
}

/// The first byte of every value.
const FORMAT: u8 = 1;
/// The first byte of an encoded [`Versions`]. Release 0.1.0 ignores unknown keys but stops at an
/// unknown format, so this byte keeps it from leading placement once the floor has been raised.
const VERSIONS_FORMAT: u8 = 2;

/// The prefix of all keys. It leaves the rest of the keyspace free for other uses.
pub const PREFIX: &[u8] = b"pd/";
const CLUSTER_ID: &[u8] = b"pd/cluster_id";
const VERSIONS: &[u8] = b"pd/cluster_version";
const BOOTSTRAPPED: &[u8] = b"pd/bootstrapped";
const ID_BOUND: &[u8] = b"pd/id_bound";
const TIMESTAMP_BOUND: &[u8] = b"pd/timestamp_bound";
const MAX_REPLICAS: &[u8] = b"pd/max_replicas";
const CHOSEN_REPLICAS: &[u8] = b"pd/chosen_replicas";
const TUNING: &[u8] = b"pd/tuning";
const GC_SAFE_POINT: &[u8] = b"pd/gc/safe_point";
/// The safe point that clients have requested. Earlier releases ignore this key, so they never
/// collect up to a point whose locks are still unresolved.
const GC_REQUESTED: &[u8] = b"pd/gc/requested";
/// A lower bound on the timestamps of all MVCC versions. The key is absent in a cluster that
/// predates automatic GC.
const GC_HISTORY_START: &[u8] = b"pd/gc/history_start";
/// The time, in milliseconds, until which automatic GC is paused.
const GC_PAUSED_UNTIL: &[u8] = b"pd/gc/paused_until";
const GC_SERVICE: &[u8] = b"pd/gc/service/";
const STORE: &[u8] = b"pd/store/";
/// The settings that users have made for a store. A release that does not know this key leaves it
/// unchanged.
const STORE_SETTINGS: &[u8] = b"pd/store_settings/";
const RULES: &[u8] = b"pd/rules";
const EXTERNAL_TIMESTAMP: &[u8] = b"pd/external_timestamp";
const KEYSPACE: &[u8] = b"pd/keyspace/";
/// The lowest id for a new keyspace. Lower ids may belong to keyspaces that only lost members knew
/// about.
const MIN_KEYSPACE_ID: &[u8] = b"pd/min_keyspace_id";
const CONFIG_REVISION: &[u8] = b"pd/global_config/revision";
const CONFIG_ITEM: &[u8] = b"pd/global_config/item/";
const ETCD_PAIR: &[u8] = b"pd/etcd/";
const BACKUP: &[u8] = b"pd/backup";

/// A prefix that matches only the key of the cluster id.
pub const CLUSTER_ID_PREFIX: &[u8] = CLUSTER_ID;

/// A stored value that cannot be decoded, because it is corrupt or was written by a later release.
/// Continuing would lose the value's content.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "the placement driver's stored value at {} is not readable: {why}",
    esker_common::text::display_key(key)
)]
pub struct CorruptState {
    pub key: Vec<u8>,
    pub why: String,
}

/// A GC safe point that a service holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSafePoint {
    pub safe_point: u64,
    /// The wall-clock expiry time in seconds. `i64::MAX` means that it never expires.
    pub expires_at_s: i64,
}

/// The cluster version and its floor. Neither ever decreases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The version whose features may be used.
    pub current: ClusterVersion,
    /// The oldest release that may run. Never below `current`.
    pub floor: ClusterVersion,
}

impl Default for Versions {
    fn default() -> Self {
        Versions { current: ClusterVersion::V0_1, floor: ClusterVersion::V0_1 }
    }
}

impl Versions {
    /// Reads the versions from this member's applied state, which may be behind the leader's.
    pub async fn applied(state: &dyn ReplicatedState) -> Versions {
        let pairs = state.scan_stale(VERSIONS.to_vec()).await.unwrap_or_default();
        pairs.first().and_then(|(_, value)| Versions::decode(value).ok()).unwrap_or_default()
    }

    fn encode(self) -> Vec<u8> {
        let parts = [self.current, self.floor].map(|part| part.to_bits().to_be_bytes());
        [&[VERSIONS_FORMAT][..], parts.as_flattened()].concat()
    }

    fn decode(value: &[u8]) -> Result<Versions, String> {
        let Some((&VERSIONS_FORMAT, payload)) = value.split_first() else {
            return Err(format!("this release reads only format {VERSIONS_FORMAT}"));
        };
        let both = number(payload)?;
        let [current, floor] = [(both >> 32) as u32, both as u32].map(ClusterVersion::from_bits);
        if floor > ClusterVersion::LATEST {
            return Err(format!("the cluster version is {floor}: run Esker {floor} or later"));
        }
        Ok(Versions { current, floor })
    }
}

/// All durable state, as a new leader loads it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DurableState {
    pub cluster_id: Option<u64>,
    pub versions: Versions,
    pub bootstrapped: bool,
    pub id_bound: Option<u64>,
    pub timestamp_bound: Option<u64>,
    pub max_replicas: Option<u64>,
    pub chosen_replicas: wire::ChosenReplicas,
    pub tuning: wire::Tuning,
    pub gc_safe_point: u64,
    pub gc_requested: u64,
    pub gc_history_start: Option<u64>,
    pub gc_paused_until_ms: u64,
    pub services: Vec<(Vec<u8>, ServiceSafePoint)>,
    pub stores: Vec<metapb::Store>,
    /// The settings of each store, with the store's id.
    pub store_settings: Vec<(u64, wire::StoreSettings)>,
    pub rules: wire::PlacementRules,
    pub external_timestamp: u64,
    pub keyspaces: Vec<keyspacepb::KeyspaceMeta>,
    pub min_keyspace_id: u32,
    /// The configuration that clients share. `config_revision` is the revision of its last change.
    pub global_config: Vec<(String, Bytes)>,
    pub config_revision: u64,
    /// The key-value pairs that clients have written through the etcd API.
    pub etcd: Vec<mvccpb::KeyValue>,
    pub backup: bulkpb::State,
}

/// One durable fact to be written.
#[derive(Clone, Debug)]
pub enum Fact {
    ClusterId(u64),
    Versions(Versions),
    Bootstrapped,
    IdBound(u64),
    /// The upper bound of the timestamp window, in milliseconds.
    TimestampBound(u64),
    MaxReplicas(u64),
    ChosenReplicas(wire::ChosenReplicas),
    Tuning(wire::Tuning),
    GcSafePoint(u64),
    GcRequested(u64),
    GcHistoryStart(u64),
    /// The end of a pause of automatic GC, in milliseconds.
    GcPausedUntil(u64),
    Service(Vec<u8>, ServiceSafePoint),
    ServiceGone(Vec<u8>),
    Store(Box<metapb::Store>),
    StoreSettings(u64, wire::StoreSettings),
    Rules(wire::PlacementRules),
    ExternalTimestamp(u64),
    Keyspace(keyspacepb::KeyspaceMeta),
    MinKeyspaceId(u32),
    ConfigRevision(u64),
    /// A configuration item and its new value. `None` deletes the item.
    ConfigItem(String, Option<Bytes>),
    EtcdPair(mvccpb::KeyValue),
    Backup(bulkpb::State),
}

impl Fact {
    /// The write that makes the fact durable.
    pub fn into_write(self) -> StateWrite {
        match self {
            Self::ClusterId(id) => put(CLUSTER_ID, &id.to_be_bytes()),
            Self::Versions(versions) => {
                StateWrite::Put { key: VERSIONS.to_vec(), value: versions.encode() }
            }
            Self::Bootstrapped => put(BOOTSTRAPPED, &[]),
            Self::IdBound(bound) => put(ID_BOUND, &bound.to_be_bytes()),
            Self::TimestampBound(bound) => put(TIMESTAMP_BOUND, &bound.to_be_bytes()),
            Self::MaxReplicas(count) => put(MAX_REPLICAS, &count.to_be_bytes()),
            Self::ChosenReplicas(chosen) => put(CHOSEN_REPLICAS, &chosen.encode_to_vec()),
            Self::Tuning(tuning) => put(TUNING, &tuning.encode_to_vec()),
            Self::GcSafePoint(point) => put(GC_SAFE_POINT, &point.to_be_bytes()),
            Self::GcRequested(point) => put(GC_REQUESTED, &point.to_be_bytes()),
            Self::GcHistoryStart(start) => put(GC_HISTORY_START, &start.to_be_bytes()),
            Self::GcPausedUntil(ms) => put(GC_PAUSED_UNTIL, &ms.to_be_bytes()),
            Self::Service(id, point) => {
                let mut value = point.safe_point.to_be_bytes().to_vec();
                value.extend(point.expires_at_s.to_be_bytes());
                put(&[GC_SERVICE, &id].concat(), &value)
            }
            Self::ServiceGone(id) => StateWrite::Delete { key: [GC_SERVICE, &id].concat() },
            Self::Store(store) => {
                put(&[STORE, &store.id.to_be_bytes()].concat(), &store.encode_to_vec())
            }
            Self::StoreSettings(store, settings) => {
                let key = [STORE_SETTINGS, &store.to_be_bytes()].concat();
                if settings == wire::StoreSettings::default() {
                    StateWrite::Delete { key }
                } else {
                    put(&key, &settings.encode_to_vec())
                }
            }
            Self::Rules(rules) => put(RULES, &rules.encode_to_vec()),
            Self::ExternalTimestamp(timestamp) => put(EXTERNAL_TIMESTAMP, &timestamp.to_be_bytes()),
            Self::Keyspace(keyspace) => {
                let id = keyspace.id.unwrap_or_default().to_be_bytes();
                put(&[KEYSPACE, &id].concat(), &keyspace.encode_to_vec())
            }
            Self::MinKeyspaceId(id) => put(MIN_KEYSPACE_ID, &u64::from(id).to_be_bytes()),
            Self::ConfigRevision(revision) => put(CONFIG_REVISION, &revision.to_be_bytes()),
            Self::EtcdPair(pair) => put(&[ETCD_PAIR, &pair.key].concat(), &pair.encode_to_vec()),
            Self::Backup(state) => put(BACKUP, &state.encode_to_vec()),
            Self::ConfigItem(name, value) => {
                let key = [CONFIG_ITEM, name.as_bytes()].concat();
                match value {
                    Some(value) => put(&key, &value),
                    None => StateWrite::Delete { key },
                }
            }
        }
    }
}

fn put(key: &[u8], payload: &[u8]) -> StateWrite {
    let mut value = vec![FORMAT];
    value.extend_from_slice(payload);
    StateWrite::Put { key: key.to_vec(), value }
}

impl DurableState {
    /// Decodes the pairs under [`PREFIX`]. Unknown keys are ignored, but a value that cannot be
    /// decoded is an error.
    pub fn decode(pairs: Pairs) -> Result<Self, CorruptState> {
        let mut state = Self::default();
        for (key, value) in pairs {
            state.take(&key, &value).map_err(|why| CorruptState { key, why })?;
        }
        Ok(state)
    }

    fn take(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        if key == VERSIONS {
            self.versions = Versions::decode(value)?;
            return Ok(());
        }
        let payload = match value.split_first() {
            Some((&FORMAT, payload)) => payload,
            Some((format, _)) => {
                return Err(format!("format {format}, this release reads {FORMAT}"));
            }
            None => return Err("it is empty".to_owned()),
        };
        match key {
            CLUSTER_ID => self.cluster_id = Some(number(payload)?),
            BOOTSTRAPPED => self.bootstrapped = true,
            ID_BOUND => self.id_bound = Some(number(payload)?),
            TIMESTAMP_BOUND => self.timestamp_bound = Some(number(payload)?),
            MAX_REPLICAS => self.max_replicas = Some(number(payload)?),
            CHOSEN_REPLICAS => {
                self.chosen_replicas =
                    wire::ChosenReplicas::decode(Bytes::copy_from_slice(payload))
                        .map_err(|error| error.to_string())?;
            }
            TUNING => {
                self.tuning = wire::Tuning::decode(Bytes::copy_from_slice(payload))
                    .map_err(|error| error.to_string())?;
            }
            GC_SAFE_POINT => self.gc_safe_point = number(payload)?,
            GC_REQUESTED => self.gc_requested = number(payload)?,
            GC_HISTORY_START => self.gc_history_start = Some(number(payload)?),
            GC_PAUSED_UNTIL => self.gc_paused_until_ms = number(payload)?,
            RULES => {
                self.rules = wire::PlacementRules::decode(Bytes::copy_from_slice(payload))
                    .map_err(|error| error.to_string())?;
            }
            BACKUP => {
                self.backup = bulkpb::State::decode(Bytes::copy_from_slice(payload))
                    .map_err(|error| error.to_string())?;
            }
            EXTERNAL_TIMESTAMP => self.external_timestamp = number(payload)?,
            MIN_KEYSPACE_ID => {
                self.min_keyspace_id =
                    u32::try_from(number(payload)?).map_err(|error| error.to_string())?;
            }
            CONFIG_REVISION => self.config_revision = number(payload)?,
            _ => {
                if let Some(id) = key.strip_prefix(GC_SERVICE) {
                    let (point, expiry) =
                        payload.split_at_checked(size_of::<u64>()).ok_or("it is too short")?;
                    let point = ServiceSafePoint {
                        safe_point: number(point)?,
                        expires_at_s: number(expiry)?.cast_signed(),
                    };
                    self.services.push((id.to_vec(), point));
                } else if let Some(id) = key.strip_prefix(STORE_SETTINGS) {
                    let settings = wire::StoreSettings::decode(Bytes::copy_from_slice(payload))
                        .map_err(|error| error.to_string())?;
                    self.store_settings.push((number(id)?, settings));
                } else if key.starts_with(STORE) {
                    let store = metapb::Store::decode(Bytes::copy_from_slice(payload))
                        .map_err(|error| error.to_string())?;
                    self.stores.push(store);
                } else if key.starts_with(KEYSPACE) {
                    let keyspace =
                        keyspacepb::KeyspaceMeta::decode(Bytes::copy_from_slice(payload))
                            .map_err(|error| error.to_string())?;
                    self.keyspaces.push(keyspace);
                } else if key.starts_with(ETCD_PAIR) {
                    let pair = mvccpb::KeyValue::decode(Bytes::copy_from_slice(payload))
                        .map_err(|error| error.to_string())?;
                    self.etcd.push(pair);
                } else if let Some(name) = key.strip_prefix(CONFIG_ITEM) {
                    let name = std::str::from_utf8(name).map_err(|error| error.to_string())?;
                    self.global_config.push((name.to_owned(), Bytes::copy_from_slice(payload)));
                }
            }
        }
        Ok(())
    }
}

/// The number of ids that [`skip_lost_windows`] skips. It is far more than a cluster allocates
/// while one of its placement members is down.
pub(crate) const LOST_WINDOW_IDS: u64 = 1_000_000_000;
/// The span of timestamps that [`skip_lost_windows`] skips, in milliseconds. It exceeds the clock
/// skew between any two machines.
const LOST_WINDOW_MS: u64 = 60_000;
/// How long automatic GC pauses after a member recovers alone. The lost members may have known of a
/// longer GC lifetime or of a barrier, and the user needs time to set those again.
const RECOVERY_GC_PAUSE_MS: u64 = 24 * 3_600_000;

/// Returns the writes that a member must make before it continues alone, after the majority of its
/// group is permanently lost. `pairs` is its state under [`PREFIX`].
///
/// That state may lack the newest id and timestamp windows and the newest keyspaces, so the writes
/// skip ahead to ensure that nothing is handed out twice. It may also lack records of deleted
/// ranges, so the next incremental backup must copy all keys again.
pub fn skip_lost_windows(pairs: Pairs, wall_ms: u64) -> Result<Vec<StateWrite>, CorruptState> {
    let known = DurableState::decode(pairs)?;

    let ids = known.id_bound.unwrap_or(1).saturating_add(LOST_WINDOW_IDS);
    let timestamps = known.timestamp_bound.unwrap_or(0).max(wall_ms).saturating_add(LOST_WINDOW_MS);
    let keyspaces = Keyspaces::resume(known.keyspaces).with_min_id(known.min_keyspace_id);
    let keyspace = keyspaces.next_id().saturating_add(MAX_KEYSPACES as u32);
    let mut backup = BackupState::resume(known.backup);
    backup
        .record_bypass(
            bulkpb::Bypass::of_recovery(),
            Timestamp::new(timestamps, 0),
            Timestamp::ZERO,
        )
        .expect("a recovery's record begins at the first timestamp");
    let facts = [
        Fact::IdBound(ids),
        Fact::TimestampBound(timestamps),
        Fact::MinKeyspaceId(keyspace),
        Fact::Backup(backup.stored()),
        Fact::GcPausedUntil(timestamps.saturating_add(RECOVERY_GC_PAUSE_MS)),
    ];
    let default = keyspaces.default_after_recovery().map(Fact::Keyspace);
    Ok(facts.into_iter().chain(default).map(Fact::into_write).collect())
}

fn number(payload: &[u8]) -> Result<u64, String> {
    payload
        .try_into()
        .map(u64::from_be_bytes)
        .map_err(|_| format!("{} bytes instead of 8", payload.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_what_a_new_leader_reads() {
        let point = ServiceSafePoint { safe_point: 8, expires_at_s: i64::MAX };
        let store = metapb::Store { id: 4, address: "a:1".to_owned(), ..Default::default() };
        let counts = Some(wire::ReplicaCounts { voters: 4, ..Default::default() });
        let ranges = vec![wire::ChosenRange { keys: Some(Default::default()), counts }];
        let chosen_replicas = wire::ChosenReplicas { ranges };
        let set = wire::SettingValue { name: "merge-below-mib".to_owned(), value: 0 };
        let tuning = wire::Tuning { settings: vec![set], ..Default::default() };
        let settings = wire::StoreSettings { successor_store_id: 5, ..Default::default() };
        let rules = wire::PlacementRules { site: Some(Default::default()), ..Default::default() };
        let keyspace = keyspacepb::KeyspaceMeta { id: Some(3), ..Default::default() };
        let (setting, value) = ("/global/config/a".to_owned(), Bytes::from_static(b"1"));
        let pair = mvccpb::KeyValue { key: "k".into(), mod_revision: 2, ..Default::default() };
        let versions = Versions { current: ClusterVersion::V0_1, floor: ClusterVersion::V0_2 };
        let facts = [
            Fact::ClusterId(7),
            Fact::Versions(versions),
            Fact::Bootstrapped,
            Fact::IdBound(1_001),
            Fact::TimestampBound(99),
            Fact::MaxReplicas(5),
            Fact::ChosenReplicas(chosen_replicas.clone()),
            Fact::Tuning(tuning.clone()),
            Fact::GcSafePoint(6),
            Fact::GcRequested(7),
            Fact::GcHistoryStart(2),
            Fact::GcPausedUntil(3),
            Fact::Service(b"backup".to_vec(), point.clone()),
            Fact::Store(Box::new(store.clone())),
            Fact::StoreSettings(4, settings.clone()),
            Fact::Rules(rules.clone()),
            Fact::ExternalTimestamp(77),
            Fact::Keyspace(keyspace.clone()),
            Fact::MinKeyspaceId(9),
            Fact::ConfigRevision(12),
            Fact::ConfigItem(setting.clone(), Some(value.clone())),
            Fact::EtcdPair(pair.clone()),
        ];
        let pairs = facts
            .into_iter()
            .map(|fact| match fact.into_write() {
                StateWrite::Put { key, value } => (key, value),
                StateWrite::Delete { .. } => unreachable!("every fact here is a put"),
            })
            .collect();
        let expected = DurableState {
            cluster_id: Some(7),
            versions,
            bootstrapped: true,
            id_bound: Some(1_001),
            timestamp_bound: Some(99),
            max_replicas: Some(5),
            chosen_replicas,
            tuning,
            gc_safe_point: 6,
            gc_requested: 7,
            gc_history_start: Some(2),
            gc_paused_until_ms: 3,
            services: vec![(b"backup".to_vec(), point)],
            stores: vec![store],
            store_settings: vec![(4, settings)],
            rules,
            external_timestamp: 77,
            keyspaces: vec![keyspace],
            min_keyspace_id: 9,
            global_config: vec![(setting, value)],
            config_revision: 12,
            etcd: vec![pair],
            backup: bulkpb::State::default(),
        };
        assert_eq!(DurableState::decode(pairs), Ok(expected));
    }

    #[test]
    fn a_member_that_goes_on_alone_repeats_nothing_of_windows_that_it_has_not_heard_of() {
        let pair = |write: StateWrite| match write {
            StateWrite::Put { key, value } => (key, value),
            StateWrite::Delete { .. } => unreachable!("every fact here is a put"),
        };
        let (ids, ms) = (5_000, 1_700_000_000_000);
        let known = [Fact::IdBound(ids), Fact::TimestampBound(ms)].map(Fact::into_write).map(pair);
        // The survivor's clock is behind the clock of the lost leader.
        let written = skip_lost_windows(known.to_vec(), ms - 10_000).unwrap();
        let next = DurableState::decode(written.into_iter().map(pair).collect()).unwrap();
        assert!(next.id_bound > Some(ids + 1_000_000), "{next:?}");
        assert!(next.timestamp_bound > Some(ms + 30_000), "{next:?}");
        assert!(next.min_keyspace_id as usize >= MAX_KEYSPACES, "{next:?}");
        assert!(next.gc_paused_until_ms > ms + RECOVERY_GC_PAUSE_MS, "{next:?}");
        let backup = BackupState::resume(next.backup);
        let bypasses = |ms| backup.bypasses(Timestamp::new(ms, 0)).count();
        assert_eq!((bypasses(ms + 30_000), bypasses(next.timestamp_bound.unwrap())), (1, 0));
    }

    #[test]
    fn a_member_below_the_floor_cannot_load_the_state() {
        let later = ClusterVersion::of_release("9.1.0").unwrap();
        let value = Versions { current: ClusterVersion::LATEST, floor: later }.encode();
        assert_ne!(value[0], FORMAT, "release 0.1.0 would ignore it");
        let refusal = DurableState::decode(vec![(VERSIONS.to_vec(), value)]).unwrap_err();
        assert!(refusal.to_string().ends_with("run Esker 9.1.0 or later"), "{refusal}");
    }

    #[test]
    fn a_value_of_a_later_format_or_a_corrupt_one_is_an_error_that_names_its_key() {
        for value in [vec![], vec![FORMAT + 1, 0], vec![FORMAT, 1, 2]] {
            let corrupt = DurableState::decode(vec![(CLUSTER_ID.to_vec(), value)]);
            assert!(corrupt.unwrap_err().to_string().contains("pd/cluster_id"));
        }
    }
}
