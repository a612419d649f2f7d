//! The cluster map: which stores exist and their states, which region holds which keys and which peer
//! leads it, and how much it is read and written.
//!
//! Flows in: what stores and leaders report, and the time. Flows out: lookups, and the view that the
//! schedulers decide on. Stores are durable, and the caller writes them to the replicated state first. Of
//! the regions the stores own the truth, and a new leader of the placement driver learns it from their
//! heartbeats within one round. Until then it serves clients from what the leader before it knew: see
//! [`RegionCache`].

pub mod bounds;
mod conflicts;
mod descriptor;
mod flows;
mod loads;
mod location;
mod region_cache;
mod regions;
mod stores;

pub use conflicts::Conflict;
pub use descriptor::{Label, StoreDescriptor, StoreSettings, StoreStamp, StoreState};
pub use flows::{BUSY_THRESHOLD, Flow, Flows, MeasuredFlows, Measurement};
pub use loads::StoreLoad;
pub use location::{Place, Proximity, Site, SiteError};
pub use region_cache::{RegionCache, bare};
pub(crate) use regions::scan_ranges;
pub use regions::{CLAIM_MS, Gap, History, RefusedReport, RegionMap, StaleReport};
pub use stores::{Liveness, PutStoreError, Store, StoreConfig, StoreHealth, StoreMap, StoreStats};
