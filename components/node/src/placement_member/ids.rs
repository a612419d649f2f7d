//! The ids of the placement group's region and of its members' stores.

use esker_model::{RegionId, StoreId};
use esker_placement::MemberId;

/// The placement group's only region.
pub const REGION: RegionId = RegionId(1);
/// Store ids of placement members have the top bit set, so they never equal those of data stores.
const MEMBER_STORE_BIT: u64 = 1 << 63;

pub fn store_of(member: MemberId) -> StoreId {
    StoreId(MEMBER_STORE_BIT | member.0)
}

pub fn member_of(store: StoreId) -> MemberId {
    MemberId(store.0 & !MEMBER_STORE_BIT)
}

/// Whether this is the store of a placement member, of any group.
pub fn is_member_store(store: StoreId) -> bool {
    store.0 & MEMBER_STORE_BIT != 0
}
