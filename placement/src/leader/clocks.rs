//! The leader's readings of the nodes' clocks. Stores send theirs with their heartbeats, and the
//! other members are polled. The outputs are the [cluster's time](crate::time), for the stores, and
//! each clock's skew, for users.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use esker_model::{StoreId, Time};
use esker_rpc::proto::pdpb;

use super::LeaderState;
use crate::map::StoreState;
use crate::server::Shared;
use crate::time::{Clocks, ClusterTime, MAX_SKEW_MS};
use crate::tso::clock_guard::Reading;

/// How often the other members are asked for their clocks.
const MEMBER_INTERVAL: Duration = Duration::from_secs(10);
/// How long a new leader waits for the clocks of all stores. It is longer than the interval between
/// two heartbeats.
const STORE_WAIT_MS: u64 = 7_000;
/// How long the reading of a store that has fallen silent stays valid.
const MAX_READING_AGE_MS: u64 = 20_000;

/// The clock information in a store's last heartbeat.
#[derive(Clone, Copy, Debug)]
struct StoreClock {
    reading: Reading,
    /// How far the clock was ahead of the cluster's time as the store knew it. Unlike the reading, this does not
    /// depend on how long the heartbeat took.
    skew_ms: Option<i64>,
}

#[derive(Debug, Default)]
pub(super) struct Timekeeper {
    time: ClusterTime,
    /// The readings of the other members that responded to the last poll, with their addresses.
    /// `None` before the first poll.
    members: Option<Vec<(String, Reading)>>,
    /// The clocks of the stores that have a record.
    stores: BTreeMap<StoreId, StoreClock>,
}

/// Extrapolates a reading to `now`.
fn shown(reading: Reading, now: Time) -> u64 {
    reading.wall_ms.saturating_add(now.millis_since(reading.now))
}

fn difference(ms: u64, other_ms: u64) -> i64 {
    ms.wrapping_sub(other_ms).cast_signed()
}

/// Keeps the readings of the other members fresh.
pub(super) async fn read_members(shared: &Shared, leader_state: &LeaderState) -> Infallible {
    loop {
        let readings = shared.clock_readings().await;
        leader_state.timekeeper.lock().members = Some(readings);
        tokio::time::sleep(MEMBER_INTERVAL).await;
    }
}

impl LeaderState {
    /// Records a known store's clock from its heartbeat.
    pub(crate) fn record_clock(&self, stats: &pdpb::StoreStats) {
        // A store of release 0.2.0 reports whole seconds.
        let seconds = stats.interval.as_ref().map(|interval| interval.end_timestamp);
        if let Some(wall_ms) = stats.esker_clock_ms.or(seconds.map(|s| s.saturating_mul(1_000))) {
            let reading = Reading { now: self.clock.now(), wall_ms };
            let skew_ms = stats.esker_time_ms.map(|time_ms| difference(wall_ms, time_ms));
            let clock = StoreClock { reading, skew_ms };
            self.timekeeper.lock().stores.insert(StoreId(stats.store_id), clock);
        }
    }

    /// The cluster's time according to the latest readings, in milliseconds since 1970. `None`
    /// while there are too few readings.
    pub(crate) fn cluster_time_ms(&self) -> Option<u64> {
        let (stores, own_address) = (self.store_addresses(), self.own_address());
        let is_new = self.clock.awake().millis_since(self.began) < STORE_WAIT_MS;
        let timestamps_ms = self.time_ms();
        let mut keeper = self.timekeeper.lock();
        let Reading { now, wall_ms: own_ms } = Reading::of(&*self.clock);
        keeper.stores.retain(|_, clock| now.millis_since(clock.reading.now) < MAX_READING_AGE_MS);
        let members = keeper.members.as_ref()?;
        let mut clocks = Clocks { members: vec![own_ms], ..Clocks::default() };
        clocks.members.extend(members.iter().map(|(_, reading)| shown(*reading, now)));
        for (id, address) in &stores {
            if *address == own_address || members.iter().any(|(member, _)| member == address) {
                continue;
            }
            match keeper.stores.get(id) {
                Some(clock) => clocks.stores.push(shown(clock.reading, now)),
                None => clocks.awaited += usize::from(is_new),
            }
        }
        // A store that ran under the last leader has kept that leader's time.
        let kept_ms = keeper.stores.values().find_map(|clock| {
            Some(shown(clock.reading, now).saturating_sub_signed(clock.skew_ms?))
        });
        keeper.time.observe(now, &clocks, kept_ms.unwrap_or(timestamps_ms));
        keeper.time.at(now)
    }

    /// The addresses of the nodes whose clocks disagree with the cluster's time, and how many milliseconds each is
    /// ahead of it.
    pub fn clock_skews(&self) -> Vec<(String, i64)> {
        let (stores, own_address) = (self.store_addresses(), self.own_address());
        let (keeper, own) = (self.timekeeper.lock(), Reading::of(&*self.clock));
        let Some(time_ms) = keeper.time.at(own.now) else { return Vec::new() };
        let skew_of = |reading| difference(shown(reading, own.now), time_ms);
        let members = keeper.members.iter().flatten();
        let mut skews: BTreeMap<_, _> =
            members.map(|(address, reading)| (address.clone(), skew_of(*reading))).collect();
        for (id, address) in stores {
            if let Some(clock) = keeper.stores.get(&id) {
                skews.insert(address, clock.skew_ms.unwrap_or_else(|| skew_of(clock.reading)));
            }
        }
        skews.insert(own_address, skew_of(own));
        skews.into_iter().filter(|(_, ms)| ms.unsigned_abs() > MAX_SKEW_MS).collect()
    }

    /// The stores that have not left the cluster.
    fn store_addresses(&self) -> Vec<(StoreId, String)> {
        let cluster = self.cluster.read();
        let stores = cluster.stores.iter().map(|store| &store.descriptor);
        let stores = stores.filter(|store| store.state != StoreState::Tombstone);
        stores.map(|store| (store.id, store.address.clone())).collect()
    }

    fn own_address(&self) -> String {
        let own = self.state.members().into_iter().find(|member| member.id == self.state.me());
        own.map(|member| member.address).unwrap_or_default()
    }
}
