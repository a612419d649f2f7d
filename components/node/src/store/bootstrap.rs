//! A store's first start: it gets its ids, and the first store of a cluster creates the first
//! regions.
//!
//! A crash may come between any two steps. So each step is written to the file `BOOTSTRAP` of the
//! data directory before it is begun, and the next start continues there:
//!
//! ```text
//! ids from placement → BOOTSTRAP → IDENT → placement.Bootstrap → first regions on disk
//!   → BOOTSTRAP removed
//! ```
//!
//! There are two first regions: one for all keys, and an empty one above all keys (see [`KEYS_TOP`]
//! for the reason). Other boundaries are created on demand. For example, regions split at the
//! bounds of a TiKV key space when a client first uses it.

use std::time::Duration;

use bytes::Bytes;
use esker_client::{ClientError, PlacementClient};
use esker_engine::{DataDir, EngineOptions, Engines, Ident, LogEngine};
use esker_model::limits::KEYS_TOP;
use esker_model::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, StoreId};
use esker_raftstore::state::{bootstrap_region, region_state};
use esker_rpc::convert::Malformed;
use esker_rpc::proto::metapb::{self, Store};
use esker_rpc::proto::pdpb::ErrorType;
use prost::Message as _;

use crate::{Error, ErrorKind};

const FILE: &str = "BOOTSTRAP";

/// A store's description of itself, which it registers with placement when it starts.
pub struct Registration<'a> {
    /// Where it listens, as `host:port`.
    pub address: &'a str,
    pub labels: &'a [(String, String)],
    /// Whether it may take the place of a store at the same address that has lost its durable
    /// state.
    pub replace: bool,
}

/// A store that placement knows, and that has not sent a message yet.
pub struct RegisteredStore {
    pub ident: Ident,
    pub engines: Engines,
    /// The descriptor that it registered with.
    pub descriptor: Store,
}

/// Determines the identity of the store in `data`, creates the cluster's first regions if this is
/// its first store, and registers the store with placement.
///
/// # Errors
/// When the directory cannot be used or is incomplete, when placement refuses the store, or cannot
/// be asked.
pub async fn register(
    data: &mut DataDir,
    placement: &PlacementClient,
    options: &EngineOptions,
    registration: Registration<'_>,
) -> Result<RegisteredStore, Error> {
    // Open existing engines first, because even without IDENT they may hold data that is in use.
    // Create missing engines only once the store is allowed to start.
    let found = if data.holds_engines() { Some(data.open_engines(options)?) } else { None };
    let identity = identify(data, placement, registration.address, registration.replace).await?;
    let ident = identity.ident;
    let describe = |durable_state: metapb::StoreMemory| Store {
        id: ident.store_id,
        address: registration.address.to_owned(),
        labels: registration
            .labels
            .iter()
            .map(|(key, value)| metapb::StoreLabel { key: key.clone(), value: value.clone() })
            .collect(),
        version: crate::VERSION.to_owned(),
        git_hash: crate::COMMIT.to_owned(),
        esker_memory: Some(durable_state),
        ..Store::default()
    };
    let lineage = rand::random();
    if let Some(lost) = identity.replaces {
        // Nothing is written for the new store until placement has accepted the replacement.
        let durable_state = metapb::StoreMemory { lineage, ..metapb::StoreMemory::default() };
        replace_store(placement, lost, describe(durable_state)).await?;
    }
    let engines = match found {
        Some(engines) => engines,
        None => data.open_engines(options)?,
    };
    if identity.is_new {
        data.bootstrap(ident, lineage, &engines)?;
    } else {
        // Check before `begin` increases the generation. Otherwise repeated starts of a stale copy
        // could catch up with the generation that the cluster has seen.
        check_durable_state(data, &engines.log, placement, ident).await?;
    }
    let stamp = data.begin(&engines)?;
    let durable_state = metapb::StoreMemory {
        lineage: stamp.lineage,
        generation: stamp.generation,
        start: rand::random(),
        log_sequence: engines.log.sequence(),
    };
    let descriptor = describe(durable_state);
    first_regions(data, placement, &descriptor, &engines).await?;
    // Placement learns of the store before the store sends messages, so that the others find it.
    placement.calls().put_store(descriptor.clone()).await?;
    Ok(RegisteredStore { ident, engines, descriptor })
}

/// The identity of a store, and whether the store is new.
struct Identity {
    ident: Ident,
    is_new: bool,
    /// The store at the same address that has lost its durable state, and that this store replaces.
    replaces: Option<u64>,
}

/// The store's identity, from the directory or new from placement. A new store gets no identity if
/// another store has its `address`, unless that store is to be replaced.
async fn identify(
    data: &DataDir,
    placement: &PlacementClient,
    address: &str,
    replace: bool,
) -> Result<Identity, Error> {
    let cluster_id = placement.cluster_id();
    if let Some(ident) = data.ident() {
        if ident.cluster_id != cluster_id {
            let message = format!(
                "data directory {} belongs to cluster {}, but placement at {} is cluster \
                 {cluster_id}; use another data directory, or join the right cluster",
                data.path().display(),
                ident.cluster_id,
                placement.leader_address()
            );
            return Err(Error::new(ErrorKind::IdentityMismatch, message));
        }
        return Ok(Identity { ident, is_new: false, replaces: None });
    }
    let stores = placement.calls().get_stores(true).await?;
    let replaces = stores.iter().find(|store| store.address == address).map(|store| store.id);
    if let Some(store) = replaces
        && !replace
    {
        let message = format!(
            "data directory {} is empty, but {address} is the address of store {store}: use its \
             directory (is a disk not mounted?), or, if that is permanently lost, start with --replace",
            data.path().display()
        );
        return Err(Error::new(ErrorKind::DataLoss, message));
    }
    let store_id = placement.alloc_id(1).await?.start;
    let ident = Ident { cluster_id, store_id };
    if !placement.calls().is_bootstrapped().await? {
        let ids = placement.alloc_id(4).await?;
        let region = |first_id: u64, range| Region {
            id: RegionId(first_id),
            range,
            epoch: Epoch::FIRST,
            peers: vec![Peer::voter(PeerId(first_id + 1), StoreId(store_id))],
        };
        let top = [Bytes::from_static(&KEYS_TOP)];
        let parts = KeyRange::all().split_at(&top).expect("the top is a key");
        let regions: Vec<Region> = parts
            .into_iter()
            .zip([ids.start, ids.start + 2])
            .map(|(part, id)| region(id, part))
            .collect();
        record_first_regions(data, &regions)?;
    } else {
        // Another store has created the first regions. Any file here is left from a start that
        // ended before this store had an identity.
        data.remove_record(FILE)?;
    }
    Ok(Identity { ident, is_new: true, replaces })
}

/// Checks that the directory holds at least what the cluster has seen of the store.
///
/// # Errors
/// When it does not, because it is an older copy.
async fn check_durable_state(
    data: &DataDir,
    log: &LogEngine,
    placement: &PlacementClient,
    ident: Ident,
) -> Result<(), Error> {
    let stores = placement.calls().get_stores(true).await?;
    let known = stores.into_iter().find(|store| store.id == ident.store_id);
    // A store that was removed learns that when it registers.
    let Some(known) = known.and_then(|known| known.esker_memory) else { return Ok(()) };
    let Some(stamp) = data.stamp() else { return Ok(()) };
    let is_complete = known.lineage == stamp.lineage
        && known.generation <= stamp.generation
        && known.log_sequence <= log.sequence();
    if is_complete {
        Ok(())
    } else {
        let message = format!(
            "data directory {} is an older copy of store {}: the cluster has seen a later state of it; put the \
             newest back; if it is permanently lost, empty the directory and start with --replace",
            data.path().display(),
            ident.store_id
        );
        Err(Error::new(ErrorKind::DataLoss, message))
    }
}

/// Takes over the address of the store that lost its durable state. It retries while placement
/// still considers that store alive, which lasts a few seconds after it has stopped.
async fn replace_store(
    placement: &PlacementClient,
    lost: u64,
    descriptor: Store,
) -> Result<(), ClientError> {
    /// How long to retry, and how often.
    const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);
    const RETRY_INTERVAL: Duration = Duration::from_millis(500);
    let began = tokio::time::Instant::now();
    tracing::info!(
        store = descriptor.id,
        lost,
        address = descriptor.address,
        "waiting until the lost store has been silent for long enough to be replaced"
    );
    loop {
        match placement.calls().replace_store(descriptor.clone()).await {
            Err(ClientError::PlacementRefused { kind: ErrorType::DuplicatedEntry, .. })
                if began.elapsed() < REPLACE_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

fn record_first_regions(data: &DataDir, regions: &[Region]) -> Result<(), Error> {
    let record: Vec<u8> = regions
        .iter()
        .flat_map(|region| metapb::Region::from(region).encode_length_delimited_to_vec())
        .collect();
    Ok(data.write_record(FILE, &record)?)
}

/// The first regions if this store has begun to create them, or else an empty list.
fn recorded_first_regions(data: &DataDir) -> Result<Vec<Region>, Error> {
    let mut remaining = Bytes::from(data.read_record(FILE)?.unwrap_or_default());
    let mut regions = Vec::new();
    while !remaining.is_empty() {
        let corrupt = |reason: String| Error::corrupt(data.path().join(FILE), reason);
        let region = metapb::Region::decode_length_delimited(&mut remaining)
            .map_err(|error| corrupt(error.to_string()))?;
        regions.push(region.try_into().map_err(|error: Malformed| corrupt(error.to_string()))?);
    }
    Ok(regions)
}

/// Creates the cluster's first regions, if this store has begun to create them. Each step can be
/// repeated after a crash. Call it before the store is opened.
async fn first_regions(
    data: &DataDir,
    placement: &PlacementClient,
    store: &Store,
    engines: &Engines,
) -> Result<(), Error> {
    let Engines { kv, log } = engines;
    let regions = recorded_first_regions(data)?;
    let Some(first) = regions.first() else { return Ok(()) };
    // Register one region for the whole key space. Placement learns of the split from the regions'
    // heartbeats.
    let whole = Region { range: KeyRange::all(), ..first.clone() };
    match placement.calls().bootstrap(store.clone(), &whole).await {
        Ok(()) => {}
        Err(ClientError::PlacementRefused { kind: ErrorType::AlreadyBootstrapped, .. }) => {
            // If placement knows this store, an earlier attempt of this store did the bootstrap,
            // because nothing else registers it this early. Otherwise another store was faster.
            let known = placement.calls().get_stores(false).await?;
            if !known.iter().any(|other| other.id == store.id) {
                return Ok(data.remove_record(FILE)?);
            }
        }
        Err(error) => return Err(error.into()),
    }
    for region in &regions {
        // Leave an existing region alone, because it may have been used already.
        if region_state(kv, region.id)?.is_none() {
            bootstrap_region(kv, log, StoreId(store.id), region)?;
        }
    }
    Ok(data.remove_record(FILE)?)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use esker_engine::{KvEngine, MemoryEnv};
    use esker_raftstore::state::RegionState;

    use super::*;
    use crate::Node;

    /// A store that is partway through its first start.
    struct Starting {
        data: DataDir,
        store: Store,
        engines: Engines,
        _root: tempfile::TempDir,
    }

    impl Starting {
        async fn new(placement: &PlacementClient, address: &str) -> Self {
            let root = tempfile::tempdir().expect("a directory");
            let data =
                DataDir::open(root.path(), esker_engine::Kind::Store).expect("an empty directory");
            let ident = identify(&data, placement, address, false).await.expect("an id").ident;
            let options = EngineOptions::in_memory(MemoryEnv::new());
            Starting {
                data,
                store: Store {
                    id: ident.store_id,
                    address: address.to_owned(),
                    ..Store::default()
                },
                engines: Engines {
                    kv: KvEngine::open(Path::new("/kv"), &options).expect("an engine"),
                    log: LogEngine::open(Path::new("/log"), &options).expect("an engine"),
                },
                _root: root,
            }
        }

        fn begun(&self) -> Vec<Region> {
            recorded_first_regions(&self.data).expect("it can be read")
        }

        async fn resume(&self, placement: &PlacementClient) {
            first_regions(&self.data, placement, &self.store, &self.engines)
                .await
                .expect("the start goes on");
            assert_eq!(self.begun(), [], "it is over");
        }

        fn on_disk(&self, region: &Region) -> Option<RegionState> {
            region_state(&self.engines.kv, region.id).expect("it can be read")
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_first_start_resumes_after_a_crash_between_any_two_steps() {
        let root = tempfile::tempdir().expect("a directory");
        let node = Node::builder()
            .data_dir(root.path())
            .listen("127.0.0.1:0")
            .roles(crate::node::Roles { placement: true, store: false })
            .start()
            .await
            .expect("placement starts");
        let placement = node.placement();
        let first = Starting::new(placement, "first:1").await;
        // Another store begins before the first is done.
        let second = Starting::new(placement, "second:1").await;
        let regions = first.begun();
        let ranges: Vec<_> = regions.iter().map(|region| region.range.clone()).collect();
        let top = [Bytes::from_static(&KEYS_TOP)];
        assert_eq!(Some(ranges), KeyRange::all().split_at(&top));
        assert_eq!(second.begun().len(), 2);

        // The store is registered, and one of two regions is on disk.
        let whole = Region { range: KeyRange::all(), ..regions[0].clone() };
        placement.calls().bootstrap(first.store.clone(), &whole).await.expect("nobody was faster");
        bootstrap_region(
            &first.engines.kv,
            &first.engines.log,
            StoreId(first.store.id),
            &regions[1],
        )
        .expect("it is written");
        first.resume(placement).await;
        for region in &regions {
            assert_eq!(first.on_disk(region), Some(RegionState::Normal(region.clone())));
        }
        // All steps but the removal of the file are done. Meanwhile a region has changed.
        record_first_regions(&first.data, &regions).expect("it is written");
        let smaller = KeyRange::new(Bytes::new(), Some("m".into())).expect("a range");
        let later = Region { range: smaller, ..regions[0].clone() };
        bootstrap_region(&first.engines.kv, &first.engines.log, StoreId(first.store.id), &later)
            .expect("it is written");
        first.resume(placement).await;
        assert_eq!(first.on_disk(&regions[0]), Some(RegionState::Normal(later)));

        // The slower store makes no regions.
        let theirs = second.begun();
        second.resume(placement).await;
        assert!(theirs.iter().all(|region| second.on_disk(region).is_none()));
        node.stop().await;
    }
}
