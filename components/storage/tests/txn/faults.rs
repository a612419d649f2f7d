//! Faults of a store: read errors, which are reported where every client looks, and writes that hang.

use esker_model::memcomparable;
use esker_rpc::service::{Caller, Procedure, StoreService};
use futures_util::FutureExt;

use crate::harness::*;

#[test]
fn an_unreadable_lock_is_a_final_region_error_and_no_verdict_on_its_transaction() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    c.plant(&s, Cf::Lock, memcomparable::encode(b"k"), bytes("no lock"));
    let errors = [
        s.refuses(t.secondaries(&["k"])),
        s.refuses(t.status(c.ts())),
        s.refuses(t.one_phase(&[put("k", "1")])),
        s.refuses(t.commit(&["k"], c.ts())),
        s.refuses(t.rollback(&["k"])),
        s.refuses(t.at(t.start).unlock(&["k"])),
        s.refuses(t.resolve(0)),
        s.refuses(get("k", c.ts())),
        s.refuses(scan(c.ts())),
    ];
    for error in errors {
        assert!(error.message.contains("malformed"), "{error:?}");
        assert!(error.raft_entry_too_large.is_some(), "{error:?}");
    }
}

#[test]
fn a_checksum_over_an_unreadable_value_is_a_final_region_error() {
    let (c, s) = Stores::one();
    c.plant(&s, Cf::Default, bytes("k"), Bytes::from_static(b"\x7fno value"));
    let request = RawChecksumRequest {
        context: Some(s.context.clone()),
        ranges: vec![KeyRange::default()],
        ..Default::default()
    };
    let handled = c.run(async { c.storage(1).handle(request.into(), Caller::default()).await });
    let response = RawChecksumRequest::response(handled.unwrap().reply).unwrap();
    let error = response.region_error.expect("client-go reads nothing else");
    assert!(error.raft_entry_too_large.is_some() && error.message == response.error, "{error:?}");
}

#[test]
fn retries_on_a_key_whose_write_hangs_leave_quota_for_other_keys() {
    let value = "v".repeat(4 << 20);
    check_quota_beside(32, |c| c.begin("k").prewrite(&[put("k", &value)]));
}

#[test]
fn a_caller_that_ceases_to_poll_holds_up_no_other_on_its_key() {
    let (c, s) = Stores::three();
    c.start_background_tasks();
    c.put("k", "1");
    c.env.hold(1);
    let prewrite = c.begin("k").one_phase(&[put("k", "2")]);
    let request = PrewriteRequest { context: Some(s.context.clone()), ..prewrite };
    let mut stalled = c.storage(1).handle(request.into(), Caller::default());
    c.run(async {
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let before = tasks();
        assert!((&mut stalled).now_or_never().is_none());
        assert_eq!(tasks(), before, "it runs inline");
    });
    c.env.release();
    c.until("its write is applied", || c.stored(1, Cf::Write).len() == 2);

    c.put("k", "3");
    let response = PrewriteRequest::response(c.run(stalled).unwrap().reply).unwrap();
    assert_eq!(s.ok(get("k", response.one_pc_commit_ts)).value, "2");
}

#[test]
fn raw_writes_of_a_key_whose_write_hangs_leave_quota_for_other_keys() {
    let keys = (0..15).map(|number| format!("{number:08000}").into()).chain([bytes("k")]);
    let pair = |key: Bytes| KvPair { key, value: bytes("raw"), ..Default::default() };
    let request = RawBatchPutRequest { pairs: keys.map(pair).collect(), ..Default::default() };
    check_quota_beside(1_100, |_| request.clone());
}

/// Checks that another key can be written while a write of `k` hangs, and enough retries wait on
/// `k` to fill the quota.
fn check_quota_beside<P: Procedure<Response: HasErrors>>(
    count: usize,
    retry: impl Fn(&Stores) -> P,
) {
    let (c, s) = Stores::three();
    c.env.hold(1);
    let first = s.propose(c.begin("k").one_phase(&[put("k", "1")]));
    let retries: Vec<_> = (0..count).map(|_| s.start(retry(&c))).collect();
    c.until("half of them are refused", || {
        retries.iter().filter(|it| it.is_finished()).count() >= count / 2
    });
    let other = s.propose(c.begin("other").one_phase(&[put("other", &"v".repeat(5 << 20))]));
    retries.into_iter().filter(|retry| !retry.is_finished()).for_each(|retry| retry.cancel());
    c.env.release();
    first.ok();
    other.ok();
}
