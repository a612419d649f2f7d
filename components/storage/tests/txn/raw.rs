//! Raw requests: expiry, repeated writes without a tag, and deletions and splits that would not do what was meant.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use esker_model::Clock;

use crate::harness::*;

fn raw_get(key: &str) -> RawGetRequest {
    RawGetRequest { key: bytes(key), ..Default::default() }
}

fn raw_set(key: &str, value: &str) -> RawPutRequest {
    RawPutRequest { value: bytes(value), ..raw_put(key, 0) }
}

fn delete_range(start: &str, end: &str) -> RawDeleteRangeRequest {
    RawDeleteRangeRequest { start_key: bytes(start), end_key: bytes(end), ..Default::default() }
}

/// The endpoint with its requests marked as retries, as client-go marks them.
fn again(endpoint: &Endpoint) -> Endpoint {
    endpoint.with(|context| context.is_retry_request = true)
}

#[test]
fn a_value_lives_its_whole_time_by_placements_time_and_not_by_the_stores_clock() {
    let (c, s) = Stores::one();
    let tell = |time_ms| c.storage(1).observe_time(time_ms, c.env.clock.now());
    // Late in a second, and two hours behind the store's wall clock.
    let began_ms = (c.env.clock.wall_s() - 7_200) * 1_000 + 500;
    // For a while after the time has stepped back, a time to live starts from the earlier reckoning.
    tell(began_ms - 31_000);
    c.env.clock.skip(Duration::from_secs(31));
    tell(began_ms);
    s.ok(raw_put("k", 100));
    tell(began_ms + 60_000);
    assert!(!s.ok(raw_get("k")).not_found);
    let stored = c.storage(1).store().engine().get(Cf::Default, b"k").unwrap().unwrap();
    let expiry_s = u64::from_be_bytes(stored[1..9].try_into().unwrap());
    assert!(expiry_s * 1_000 >= began_ms + 100_000, "{expiry_s} s after {began_ms} ms");
    c.env.clock.skip(Duration::from_secs(60));
    assert!(s.ok(raw_get("k")).not_found);
}

#[test]
fn a_store_that_does_not_know_the_time_judges_no_expiry_and_serves_other_values() {
    let (c, s) = Stores::one();
    s.ok(raw_put("brief", 100));
    s.ok(raw_put("lasting", 0));
    c.kill(1);
    c.env.placement_is_down.store(true, SeqCst);
    c.restart(1);
    c.elect();
    let s = c.at("brief");
    assert!(!s.ok(raw_get("lasting")).not_found);
    s.ok(raw_put("other", 0));
    assert!(s.refuses(raw_get("brief")).read_index_not_ready.is_some());
    assert!(s.refuses(raw_put("brief", 100)).read_index_not_ready.is_some());
    c.storage(1).observe_time(c.env.clock.wall_ms(), c.env.clock.now());
    assert!(!s.ok(raw_get("brief")).not_found);
}

#[test]
fn a_repeated_write_undoes_no_later_one_also_at_a_new_leader() {
    let (c, s) = Stores::three();
    let delete = RawDeleteRequest { key: bytes("d"), ..Default::default() };
    let (key, value) = (bytes("lock"), bytes("me"));
    let swap = RawCasRequest { key, value, previous_not_exist: true, ..Default::default() };
    s.ok(raw_set("p", "first"));
    s.ok(delete.clone());
    s.ok(delete_range("r", "s"));
    assert!(s.ok(swap.clone()).succeed);
    let s = c.transfer("p", 2);
    let repeat = again(&s);
    // While nothing has changed, a repeat is harmless.
    repeat.ok(raw_set("p", "first"));
    repeat.ok(delete.clone());
    repeat.ok(delete_range("r", "s"));
    for key in ["p", "d", "r1"] {
        s.ok(raw_set(key, "later"));
    }
    let errors = [
        repeat.send(raw_set("p", "first")).error,
        repeat.send(delete).error,
        repeat.send(delete_range("r", "s")).error,
        repeat.send(swap).error,
    ];
    assert!(errors.iter().all(|error| error.starts_with("outcome unknown")), "{errors:?}");
    assert_eq!(["p", "d", "r1"].map(|key| s.ok(raw_get(key)).value), ["later"; 3]);
    // Try a write whose first attempt was refused, and a new write that equals an earlier one.
    repeat.ok(raw_set("d", "new"));
    s.ok(raw_set("p", "first"));
    assert_eq!(["d", "p"].map(|key| s.ok(raw_get(key)).value), ["new", "first"]);
}

#[test]
fn a_repeat_waits_for_its_first_attempt_in_the_log() {
    let (c, s) = Stores::three();
    c.env.hold(1);
    let writes = [s.propose(raw_set("k", "first")), s.propose(raw_set("k", "later"))];
    let repeat = again(&s).propose(raw_set("k", "first"));
    c.env.release();
    writes.into_iter().for_each(|write| drop(write.ok()));
    assert!(repeat.response().error.starts_with("outcome unknown"));
    assert_eq!(s.ok(raw_get("k")).value, "later");
}

#[test]
fn a_repeated_put_renews_the_time_to_live() {
    let (c, s) = Stores::one();
    s.ok(raw_put("lease", 100));
    c.env.clock.skip(Duration::from_secs(60));
    again(&c.at("lease")).ok(raw_put("lease", 100));
    c.env.clock.skip(Duration::from_secs(60));
    assert!(!c.at("lease").ok(raw_get("lease")).not_found);
}

#[test]
fn a_raw_range_deletion_is_refused_while_the_range_has_transactional_keys() {
    let (c, s) = Stores::one();
    c.put("acme/orders/1", "1");
    s.ok(raw_put("acme/raw", 0));
    s.aborts(delete_range("acme/", "acme0"), "acme/orders/1 belongs to transactions");
    s.aborts(delete_range("acme/orders/1", "acme/orders/2"), "belongs to transactions");
    s.ok(delete_range("acme/orders/2", "acme/orders/3"));
    c.commit(&[op(Op::Del, "acme/orders/1")]);
    s.ok(delete_range("acme/", "acme0"));
    assert!(s.ok(raw_get("acme/raw")).not_found);
}

#[test]
fn a_split_at_many_keys_goes_on_at_the_next_leader() {
    let (c, s) = Stores::three();
    let split_keys = (0..300).map(|number| bytes(&format!("k{number:03}"))).collect();
    let (release, held) = tokio::sync::oneshot::channel();
    *c.env.second_split.lock() = Some(held);
    let split = s.start(SplitRegionRequest { split_keys, ..Default::default() });
    c.until("the first part is split", || c.env.second_split.lock().is_none());
    c.transfer("z", 2);
    release.send(()).unwrap();
    assert_eq!(split.ok().regions.len(), 301);
}
