//! Conversion between protobuf messages and this crate's types. Messages from other processes are
//! validated here, once.

pub mod rules;

use std::collections::HashSet;

use esker_model::limits::MAX_LABEL_BYTES;
use esker_model::{Region, RegionReport, ReplicaCounts, SchedulingCommand, StoreId, Time};
use esker_rpc::proto::{esker as wire, metapb, pdpb};
use esker_rpc::{convert, version};

use super::validation::{self, Malformed};
use crate::map::{Label, Store, StoreDescriptor, StoreStamp, StoreState, StoreStats};
use crate::operator::StoreLimits;
use crate::rules::ChosenReplicas;
use crate::schedule::registry::Scheduler;
use crate::schedule::tuning::{StorePolicy, Tuning};

pub fn region(message: Option<metapb::Region>) -> Result<Region, Malformed> {
    let region = convert::region(message)?;
    validation::region(&region)?;
    Ok(region)
}

pub fn report(message: pdpb::RegionHeartbeatRequest) -> Result<RegionReport, Malformed> {
    let mut report = RegionReport::try_from(message)?;
    validation::report(&mut report)?;
    Ok(report)
}

pub fn store_descriptor(message: metapb::Store) -> Result<StoreDescriptor, Malformed> {
    let wrong = |what| Malformed::Store { store: message.id, what };
    if message.id == 0 {
        return Err(wrong("zero is not an id"));
    }
    let state = match metapb::StoreState::try_from(message.state) {
        Ok(metapb::StoreState::Up) => StoreState::Up,
        Ok(metapb::StoreState::Offline) => StoreState::Offline,
        Ok(metapb::StoreState::Tombstone) => StoreState::Tombstone,
        Err(_) => return Err(wrong("an unknown state")),
    };
    let descriptor = StoreDescriptor {
        id: StoreId(message.id),
        address: message.address,
        peer_address: message.peer_address,
        status_address: message.status_address,
        state,
        labels: message
            .labels
            .into_iter()
            .map(|label| Label { key: label.key, value: label.value })
            .collect(),
        version: version::own(&message.version).to_owned(),
        git_hash: message.git_hash,
        deploy_path: message.deploy_path,
        start_timestamp: message.start_timestamp,
        stamp: message.esker_memory.map_or_else(StoreStamp::default, |stamp| StoreStamp {
            lineage: stamp.lineage,
            generation: stamp.generation,
            log_sequence: stamp.log_sequence,
            start: stamp.start,
        }),
    };
    validation::store(&descriptor)?;
    Ok(descriptor)
}

/// Loads a stored store. An earlier release accepted several values for one label, and labels
/// beyond today's limits. Those must not stop placement, so only the first value and the labels
/// within the limits are kept.
pub fn stored_descriptor(mut message: metapb::Store) -> Result<StoreDescriptor, Malformed> {
    let mut seen = HashSet::new();
    message.labels.retain(|label| {
        label.key.len().max(label.value.len()) <= MAX_LABEL_BYTES && seen.insert(label.key.clone())
    });
    message.labels.truncate(validation::MAX_LABELS);
    store_descriptor(message)
}

/// A store's descriptor, in its form on the wire and on disk.
pub fn descriptor_message(store: &StoreDescriptor) -> metapb::Store {
    let (state, node_state) = match store.state {
        StoreState::Up => (metapb::StoreState::Up, metapb::NodeState::Serving),
        StoreState::Offline => (metapb::StoreState::Offline, metapb::NodeState::Removing),
        StoreState::Tombstone => (metapb::StoreState::Tombstone, metapb::NodeState::Removed),
    };
    metapb::Store {
        id: store.id.0,
        address: store.address.clone(),
        state: state.into(),
        labels: rules::label_messages(&store.labels),
        version: store.version.clone(),
        peer_address: store.peer_address.clone(),
        status_address: store.status_address.clone(),
        git_hash: store.git_hash.clone(),
        start_timestamp: store.start_timestamp,
        deploy_path: store.deploy_path.clone(),
        node_state: node_state.into(),
        esker_memory: (store.stamp != StoreStamp::default()).then_some(metapb::StoreMemory {
            lineage: store.stamp.lineage,
            generation: store.stamp.generation,
            log_sequence: store.stamp.log_sequence,
            start: store.stamp.start,
        }),
        ..Default::default()
    }
}

/// Nanoseconds in a millisecond.
const NANOS_PER_MS: u64 = 1_000_000;

/// A store in its form on disk, with the time of its last heartbeat in nanoseconds.
pub fn stored_store(store: &Store) -> metapb::Store {
    let nanos = store.last_heartbeat_ms.saturating_mul(NANOS_PER_MS);
    metapb::Store {
        last_heartbeat: i64::try_from(nanos).unwrap_or(i64::MAX),
        ..descriptor_message(&store.descriptor)
    }
}

/// A store in its form on the wire. It carries the effective labels, which include an operator's
/// overrides.
pub fn store_message(store: &Store) -> metapb::Store {
    metapb::Store { labels: rules::label_messages(&store.labels), ..stored_store(store) }
}

/// A store as TiKV's clients see it. They choose their behaviour by its version, so that has a TiKV
/// release in front.
pub fn advertised_store(store: &Store) -> metapb::Store {
    metapb::Store {
        version: version::advertised(&store.descriptor.version),
        ..store_message(store)
    }
}

/// The time of a store's last heartbeat in milliseconds. Zero if there was none.
pub fn last_heartbeat_ms(message: &metapb::Store) -> u64 {
    u64::try_from(message.last_heartbeat).unwrap_or_default() / NANOS_PER_MS
}

pub fn stats(message: &pdpb::StoreStats) -> Result<StoreStats, Malformed> {
    let stats = StoreStats {
        capacity: message.capacity,
        available: message.available,
        used_size: message.used_size,
        region_count: message.region_count,
        sending_snapshots: message.sending_snap_count,
        receiving_snapshots: message.receiving_snap_count,
        applying_snapshots: message.applying_snap_count,
        start_time: message.start_time,
        is_busy: message.is_busy,
        bytes_written: message.bytes_written,
        bytes_read: message.bytes_read,
        keys_written: message.keys_written,
        keys_read: message.keys_read,
        log_sequence: message.esker_log_sequence,
        // Placement shows only the beginning. The whole report is in the store's own log.
        corruption: message.esker_damage.chars().take(validation::MAX_TEXT_BYTES).collect(),
        start: message.esker_start,
        generation: message.esker_generation,
        disk_id: message.esker_disk_id,
        log_write_us: message.esker_log_write_us,
        clock_s: message.interval.as_ref().map_or(0, |interval| interval.end_timestamp),
    };
    validation::stats(message.store_id, &stats)?;
    Ok(stats)
}

pub fn stats_message(store: &Store) -> pdpb::StoreStats {
    let stats = &store.stats;
    pdpb::StoreStats {
        store_id: store.descriptor.id.0,
        capacity: stats.capacity,
        available: stats.available,
        used_size: stats.used_size,
        region_count: stats.region_count,
        sending_snap_count: stats.sending_snapshots,
        receiving_snap_count: stats.receiving_snapshots,
        applying_snap_count: stats.applying_snapshots,
        start_time: stats.start_time,
        is_busy: stats.is_busy,
        bytes_written: stats.bytes_written,
        bytes_read: stats.bytes_read,
        keys_written: stats.keys_written,
        keys_read: stats.keys_read,
        esker_log_sequence: stats.log_sequence,
        esker_damage: stats.corruption.clone(),
        esker_start: stats.start,
        esker_generation: stats.generation,
        esker_log_write_us: stats.log_write_us,
        ..Default::default()
    }
}

pub fn report_message(report: &RegionReport) -> pdpb::Region {
    let RegionReport { region, leader, down, pending, .. } = report;
    pdpb::Region {
        region: Some(region.into()),
        leader: Some(leader.into()),
        down_peers: convert::down_messages(region, down),
        pending_peers: convert::pending_messages(region, pending),
    }
}

/// The replica counts that operators have chosen for key ranges, in their stored form.
pub fn chosen_message(chosen: &ChosenReplicas) -> wire::ChosenReplicas {
    let ranges = chosen.iter().map(|(range, counts)| {
        let (start_key, end_key) = (range.start().clone(), convert::end_key(range));
        let keys = Some(wire::KeyBounds { start_key, end_key });
        wire::ChosenRange { keys, counts: Some((*counts).into()) }
    });
    wire::ChosenReplicas { ranges: ranges.collect() }
}

pub fn chosen_replicas(message: wire::ChosenReplicas) -> Result<ChosenReplicas, Malformed> {
    let mut chosen = ChosenReplicas::default();
    for wire::ChosenRange { keys, counts } in message.ranges {
        let keys = keys.unwrap_or_default();
        let range = convert::key_range(keys.start_key, keys.end_key)?;
        let mut counts = ReplicaCounts::try_from(counts.unwrap_or_default())?;
        // An earlier release let users choose several witnesses.
        if counts.witnesses > 1 {
            tracing::warn!(
                start = %esker_common::text::display_key(range.start()),
                "a region has one witness at most: the others that were chosen are voters now"
            );
            counts = ReplicaCounts { voters: counts.votes() - 1, witnesses: 1, ..counts };
        }
        chosen.set(&range, Some(counts));
    }
    Ok(chosen)
}

/// The cluster settings whose stored name differs from their name: `(name, stored name)`. The stored
/// names are part of the data format. Release 0.2.0 looks these settings up under them, so other
/// names would reset both after a rollback.
const STORED_NAMES: [(&str, &str); 2] =
    [("region-cooldown-ms", "region-rest-ms"), ("merge-cooldown-ms", "merge-rest-ms")];

fn stored_name(name: &str) -> String {
    STORED_NAMES.iter().find(|pair| pair.0 == name).map_or(name, |pair| pair.1).to_owned()
}

fn setting_name(stored: &str) -> String {
    STORED_NAMES.iter().find(|pair| pair.1 == stored).map_or(stored, |pair| pair.0).to_owned()
}

/// The scheduler tuning in its stored form. This process's monotonic clock means nothing to the
/// next leader, so the ends of pauses and overrides are stored as wall-clock times.
pub fn tuning_message(tuning: &Tuning, now: Time, wall_ms: u64) -> wire::Tuning {
    let settings = tuning.set.iter();
    let settings =
        settings.map(|(name, value)| wire::SettingValue { name: stored_name(name), value: *value });
    let paused = tuning.paused.iter().map(|(scheduler, until)| wire::PausedScheduler {
        name: scheduler.name().to_owned(),
        until_ms: until.map_or(0, |until| wall_ms.saturating_add(until.millis_since(now)).max(1)),
    });
    let stores = tuning.stores().map(|(store, policy)| policy_message(store, &policy));
    let overrides = tuning.overrides.iter().map(|(name, (value, until))| wire::SettingOverride {
        name: stored_name(name),
        value: *value,
        until_ms: wall_ms.saturating_add(until.millis_since(now)),
    });
    wire::Tuning {
        overrides: overrides.collect(),
        settings: settings.collect(),
        paused: paused.collect(),
        stores: stores.collect(),
    }
}

/// Loads the stored tuning. A pause of a scheduler that this release does not know is dropped.
pub fn tuning(message: wire::Tuning, now: Time, wall_ms: u64) -> Tuning {
    let mut tuning = Tuning::default();
    for wire::SettingValue { name, value } in message.settings {
        tuning.set.insert(setting_name(&name), value);
    }
    for wire::SettingOverride { name, value, until_ms } in message.overrides {
        tuning.overrides.insert(
            setting_name(&name),
            (value, now.plus_millis(until_ms.saturating_sub(wall_ms))),
        );
    }
    for wire::PausedScheduler { name, until_ms } in message.paused {
        let left = Some(until_ms).filter(|until_ms| *until_ms != 0);
        let until = left.map(|until_ms| now.plus_millis(until_ms.saturating_sub(wall_ms)));
        if let Some(scheduler) = Scheduler::named(&name) {
            tuning.paused.insert(scheduler, until);
        }
    }
    for policy in message.stores {
        let known = StorePolicy {
            leader_weight: policy.leader_weight,
            data_weight: policy.data_weight,
            leads_nothing: policy.leads_nothing,
            is_slow: policy.is_slow,
            limits: policy.limits.map(limits),
        };
        tuning.decide(StoreId(policy.store_id), known);
    }
    tuning
}

/// A store's policy, as a message.
pub fn policy_message(store: StoreId, policy: &StorePolicy) -> wire::StorePolicy {
    wire::StorePolicy {
        store_id: store.0,
        leader_weight: policy.leader_weight,
        data_weight: policy.data_weight,
        leads_nothing: policy.leads_nothing,
        is_slow: policy.is_slow,
        limits: policy.limits.map(limits_message),
    }
}

/// The limits of a store, as a message.
fn limits_message(limits: StoreLimits) -> wire::CopyLimits {
    let in_message = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    wire::CopyLimits {
        incoming: in_message(limits.incoming),
        outgoing: in_message(limits.outgoing),
        bytes_in: limits.bytes_in,
        bytes_out: limits.bytes_out,
    }
}

pub fn limits(message: wire::CopyLimits) -> StoreLimits {
    StoreLimits {
        incoming: message.incoming as usize,
        outgoing: message.outgoing as usize,
        bytes_in: message.bytes_in,
        bytes_out: message.bytes_out,
    }
}

/// A command for a region's leader, as a message.
pub fn command(cluster_id: u64, command: &SchedulingCommand) -> pdpb::RegionHeartbeatResponse {
    pdpb::RegionHeartbeatResponse {
        header: Some(pdpb::ResponseHeader { cluster_id, error: None }),
        ..command.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::labels;

    #[test]
    fn a_store_of_an_earlier_release_is_read_although_it_gives_two_values_for_a_label() {
        let labels_of = rules::label_messages(&labels("zone=a,host=x,zone=b"));
        let store = metapb::Store { id: 1, labels: labels_of, ..Default::default() };
        assert!(store_descriptor(store.clone()).is_err(), "a new one is refused");
        assert_eq!(stored_descriptor(store).unwrap().labels, labels("zone=a,host=x"));
    }

    #[test]
    fn a_store_of_an_earlier_release_is_read_although_its_labels_exceed_the_limits() {
        let label = |key, value| metapb::StoreLabel { key, value };
        let long = label("long".to_owned(), "x".repeat(MAX_LABEL_BYTES + 1));
        let many =
            (0..=validation::MAX_LABELS).map(|number| label(format!("k{number}"), "v".into()));
        let labels = [long].into_iter().chain(many).collect();
        let read =
            stored_descriptor(metapb::Store { id: 1, labels, ..Default::default() }).unwrap();
        assert_eq!((read.labels.len(), &read.labels[0].key[..]), (validation::MAX_LABELS, "k0"));
    }

    #[test]
    fn stored_numbers_with_several_witnesses_keep_one_and_all_their_votes() {
        let counts = |voters, witnesses| ReplicaCounts { voters, learners: 1, witnesses };
        let all = crate::testing::range("", "");
        for (stored, read) in [(counts(3, 2), counts(4, 1)), (counts(2, 1), counts(2, 1))] {
            let mut chosen = ChosenReplicas::default();
            chosen.set(&all, Some(stored));
            assert_eq!(chosen_replicas(chosen_message(&chosen)).unwrap().of(&all), Some(&read));
        }
    }

    #[test]
    fn the_cooldowns_are_loaded_and_stored_under_the_names_that_0_2_0_reads() {
        let value = |name: &str, value| wire::SettingValue { name: name.to_owned(), value };
        let settings = vec![value("merge-rest-ms", 5), value("region-rest-ms", 7)];
        let mut stored = tuning_message(&Tuning::default(), Time::from_millis(0), 0);
        stored.settings = settings;
        let loaded = tuning(stored.clone(), Time::from_millis(0), 0);
        assert_eq!((loaded.set["merge-cooldown-ms"], loaded.set["region-cooldown-ms"]), (5, 7));
        assert_eq!(tuning_message(&loaded, Time::from_millis(0), 0), stored);
    }
}
