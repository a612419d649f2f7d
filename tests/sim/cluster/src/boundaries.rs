//! The boundary check: every region that can hold a transactional key shows boundaries that
//! transactional clients can decode.
//!
//! The check asks placement and the stores as such a client does, and compares the responses with the stored
//! regions. It does not use the rounding that it checks.

use std::time::Duration;

use bytes::Bytes;
use esker_model::Region;
use esker_model::memcomparable::{decode, encode};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::kvrpcpb::{Context, GetRequest};
use esker_rpc::proto::metapb;
use esker_rpc::proto::pdpb::{self, pd_client::PdClient};
use esker_rpc::service::{Procedure, StoreService};
use tokio::time::{sleep, timeout};

use crate::history::short;
use crate::network::{CLIENTS, Host};
use crate::operator::connect;
use crate::settle::Regions;
use crate::world::{Environment, World};

const HOST: Host = Host(CLIENTS + 89);
/// How long placement may take to serve all lookups, and the pause after a failed one.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How many leading bytes of a boundary are used to make probe keys around it.
const PROBE_BYTES: usize = 20;

/// Checks a converged cluster.
pub async fn check(world: &mut World, regions: &Regions) {
    let env = world.env.clone();
    let keys = probes(regions);
    let asking = async {
        loop {
            match look_up(&env, &keys).await {
                Ok(shown) => return shown,
                Err(error) => env.journal.trace("boundaries", error),
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    let verdict = match world.drive(timeout(LOOKUP_TIMEOUT, asking)).await {
        Ok(mut shown) => {
            shown.extend(in_errors(world, regions).await);
            shown.iter().try_for_each(|shown| compare(shown, regions, &keys))
        }
        Err(_) => Err("placement does not respond".to_owned()),
    };
    if let Err(what) = verdict {
        env.journal.violated("transactional clients decode every boundary", what);
    }
}

/// Encoded keys on both sides of every boundary.
fn probes(regions: &Regions) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for start in regions.iter().map(|region| region.range.start()) {
        let plain = decode(start).unwrap_or_else(|| start.to_vec());
        for length in 0..=plain.len().min(PROBE_BYTES) {
            let prefix = &plain[..length];
            keys.extend([&b""[..], b"\0", b"\xff"].map(|tail| encode(&[prefix, tail].concat())));
        }
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Looks up the regions of all keys with each kind of lookup: scan, by key, and previous region.
async fn look_up(env: &Environment, keys: &[Bytes]) -> Result<Vec<metapb::Region>, String> {
    let placement = connect(env, HOST).await;
    let dialer = Dialer::new(env.network.from(HOST));
    let mut pd = PdClient::new(dialer.connect(&placement.leader_address()).await?);
    let cluster_id = placement.cluster_id();
    let header = Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
    let failed = |status: tonic::Status| status.to_string();
    let scan = pdpb::ScanRegionsRequest {
        header: header.clone(),
        start_key: encode(b""),
        ..Default::default()
    };
    let mut shown = pd.scan_regions(scan).await.map_err(failed)?.into_inner().region_metas;
    let holds = |region: &metapb::Region, key: &Bytes| {
        region.start_key <= *key && (region.end_key.is_empty() || *key < region.end_key)
    };
    let mut asked = Vec::new();
    for key in keys {
        let holder = shown.iter().find(|region| holds(region, key));
        let id = holder.ok_or_else(|| format!("no region has {}", short(key)))?.id;
        if asked.last().is_none_or(|(last, _)| *last != id) {
            asked.push((id, key.clone()));
        }
    }
    for (_, region_key) in asked {
        let get =
            pdpb::GetRegionRequest { header: header.clone(), region_key, ..Default::default() };
        shown.extend(pd.get_region(get.clone()).await.map_err(failed)?.into_inner().region);
        shown.extend(pd.get_prev_region(get).await.map_err(failed)?.into_inner().region);
    }
    Ok(shown)
}

/// The regions that stores return in the epoch error for a transactional request without an epoch.
async fn in_errors(world: &mut World, regions: &Regions) -> Vec<metapb::Region> {
    let stores: Vec<_> =
        world.machines.values().filter_map(|machine| machine.store_slot.get()).collect();
    let mut shown = Vec::new();
    for region in regions {
        let Some(store) = stores.iter().find(|of| region.peer_on(of.store_id()).is_some()) else {
            continue;
        };
        let context = Some(Context { region_id: region.id.0, ..Default::default() });
        let get = GetRequest { context, key: "k".into(), version: 1, ..Default::default() };
        let reply = world.drive(store.handle(get.into(), Default::default())).await;
        let error =
            reply.ok().and_then(|response| GetRequest::response(response.reply)?.region_error);
        let mismatch = error.and_then(|error| error.epoch_not_match);
        shown.extend(mismatch.into_iter().flat_map(|mismatch| mismatch.current_regions));
    }
    shown
}

/// Checks that a region's boundaries decode, and enclose the same encoded keys as the stored ones.
fn compare(shown: &metapb::Region, regions: &Regions, keys: &[Bytes]) -> Result<(), String> {
    let id = shown.id;
    for bound in [&shown.start_key, &shown.end_key] {
        if !bound.is_empty() && decode(bound).is_none() {
            return Err(format!("region {id} shows the boundary {}", short(bound)));
        }
    }
    let shown = Region::try_from(shown.clone()).map_err(|error| error.to_string())?;
    // A region may have been split or merged since the cluster had converged.
    let stored = regions.iter().find(|of| of.id == shown.id && of.epoch.is_same_range(shown.epoch));
    let Some(stored) = stored else { return Ok(()) };
    match keys.iter().find(|key| shown.contains(key) != stored.contains(key)) {
        Some(key) => Err(format!("region {id} is shown otherwise than stored at {}", short(key))),
        None => Ok(()),
    }
}
