//! The cluster map: the stores and their states, and each region's keys, leader, and read and write
//! load.
//!
//! The inputs are the reports of stores and leaders, and the time. The outputs are lookups, and the
//! view on which the schedulers decide. Stores are durable: the caller writes them to the
//! replicated state first. For regions, the stores own the truth, and a new placement leader learns
//! it from one round of their heartbeats. Until then it serves clients from what its predecessor
//! knew: see [`RegionCache`].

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
