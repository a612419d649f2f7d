//! The gRPC service `bulkpb.Backup`. It records backups, restores and range deletions, and serves
//! the cluster metadata that a backup includes. [`crate::backup`] explains the records.

use std::sync::Arc;

use esker_model::{Feature, Time, Timestamp};
use esker_rpc::convert::key_range;
use esker_rpc::proto::bulkpb::backup_server::{Backup, BackupServer};
use esker_rpc::proto::bulkpb::*;
use esker_rpc::proto::keyspacepb::KeyspaceMeta;
use esker_rpc::proto::{esker as wire, pdpb};
use esker_rpc::server::MAX_MESSAGE_BYTES;
use esker_rpc::version::HOLD_PATH;

use super::grpc::{global_config, service};
use super::ownership::await_enforcement;
use super::{PlacementServer, Refusal, Shared, control, convert, rules, scheduling, validation};
use crate::backup::{BackupError, BackupState};
use crate::cluster::{Cluster, Decision};
use crate::gc::life_time;
use crate::keyspaces::DEFAULT_ID;
use crate::leader::{Facts, LeaderState, REQUEST_TIMEOUT};
use crate::map::StoreMap;
use crate::operator::OperatorLimits;
use crate::rules::layers::Layers;
use crate::schedule::ScheduleConfig;
use crate::schedule::settings::MAX_REPLICAS;
use crate::state::Fact;

/// The `bulkpb.Backup` service of one placement member.
pub struct BackupService {
    shared: Arc<Shared>,
}

impl PlacementServer {
    /// The service `bulkpb.Backup`, at the same address as the others.
    pub fn backup_service(&self) -> BackupServer<BackupService> {
        BackupServer::new(BackupService { shared: Arc::clone(&self.shared) })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

impl From<BackupError> for Refusal {
    fn from(error: BackupError) -> Self {
        Refusal::invalid(error.to_string())
    }
}

/// Applies `edit` to the backup state, and persists the result. `edit` gets a fresh timestamp and
/// the GC safe point.
async fn change(
    leader_state: &LeaderState,
    edit: impl FnOnce(&mut BackupState, Timestamp, Timestamp) -> Result<(), BackupError> + Send,
) -> Result<Done, Refusal> {
    let now = leader_state.timestamps(1).await?;
    let facts = leader_state.lock_facts().await;
    let mut changed = facts.backup.clone();
    edit(&mut changed, now, Timestamp(facts.gc_safe_point))?;
    if changed != facts.backup {
        let fact = Fact::Backup(changed.stored());
        facts.commit(vec![fact], |_, facts| facts.backup = changed).await?;
    }
    Ok(Done::default())
}

async fn get_status(
    leader_state: Arc<LeaderState>,
    _: GetStatusRequest,
) -> Result<GetStatusResponse, Refusal> {
    let facts = leader_state.facts.lock().await;
    let (last_backup, restores) =
        (facts.backup.last_backup().cloned(), facts.backup.restores().to_vec());
    Ok(GetStatusResponse { header: None, last_backup, restores })
}

async fn record_backup(
    leader_state: Arc<LeaderState>,
    request: RecordBackupRequest,
) -> Result<Done, Refusal> {
    let backup = request.backup.unwrap_or_default();
    change(&leader_state, |state, now, _| state.record_backup(backup, now)).await
}

async fn mark_restore(
    leader_state: Arc<LeaderState>,
    request: MarkRestoreRequest,
) -> Result<Done, Refusal> {
    let MarkRestoreRequest {
        id,
        source,
        is_finished,
        ranges,
        begins_writing,
        spares_writing,
        asked_ts,
        ..
    } = request;
    if begins_writing {
        return change(&leader_state, |state, _, _| state.confirm_restore(&id)).await;
    }
    if !is_finished && let Err(unavailable) = leader_state.features.require(Feature::KeyOwnership) {
        return Err(Refusal::invalid(unavailable.to_string()));
    }
    let ending = {
        let facts = leader_state.facts.lock().await;
        let restore = facts.backup.restores().iter().find(|it| is_finished && it.id == id);
        restore.map(|restore| restore.ranges.clone()).unwrap_or_default()
    };
    let read = ranges.iter().chain(&ending).filter_map(|range| range.read());
    let fenced: Vec<_> = read.map(|(keys, range)| keys.stored_range(&range)).collect();
    let changed = change(&leader_state, |state, now, _| {
        if !is_finished {
            let began_ts = now.0;
            let restore = Restore { id, source, began_ts, ranges, is_checking: true, ended_ts: 0 };
            return state.begin_restore(restore, asked_ts);
        }
        if spares_writing {
            state.withdraw_restore(&id);
        } else {
            state.end_restore(&id, now);
        }
        Ok(())
    });
    changed.await?;
    // The end of a restore waits too, because a store that misses it would refuse the restored
    // keys.
    let what = "the change to the restore's fence is stored, but not yet enforced";
    await_enforcement(&leader_state, what, &fenced, REQUEST_TIMEOUT).await?;
    Ok(Done::default())
}

async fn record_bypass(
    leader_state: Arc<LeaderState>,
    request: RecordBypassRequest,
) -> Result<Done, Refusal> {
    let bypass = request.bypass.unwrap_or_default();
    change(&leader_state, |state, now, safe_point| state.record_bypass(bypass, now, safe_point))
        .await
}

async fn get_bypasses(
    leader_state: Arc<LeaderState>,
    request: GetBypassesRequest,
) -> Result<GetBypassesResponse, Refusal> {
    let facts = leader_state.facts.lock().await;
    let bypasses = facts.backup.bypasses(Timestamp(request.since_ts)).cloned().collect();
    Ok(GetBypassesResponse { header: None, bypasses, safe_point: facts.gc_safe_point })
}

async fn hold_merges(
    leader_state: Arc<LeaderState>,
    request: HoldMergesRequest,
) -> Result<Done, Refusal> {
    let ranges = request.ranges.into_iter().map(|keys| key_range(keys.start_key, keys.end_key));
    let ranges = ranges.collect::<Result<_, _>>().map_err(validation::Malformed::from)?;
    let now = leader_state.clock.awake();
    leader_state.cluster.write().config.merge_holds.set(request.id, ranges, now)?;
    Ok(Done::default())
}

async fn advance_clock(
    leader_state: Arc<LeaderState>,
    request: AdvanceClockRequest,
) -> Result<Done, Refusal> {
    control::raise_timestamps(&leader_state, request.past_ts, true).await?;
    Ok(Done::default())
}

async fn get_metadata(
    leader_state: Arc<LeaderState>,
    _: GetMetadataRequest,
) -> Result<GetMetadataResponse, Refusal> {
    let facts = leader_state.facts.lock().await;
    let cluster = leader_state.cluster.read();
    let (config, site) = (&cluster.config, cluster.stores.site());
    let rules =
        convert::rules::stored(&config.rules, site, config.isolation.as_ref(), &facts.layers);
    let settings = cluster.settings().into_iter().filter(|known| known.value != known.default);
    let settings = settings.map(|known| wire::SettingValue {
        name: known.setting.spec.name.into(),
        value: known.value,
    });
    // Upgrade holds concern this cluster's nodes, so a backup leaves them out.
    let shared = facts.global_config.below("").filter(|(name, _)| !name.starts_with(HOLD_PATH));
    let shared =
        shared.map(|(name, value)| SharedSetting { name: name.clone(), value: value.clone() });
    let metadata = Metadata {
        keyspaces: facts.keyspaces.from(DEFAULT_ID).cloned().collect(),
        rules: Some(rules),
        settings: settings.collect(),
        shared_settings: shared.collect(),
    };
    Ok(GetMetadataResponse { header: None, metadata: Some(metadata) })
}

async fn restore_metadata(
    leader_state: Arc<LeaderState>,
    request: RestoreMetadataRequest,
) -> Result<RestoreMetadataResponse, Refusal> {
    let Metadata { keyspaces, rules, settings, shared_settings } =
        request.metadata.unwrap_or_default();
    restore_keyspaces(&leader_state, keyspaces).await?;
    let mut skipped = Vec::new();
    if let Some(rules) = rules {
        restore_rules(&leader_state, rules, &mut skipped).await?;
    }
    for setting in settings {
        skipped.extend(restore_setting(&leader_state, setting).await?);
    }
    for SharedSetting { name, value } in shared_settings {
        let (config_path, item) = name.split_at(name.rfind('/').map_or(0, |at| at + 1));
        let change =
            pdpb::GlobalConfigItem { name: item.into(), payload: value, ..Default::default() };
        let config_path = config_path.to_owned();
        let request = pdpb::StoreGlobalConfigRequest { changes: vec![change], config_path };
        match global_config::store(Arc::clone(&leader_state), request).await {
            Ok(_) => {}
            Err(status) if status.code() == tonic::Code::InvalidArgument => {
                skipped.push(format!("shared setting {name}: {}", status.message()));
            }
            Err(status) => return Err(Refusal::Status(status)),
        }
    }
    Ok(RestoreMetadataResponse { header: None, skipped })
}

async fn restore_keyspaces(
    leader_state: &LeaderState,
    keyspaces: Vec<KeyspaceMeta>,
) -> Result<(), Refusal> {
    /// This many keyspaces fit in one log entry, whatever their settings.
    const KEYSPACES_PER_WRITE: usize = 32;
    if keyspaces.is_empty() {
        return Ok(());
    }
    let _claims = leader_state.ownership.claims.lock().await;
    let mut guard = leader_state.lock_facts().await;
    let new = guard.keyspaces.check_restore(keyspaces).map_err(Refusal::invalid)?;
    for part in new.chunks(KEYSPACES_PER_WRITE) {
        let (writes, part) = (part.iter().cloned().map(Fact::Keyspace).collect(), part.to_vec());
        let show = move |_: &LeaderState, facts: &mut Facts| {
            part.into_iter().for_each(|keyspace| facts.keyspaces.put(keyspace));
            facts.changes.send_modify(|count| *count += 1);
        };
        guard = guard.commit(writes, show).await?;
    }
    drop(guard);
    // Without this wait, the restore's fence around a new keyspace could refuse the scans of
    // clients that use no keyspace.
    let what = "the key spaces are stored, but not yet enforced";
    await_enforcement(leader_state, what, &[], REQUEST_TIMEOUT).await
}

/// Adds the rules of a backup. Rules that this cluster's stores cannot satisfy are listed in
/// `skipped`.
async fn restore_rules(
    leader_state: &Arc<LeaderState>,
    message: wire::PlacementRules,
    skipped: &mut Vec<String>,
) -> Result<(), Refusal> {
    let (commanded, site) = (message.rules.clone(), message.site.clone().unwrap_or_default());
    let (layers, has_own_labels) = read_rules(message)?;
    let labels = has_own_labels.then_some(site.labels);
    let isolation = Some(site.isolation).filter(|label| !label.is_empty());
    if labels.is_some() || isolation.is_some() {
        let refusal = rules::set_location_labels(leader_state, labels, isolation).await?;
        skipped.extend(refusal.map(|why| format!("the location labels: {why}")));
    }
    if layers.is_empty() {
        for rule in commanded {
            let name = rule.name.clone();
            let request = wire::SetRuleRequest { rule: Some(rule), ..Default::default() };
            let why = rules::set_rule(Arc::clone(leader_state), request).await?.refusal;
            skipped.extend((!why.is_empty()).then(|| format!("rule {name}: {why}")));
        }
    }
    if layers.is_empty() && layers.ranks().is_empty() {
        return Ok(());
    }
    // Rules from PD's tools depend on each other, so they are restored in one change. The default
    // rule is left out, which keeps this cluster's number of replicas.
    let changed = rules::change_layers(leader_state, |known| {
        for layer in layers.iter().filter(|layer| Some(*layer) != layers.default_layer()) {
            known.set(layer.clone())?;
        }
        layers.ranks().iter().try_for_each(|(group, rank)| known.set_rank(group, *rank))
    });
    match changed.await {
        Err(Refusal::Header(refusal)) => skipped.push(refusal.message),
        changed => changed?,
    }
    Ok(())
}

/// Extracts the layers that PD's tools have set from stored rules. Also returns whether the
/// location labels differ from the default ones.
fn read_rules(message: wire::PlacementRules) -> Result<(Layers, bool), Refusal> {
    let mut scratch =
        Cluster::new(StoreMap::default(), ScheduleConfig::default(), OperatorLimits::default());
    let usual = scratch.stores.site().labels().to_vec();
    let layers = convert::rules::restore(message, &mut scratch, Time::from_millis(0))
        .map_err(|error| Refusal::invalid(format!("the backup's rules are unreadable: {error}")))?;
    Ok((layers, scratch.stores.site().labels() != usual))
}

/// Restores one cluster setting. Returns the reason if it was skipped.
async fn restore_setting(
    leader_state: &LeaderState,
    wire::SettingValue { name, value }: wire::SettingValue,
) -> Result<Option<String>, Refusal> {
    if name == MAX_REPLICAS {
        // The number of replicas depends on the target cluster, and a lower one would remove
        // replicas.
        let here = leader_state.cluster.read().config.max_replicas as u64;
        return Ok(
            (here != value).then(|| format!("setting {name}: it was {value}, and stays {here}"))
        );
    }
    let typed = if name == life_time::NAME { life_time::text(value) } else { value.to_string() };
    let decision = Decision::Set { name: name.clone(), value: typed };
    let refusal = scheduling::decide(leader_state, &decision).await?;
    Ok(refusal.map(|why| format!("setting {name}: {why}")))
}

service! {
    impl Backup for BackupService;

    unary {
        get_status(GetStatusRequest) -> GetStatusResponse = get_status,
        record_backup(RecordBackupRequest) -> Done = record_backup,
        mark_restore(MarkRestoreRequest) -> Done = mark_restore,
        record_bypass(RecordBypassRequest) -> Done = record_bypass,
        get_bypasses(GetBypassesRequest) -> GetBypassesResponse = get_bypasses,
        hold_merges(HoldMergesRequest) -> Done = hold_merges,
        advance_clock(AdvanceClockRequest) -> Done = advance_clock,
        get_metadata(GetMetadataRequest) -> GetMetadataResponse = get_metadata,
        restore_metadata(RestoreMetadataRequest) -> RestoreMetadataResponse = restore_metadata,
    }
}
