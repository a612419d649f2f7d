//! Callers that are cancelled, or that stop polling because their client does not read its stream.

use std::time::Duration;

use crate::harness::*;

#[test]
fn a_cancelled_raw_write_keeps_transactions_off_its_key_until_it_is_applied() {
    let (c, s) = Stores::three();
    c.env.hold(1);
    s.propose(raw_put("k", 0)).cancel();
    let commit = c.begin("k").one_phase(&[put("k", "1")]);
    assert!(s.refuses(commit.clone()).server_is_busy.is_some());
    c.env.release();
    c.until("it is applied", || c.stored(1, Cf::Default) == ["k"]);
    s.aborts(commit, "use a raw client");
}

#[test]
fn the_values_of_cancelled_raw_writes_are_removed_when_they_expire() {
    for is_swap in [false, true] {
        let (c, s) = Stores::three();
        c.env.hold(1);
        if is_swap {
            let (key, previous_not_exist) = (bytes("k"), true);
            s.propose(RawCasRequest { key, previous_not_exist, ttl: 2, ..Default::default() })
                .cancel();
        } else {
            s.propose(raw_put("k", 2)).cancel();
        }
        c.env.release();
        c.until("it is applied", || c.stored(1, Cf::Default) == ["k"]);
        c.env.clock.skip(Duration::from_secs(3));
        c.start_background_tasks();
        c.until("it is removed", || c.stored(1, Cf::Default).is_empty());
    }
}

#[test]
fn a_raw_write_whose_client_stops_reading_holds_up_no_commit() {
    let (c, s) = Stores::three();
    let txn = c.begin("k");
    c.env.hold(1);
    let prewrite = s.propose(txn.prewrite(&[put("k", "1")]));
    let _stalled = s.stall(raw_put("k", 0));
    c.env.release();
    prewrite.ok();
    s.ok(txn.commit(&["k"], c.ts()));
    assert_eq!(s.value("k", c.ts()), "1");
}

#[test]
fn a_stalled_raw_write_frees_its_key_when_it_is_applied() {
    let (c, s) = Stores::three();
    c.env.hold(1);
    let _stalled = s.stall(raw_put("k", 0));
    c.env.release();
    c.until("it is applied", || c.stored(1, Cf::Default) == ["k"]);
    s.ok(RawDeleteRequest { key: bytes("k"), ..Default::default() });
    c.put("k", "1");
}
