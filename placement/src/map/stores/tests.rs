//! Tests of the store map.

use super::*;

fn descriptor(id: u64, address: &str) -> StoreDescriptor {
    StoreDescriptor { id: StoreId(id), address: address.to_owned(), ..StoreDescriptor::default() }
}

#[test]
fn an_address_belongs_to_one_store_until_that_is_a_tombstone() {
    let mut stores = StoreMap::default();
    stores.put(descriptor(1, "a:1"), Time::from_millis(0));
    let refused = stores.check_put(descriptor(2, "a:1"));
    assert!(matches!(refused, Err(PutStoreError::DuplicateAddress { holder: StoreId(1), .. })));
    // The same store comes back, first at the same address, then at another.
    assert!(stores.check_put(descriptor(1, "a:1")).is_ok());
    assert!(stores.check_put(descriptor(1, "b:1")).is_ok());
    let tombstone = StoreDescriptor { state: StoreState::Tombstone, ..descriptor(1, "a:1") };
    stores.put(tombstone, Time::from_millis(0));
    assert!(stores.check_put(descriptor(2, "a:1")).is_ok());
    assert_eq!(
        stores.check_put(descriptor(1, "c:1")),
        Err(PutStoreError::Tombstone { id: StoreId(1) })
    );
}

#[test]
fn a_restart_does_not_undo_that_a_store_is_being_drained() {
    let mut stores = StoreMap::default();
    let offline = StoreDescriptor { state: StoreState::Offline, ..descriptor(1, "a:1") };
    stores.put(offline, Time::from_millis(0));
    let again = stores.check_put(descriptor(1, "a:1")).unwrap();
    assert_eq!(again.state, StoreState::Offline);
}

#[test]
fn a_store_with_an_older_stamp_is_refused() {
    let stamp = |generation, start, log_sequence| StoreStamp {
        lineage: 9,
        generation,
        start,
        log_sequence,
    };
    let store = |stamp| StoreDescriptor { stamp, ..descriptor(1, "a:1") };
    let mut stores = StoreMap::default();
    stores.put(store(stamp(4, 77, 100)), Time::from_millis(0));
    let stats = StoreStats { log_sequence: 500, ..StoreStats::default() };
    stores.heartbeat(StoreId(1), stats, Time::from_millis(1), 1).unwrap();
    assert!(stores.check_put(store(stamp(5, 78, 500))).is_ok());
    assert!(stores.check_put(store(stamp(4, 77, 500))).is_ok(), "reported twice");
    let heartbeat = |generation, start| {
        let stats = StoreStats { start, generation, ..StoreStats::default() };
        stores.check_start(StoreId(1), &stats)
    };
    let other = Err(PutStoreError::OtherStart { id: StoreId(1) });
    assert_eq!(heartbeat(4, 77), Ok(()));
    assert_eq!(heartbeat(3, 76), other, "an earlier process that goes on");
    assert_eq!(heartbeat(4, 76), other, "started twice from one copy");
    assert_eq!(heartbeat(5, 78), Ok(()), "what placement has forgotten");
    for (older, why) in [
        (stamp(3, 70, 500), "an earlier start"),
        (stamp(4, 79, 500), "the same start, counted on from a copy"),
        (stamp(5, 78, 499), "a copy made while the store ran"),
        (StoreStamp { lineage: 8, ..stamp(5, 78, 500) }, "another directory"),
        (StoreStamp::default(), "a store that does not say"),
    ] {
        let refused = stores.check_put(store(older));
        assert!(matches!(refused, Err(PutStoreError::OlderCopy { .. })), "{why}");
    }
}

#[test]
fn a_store_that_lost_its_data_is_replaced_only_when_silent_and_by_a_new_store() {
    let mut stores = StoreMap::default();
    stores.put(descriptor(1, "a:1"), Time::from_millis(0));
    stores.put(descriptor(2, "b:1"), Time::from_millis(0));
    let new_store = descriptor(7, "a:1");
    let early = stores.check_replace(&new_store, Time::from_millis(REPLACED_AFTER_MS - 1));
    assert!(matches!(early, Err(PutStoreError::StillAlive { .. })));
    let replaced =
        stores.check_replace(&new_store, Time::from_millis(REPLACED_AFTER_MS)).unwrap().unwrap();
    assert_eq!((replaced.id, replaced.state), (StoreId(1), StoreState::Tombstone));
    // A known store replaces no other, and a free address has no store to replace.
    let known = descriptor(2, "a:1");
    assert_eq!(stores.check_replace(&known, Time(u64::MAX)), Ok(None));
    assert_eq!(stores.check_replace(&descriptor(7, "c:1"), Time(u64::MAX)), Ok(None));
}

#[test]
fn the_only_store_is_not_replaced() {
    let mut stores = StoreMap::default();
    stores.put(descriptor(1, "a:1"), Time::from_millis(0));
    let gone = StoreDescriptor { state: StoreState::Tombstone, ..descriptor(2, "b:1") };
    stores.put(gone, Time::from_millis(0));
    let refused = stores.check_replace(&descriptor(7, "a:1"), Time(u64::MAX));
    assert!(matches!(refused, Err(PutStoreError::OnlyStore { holder: StoreId(1), .. })));
}

#[test]
fn the_silence_of_a_store_carries_over_to_the_next_leader() {
    let config = StoreConfig { disconnected_after_ms: 20_000, down_after_ms: 1_800_000 };
    let liveness = |heartbeat_ms: u64, newest_ms: u64, after: u64| {
        let mut stores = StoreMap::default();
        stores.resume(descriptor(1, "a:1"), heartbeat_ms, newest_ms, Time::from_millis(5));
        let store = stores.get(StoreId(1)).unwrap();
        StoreMap::liveness(store, &config, Time::from_millis(5 + after))
    };
    const DAY_MS: u64 = 86_400_000;
    // Its later heartbeats may not have been made durable.
    assert_eq!(liveness(DAY_MS, DAY_MS + 79_999, 0), Liveness::Alive);
    assert_eq!(liveness(DAY_MS, DAY_MS + 80_000, 0), Liveness::Disconnected);
    // A silence that only an earlier leader recorded does not make the store down.
    assert_eq!(liveness(DAY_MS, 2 * DAY_MS, 19_999), Liveness::Disconnected);
    assert_eq!(liveness(DAY_MS, 2 * DAY_MS, 20_000), Liveness::Down);
    // All stores were equally silent, because no leader listened.
    assert_eq!(liveness(DAY_MS, DAY_MS, 19_999), Liveness::Alive);
    // A store that never sent a heartbeat.
    assert_eq!(liveness(0, DAY_MS, 19_999), Liveness::Alive);
    let mut stores = StoreMap::default();
    stores.resume(descriptor(1, "a:1"), DAY_MS, 2 * DAY_MS, Time::from_millis(5));
    assert!(
        stores.take_unsaved(StoreId(1), Time::from_millis(5)),
        "a new leader writes it down at once"
    );
    // Nothing is placed on the store before it has reported to this leader.
    assert_eq!(stores.health(StoreId(1), &config, Time::from_millis(5)), StoreHealth::Silent);
    stores.heartbeat(StoreId(1), StoreStats::default(), Time::from_millis(6), 2 * DAY_MS);
    assert_eq!(stores.get(StoreId(1)).unwrap().silent_ms(Time::from_millis(7)), 1);
    assert_eq!(stores.health(StoreId(1), &config, Time::from_millis(7)), StoreHealth::Good);
}

#[test]
fn a_corrupt_store_is_left_at_once() {
    let mut stores = StoreMap::default();
    stores.put(descriptor(1, "a:1"), Time::from_millis(0));
    let stats = StoreStats { corruption: "000012.sst".to_owned(), ..StoreStats::default() };
    stores.heartbeat(StoreId(1), stats, Time::from_millis(1), 1).unwrap();
    let health = stores.health(StoreId(1), &StoreConfig::default(), Time::from_millis(2));
    assert!(health.must_be_left() && !health.is_live());
}

#[test]
fn a_live_store_is_not_force_removed() {
    let mut stores = StoreMap::default();
    stores.put(descriptor(1, "a:1"), Time::from_millis(0));
    stores.heartbeat(StoreId(1), StoreStats::default(), Time::from_millis(5_000), 1).unwrap();
    let to_tombstone = |now| stores.get(StoreId(1)).unwrap().to_tombstone(Time::from_millis(now));
    let silent_ms = 9_999;
    let (address, holder) = ("a:1".to_owned(), StoreId(1));
    let lives = PutStoreError::StillAlive { address, holder, silent_ms };
    assert_eq!(to_tombstone(14_999), Err(lives));
    assert_eq!(to_tombstone(15_000).unwrap().state, StoreState::Tombstone);
}

#[test]
fn a_silent_store_is_first_disconnected_then_down() {
    let config = StoreConfig { disconnected_after_ms: 100, down_after_ms: 1_000 };
    let mut stores = StoreMap::default();
    stores.put(descriptor(1, "a:1"), Time::from_millis(50));
    let at = |stores: &StoreMap, now| stores.health(StoreId(1), &config, Time::from_millis(now));
    assert_eq!(at(&stores, 149), StoreHealth::Good);
    assert_eq!(at(&stores, 150), StoreHealth::Silent);
    assert_eq!(at(&stores, 1_050), StoreHealth::Down);
    stores.heartbeat(StoreId(1), StoreStats::default(), Time::from_millis(1_100), 7);
    assert_eq!(at(&stores, 1_101), StoreHealth::Good);
    assert_eq!(stores.health(StoreId(2), &config, Time::from_millis(0)), StoreHealth::Gone);
}

#[test]
fn the_clocks_of_stores_that_respond_are_known() {
    let (mut stores, config) = (StoreMap::default(), StoreConfig::default());
    let at = Time::from_millis;
    for (id, clock_s) in [(1, 1_000), (2, 0), (3, 77)] {
        stores.put(descriptor(id, &format!("{id}:1")), at(0));
        let stats = StoreStats { clock_s, ..StoreStats::default() };
        stores.heartbeat(StoreId(id), stats, at(0), 1).unwrap();
    }
    assert_eq!(stores.clocks(&config, at(5)), [1_000_005, 77_005]);
    let stats = StoreStats { clock_s: 99, ..StoreStats::default() };
    stores.heartbeat(StoreId(3), stats, at(15_000), 1).unwrap();
    assert_eq!(stores.clocks(&config, at(20_000)), [104_000]);
}

#[test]
fn stores_that_wait_to_be_written_down_are_written_together_and_once() {
    let (mut stores, now) = (StoreMap::default(), Time::from_millis(5));
    for id in 1..=4 {
        stores.put(descriptor(id, &format!("{id}:1")), now);
    }
    for id in [1, 2, 4].map(StoreId) {
        assert!(stores.take_unsaved(id, now) && !stores.take_unsaved(id, now));
    }
    assert_eq!(stores.take_due(StoreId(3), 9), []);
    assert_eq!(stores.take_due(StoreId(2), 2), [2, 1].map(StoreId));
    assert_eq!(stores.take_due(StoreId(1), 9), []);
    assert_eq!(stores.take_due(StoreId(4), 9), [StoreId(4)]);
}
