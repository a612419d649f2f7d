//! The store that a call is meant for. Its address may lead to another store by now, through a stale DNS record or
//! cache, and many requests name no store.

use axum::http::HeaderMap;
use esker_model::StoreId;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::service::StoreService;

const STORE_HEADER: &str = "esker-store-id";
const CLUSTER_HEADER: &str = "esker-cluster-id";

/// How the refusal of a call for another cluster ends.
#[doc(hidden)]
pub const OTHER_CLUSTER_ADVICE: &str = "check the client's placement addresses";

/// Names the only store that may serve a call.
#[doc(hidden)]
pub fn set_recipient(metadata: &mut MetadataMap, cluster_id: u64, store: StoreId) {
    metadata.insert(STORE_HEADER, store.0.into());
    metadata.insert(CLUSTER_HEADER, cluster_id.into());
}

/// Whether a store refused a call because it belongs to another cluster.
#[doc(hidden)]
pub fn is_from_other_cluster(status: &Status) -> bool {
    status.metadata().contains_key(CLUSTER_HEADER)
}

/// Refuses a call that is meant for another store.
pub(super) fn check(headers: &HeaderMap, service: &impl StoreService) -> Result<(), Status> {
    let named = |header: &str| headers.get(header)?.to_str().ok()?.parse::<u64>().ok();
    let Some(asked) = named(STORE_HEADER) else { return Ok(()) };
    let (store, cluster) = (service.store_id().0, service.cluster_id());
    let reason = match named(CLUSTER_HEADER) {
        _ if store == 0 => "the store of this node is not open yet; try again".to_owned(),
        Some(other) if cluster != 0 && other != cluster => {
            let mut status = Status::unavailable(format!(
                "this store belongs to cluster {cluster}, not {other}: {OTHER_CLUSTER_ADVICE}"
            ));
            status.metadata_mut().insert(CLUSTER_HEADER, cluster.into());
            return Err(status);
        }
        _ if asked != store => format!("this is store {store}, not {asked}"),
        _ => return Ok(()),
    };
    Err(Status::unavailable(reason))
}
