//! The import from a cluster that speaks TiKV's protocol. Its pairs flow in by ordinary scans, and are
//! written as they come. The source gets no request that only Esker serves.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use esker_client::kv::KeyTtl;
use esker_client::placement::ClusterClock;
use esker_client::txn::ForeignReader;
use esker_client::{ClientError, KvClient, PlacementClient};
use esker_common::text::Printable;
use esker_model::Timestamp;
use esker_rpc::proto::keyspacepb::Claim;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{RequestHeader, UpdateServiceGcSafePointRequest};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::import::Imported;
use super::ingest::{BATCH_BYTES, Ingester, REGION_BYTES};
use super::milestones::Milestones;
use super::scope::Scope;
use super::{Row, with_outcome};
use crate::{Error, ErrorKind, Progress, RateLimit, Result};

/// The pairs that one scan asks for. It begins small, because the size of values is not known.
const FIRST_SCAN_PAIRS: u32 = 4;
const MAX_SCAN_PAIRS: u32 = 1_024;

/// The protocol has no request for the expiry of several keys.
const MAX_TTL_REQUESTS_IN_FLIGHT: usize = 64;

/// How long the source's garbage collection waits for a copy that has died. That is the time within
/// which a copy can be continued.
const SAFE_POINT_LIFETIME: Duration = Duration::from_secs(600);
const SAFE_POINT_RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
const SAFE_POINT_TIMEOUT: Duration = Duration::from_secs(10);

/// What [`import_from_tikv`] reads, and where it writes. The default is all raw keys of API v1.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TikvOptions {
    /// Whether the keys are transactional.
    pub txn: bool,
    /// The keyspace to read, in API v2. Clients that name none use `DEFAULT`.
    pub source_keyspace: Option<String>,
    /// The keyspace to write into. It must exist.
    pub keyspace: Option<String>,
    /// The first key.
    pub from: Bytes,
    /// Where the range ends, exclusive. Empty for no end.
    pub to: Bytes,
    /// The source's timestamp at which transactional keys are read, in place of the present.
    pub at: Option<Timestamp>,
    /// Whether raw keys are copied without their expiry, which saves a request for each.
    pub ignore_ttl: bool,
    /// The limit on copying.
    pub rate_limit: RateLimit,
    /// The handle through which the import reports its progress.
    pub progress: Progress,
}

/// Copies a range from the cluster of `source` into that of `client`, in place of any values that
/// its keys have there.
///
/// Transactional keys are read at one timestamp, which a service safe point protects from garbage
/// collection. Raw keys keep their time to live, and are not read at one moment. A copy that names no
/// keyspace leaves the source's keyspaces out, with a note.
///
/// # Errors
/// An error says up to which key the pairs were written, and how to continue.
pub async fn import_from_tikv(
    client: &KvClient,
    source: PlacementClient,
    options: &TikvOptions,
) -> Result<Imported> {
    let untouched = |error: Error| with_outcome(&error, "nothing was written");
    let target = Scope::open(client, options.txn, options.keyspace.as_deref()).await;
    let (target, _) = target.map_err(untouched)?;
    let source = Source::open(source, client, target, options).await.map_err(untouched)?;
    let mut ingester =
        Ingester::new(client, target, source.clock, &options.rate_limit, &options.progress);
    let mut left_out = BTreeMap::new();
    let (copied, held) = tokio::select! {
        // Check the hold after the copy too: TiKV serves reads below its safe point, and silently omits
        // what it has collected.
        copied = source.copy(&mut ingester, &mut left_out, options) => (copied, source.hold().await),
        lost = source.renew_until_lost() => (Ok(()), Err(lost)),
    };
    let is_lost = held.as_ref().is_err_and(is_lost);
    let copied = if is_lost { held } else { copied.and(held) };
    let advice = |written_up_to: Option<&Bytes>| {
        let at = source.at.map(|at| format!(" --at {}", at.0)).unwrap_or_default();
        match written_up_to {
            _ if is_lost => "keys may be missing, so repeat the whole import".to_owned(),
            Some(key) => {
                let key = Printable(key).to_string().replace('\'', "\\x27");
                format!("continue with --from '{key}\\x00'{at}")
            }
            None => "the import can be repeated".to_owned(),
        }
    };
    let bulk = ingester.bulk.clone();
    let mut imported = ingester.finish(copied, advice).await?;
    imported.notes.extend(left_out.iter().map(|(name, pairs)| {
        let name = Printable(name.as_bytes());
        format!(
            "pairs of the keyspace `{name}` that were left out: {pairs}; --keyspace copies them"
        )
    }));
    if source.hides_keyspaces {
        let note = "the source has keyspaces, which were left out; --keyspace copies one";
        imported.notes.push(note.to_owned());
    }
    if let Some(at) = source.at {
        // Programs keep timestamps in their values, and expect later ones to be greater.
        let advanced = bulk.advance_clock(at).await;
        advanced.map_err(|error| with_outcome(&error.into(), "all pairs were written"))?;
        // Ignore a failure, because the safe point also expires by itself.
        let _ = source.set_safe_point(at, Duration::ZERO).await;
    }
    Ok(Imported { source_ts: source.at, ..imported })
}

struct Source {
    placement: PlacementClient,
    reader: ForeignReader,
    scope: Scope,
    bounds: (Bytes, Bytes),
    /// `None` for raw keys.
    at: Option<Timestamp>,
    has_ttl: bool,
    /// The target's time.
    clock: ClusterClock,
    /// The names of the keyspaces whose pairs are left out. Their ids would be those of other
    /// keyspaces in the target.
    other_keyspaces: HashMap<u32, String>,
    /// Whether the source is Esker, whose stores skip the keys of keyspaces, so that their pairs cannot
    /// be counted.
    hides_keyspaces: bool,
    /// The name of the service safe point.
    service: String,
}

impl Source {
    async fn open(
        placement: PlacementClient,
        client: &KvClient,
        target: Scope,
        options: &TikvOptions,
    ) -> Result<Self> {
        let scope =
            Scope::find(&placement, options.txn, options.source_keyspace.as_deref()).await?;
        let is_same_cluster = placement.cluster_id() == client.placement().cluster_id();
        // A copy into the range that is read would be copied again.
        let is_apart = scope.keyspace.zip(target.keyspace).is_some_and(|(from, to)| from != to);
        if is_same_cluster && !is_apart {
            let why = "the source is the target cluster: name the target with --placement";
            return Err(Error::invalid(why));
        }
        let mut source = Source {
            reader: ForeignReader::new(placement.clone(), scope.keyspace),
            placement,
            scope,
            bounds: scope.prefixed_bounds(&options.from, &options.to)?,
            at: None,
            has_ttl: false,
            clock: client.placement().calls().clock().await?,
            other_keyspaces: HashMap::new(),
            hides_keyspaces: false,
            service: format!("esker-import-{:016x}", rand::random::<u64>()),
        };
        if scope.keyspace.is_none() {
            let keyspaces = match source.placement.calls().get_all_keyspaces().await {
                // A PD without this call. Esker refuses it only to tenants, who cannot read
                // other keyspaces.
                Err(ClientError::PlacementRefused { .. }) => Vec::new(),
                listed => listed.map_err(|error| source.failed(&error))?,
            };
            source.hides_keyspaces = keyspaces
                .iter()
                .any(|it| matches!(it.esker_claim(), Claim::Exclusive | Claim::Shared));
            let others = keyspaces.into_iter().map(|it| (it.id(), it.name));
            source.other_keyspaces = others.filter(|(id, _)| *id != 0).collect();
        }
        if options.txn {
            let now = source.placement.tso(1).await.map_err(|error| source.failed(&error))?;
            let at = options.at.unwrap_or(now);
            if at > now {
                return Err(Error::invalid(format!("the timestamp {} is in the future", at.0)));
            }
            source.at = Some(at);
            source.hold().await?;
        } else if options.at.is_some() {
            return Err(Error::invalid(
                "raw keys have no versions, and cannot be read at a timestamp",
            ));
        } else if !options.ignore_ttl {
            source.has_ttl = source.keeps_ttl().await?;
        }
        Ok(source)
    }

    /// Whether the source has times to live. A TiKV without them panics when it is asked for one.
    /// So this reads a key in API v2, which any other storage refuses with its own name.
    async fn keeps_ttl(&self) -> Result<bool> {
        if self.scope.keyspace.is_some() {
            return Ok(true);
        }
        let stores =
            self.placement.calls().get_stores(true).await.map_err(|error| self.failed(&error))?;
        // Esker's releases begin with 0. It keeps times to live, and would take the probe for a use of `DEFAULT`.
        if stores.iter().any(|store| store.version.starts_with("0.")) {
            return Ok(true);
        }
        if let Some(old) = stores.iter().find(|store| ignores_api_version(&store.version)) {
            return Err(Error::new(
                ErrorKind::IncompatibleVersion,
                format!(
                    "TiKV {} cannot be asked safely whether its keys expire: upgrade the source to \
                     6.1, or give --ignore-ttl",
                    old.version
                ),
            ));
        }
        let probe = ForeignReader::new(self.placement.clone(), Some(0));
        match probe.scan_raw("r\0\0\0".into(), "r\0\0\0\0".into(), 1).await {
            Ok(_) => Ok(true),
            Err(error) => storage_keeps_ttl(&error.to_string()).ok_or_else(|| self.failed(&error)),
        }
    }

    /// Copies the range. Counts the pairs that it skips in `left_out`, by their keyspaces.
    async fn copy<'a>(
        &'a self,
        ingester: &mut Ingester,
        left_out: &mut BTreeMap<&'a String, u64>,
        options: &TikvOptions,
    ) -> Result<()> {
        let (bounds, progress) = (self.bounds.clone(), &options.progress);
        let mut milestones =
            Milestones::begin("copying", &self.placement, self.scope, bounds, progress).await;
        let (mut cursor, mut limit) = (self.bounds.0.clone(), FIRST_SCAN_PAIRS);
        let mut unsplit_bytes = 0;
        loop {
            let end = self.bounds.1.clone();
            let scanned = match self.at {
                Some(at) => self.reader.scan_txn(cursor.clone(), end, at, limit).await,
                None => self.reader.scan_raw(cursor.clone(), end, limit).await,
            };
            let mut pairs = match scanned {
                Ok(pairs) => pairs,
                // The values may have become too large for one response.
                Err(_) if limit > FIRST_SCAN_PAIRS => {
                    limit = FIRST_SCAN_PAIRS;
                    continue;
                }
                Err(error) => return Err(self.failed(&error)),
            };
            let Some((last, _)) = pairs.last() else { return Ok(()) };
            cursor = [&last[..], &[0]].concat().into();
            milestones.reach(&self.scope.unprefixed(last.clone()));
            let scanned_bytes = size(&pairs);
            let fitting = BATCH_BYTES * pairs.len() as u64 / scanned_bytes.max(1);
            limit = fitting.clamp(1, MAX_SCAN_PAIRS.min(limit * 4).into()) as u32;
            pairs.retain(|(key, _)| {
                let name = self.scope.keyspace_of(key).and_then(|id| self.other_keyspaces.get(&id));
                name.map(|name| *left_out.entry(name).or_default() += 1).is_none()
            });
            let bytes = size(&pairs);
            options.rate_limit.acquire(scanned_bytes - bytes).await;
            let rows = self.rows(pairs).await?;
            unsplit_bytes += bytes;
            if let Some(first) = rows.first().filter(|_| unsplit_bytes > REGION_BYTES) {
                ingester.split_at(vec![first.key.clone()]).await;
                unsplit_bytes = bytes;
            }
            ingester.push(rows).await?;
        }
    }

    async fn rows(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<Vec<Row>> {
        let scope = self.scope;
        let row =
            move |key, value, expires_at_s| Row { key: scope.unprefixed(key), value, expires_at_s };
        if !self.has_ttl {
            return Ok(pairs.into_iter().map(|(key, value)| row(key, value, None)).collect());
        }
        let (reader, clock) = (self.reader.clone(), self.clock);
        let with_ttl = move |(key, value): (Bytes, Bytes)| {
            let reader = reader.clone();
            async move {
                let expires_at_s = match reader.ttl(key.clone()).await? {
                    KeyTtl::Never => None,
                    KeyTtl::Left(left) => Some((clock.now_s() + 1).saturating_add(left.as_secs())),
                    // It has expired since the scan, or was deleted.
                    KeyTtl::NotFound => Some(0),
                };
                Ok::<_, ClientError>(row(key, value, expires_at_s))
            }
        };
        let rows = stream::iter(pairs).map(with_ttl).buffered(MAX_TTL_REQUESTS_IN_FLIGHT);
        rows.try_collect().await.map_err(|error| self.failed(&error))
    }

    async fn renew_until_lost(&self) -> Error {
        loop {
            tokio::time::sleep(SAFE_POINT_RENEWAL_INTERVAL).await;
            match self.hold().await {
                Err(error) if is_lost(&error) => return error,
                Err(error) => tracing::warn!(%error, "the source's safe point was not renewed"),
                Ok(()) => {}
            }
        }
    }

    /// Sets or renews the service safe point of a transactional copy, and checks that it has [not come too
    /// late](is_lost).
    async fn hold(&self) -> Result<()> {
        let Some(at) = self.at else { return Ok(()) };
        let oldest = self.set_safe_point(at, SAFE_POINT_LIFETIME).await?.0;
        // A client may collect garbage without regard to service safe points.
        let collected = self.placement.calls().gc_safe_point().await.map_err(|error| {
            Error::new(
                ErrorKind::Unavailable,
                format!("cannot read the source's safe point: {error}"),
            )
        })?;
        let (oldest, at) = (oldest.max(collected), at.0);
        if oldest > at {
            let why = format!("the source keeps no versions before {oldest}, and {at} is older");
            return Err(Error::new(ErrorKind::Refused, why));
        }
        Ok(())
    }

    /// Keeps the versions at `at` for `lifetime`, or no longer if that is zero. Returns the oldest
    /// timestamp that the source keeps.
    async fn set_safe_point(&self, at: Timestamp, lifetime: Duration) -> Result<Timestamp> {
        let cluster_id = self.placement.cluster_id();
        let request = UpdateServiceGcSafePointRequest {
            header: Some(RequestHeader { cluster_id, ..Default::default() }),
            service_id: self.service.clone().into(),
            ttl: lifetime.as_secs() as i64,
            safe_point: at.0,
        };
        let call = async {
            let leader = self.placement.find_leader().await.map_err(|error| error.to_string())?;
            let channel = self.placement.dialer().connect(&leader).await?;
            let response = PdClient::new(channel).update_service_gc_safe_point(request).await;
            let response = response.map_err(|status| status.message().to_owned())?.into_inner();
            match response.header.and_then(|header| header.error) {
                Some(error) => Err(error.message),
                None => Ok(Timestamp(response.min_safe_point)),
            }
        };
        let response = tokio::time::timeout(SAFE_POINT_TIMEOUT, call).await;
        response.unwrap_or_else(|_| Err("no response".to_owned())).map_err(|why| {
            let why = format!("cannot hold back the source's garbage collection: {why}");
            Error::new(ErrorKind::Unavailable, why)
        })
    }

    fn failed(&self, error: &ClientError) -> Error {
        let (address, text) = (self.placement.leader_address(), error.to_string());
        let is_v2 = text.contains("storage: V2") || text.contains("storage_api_version: V2");
        let advice = if is_v2 && self.scope.keyspace.is_none() {
            "; it has API v2, so name a keyspace with --tikv-keyspace, such as DEFAULT"
        } else {
            ""
        };
        Error::new(
            error.kind(),
            format!("cannot read from the source at {address}: {text}{advice}"),
        )
    }
}

/// Whether an error of [`Source::hold`] says that the source's garbage collection has passed the copy.
fn is_lost(error: &Error) -> bool {
    error.kind() == ErrorKind::Refused
}

fn size(pairs: &[(Bytes, Bytes)]) -> u64 {
    pairs.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

/// Whether a store is a TiKV from before API v2. Esker's own releases begin with 0.
fn ignores_api_version(version: &str) -> bool {
    let version = version.trim_start_matches('v');
    ["2.", "3.", "4.", "5.", "6.0."].iter().any(|old| version.starts_with(old))
}

/// What TiKV's refusal of API v2 says about its storage. `None` for any other error.
fn storage_keeps_ttl(refusal: &str) -> Option<bool> {
    let (storage, _) = refusal.split_once("storage: V1")?.1.split_once(',')?;
    Some(storage.eq_ignore_ascii_case("ttl"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_storage_that_is_known_to_keep_times_to_live_is_asked_for_them() {
        let refusal = |storage| {
            format!(
                "Api version in request does not match with TiKV storage, cmd: raw_scan, storage: \
                 {storage}, request: V2"
            )
        };
        assert_eq!(storage_keeps_ttl(&refusal("V1")), Some(false));
        assert_eq!(storage_keeps_ttl(&refusal("V1ttl")), Some(true));
        assert_eq!(storage_keeps_ttl("store 1 is busy"), None);
        assert!(ignores_api_version("5.4.3") && ignores_api_version("v6.0.0"));
        assert!(!ignores_api_version("6.1.0") && !ignores_api_version("8.5.1"));
    }
}
