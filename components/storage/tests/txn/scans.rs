//! Scans that take longer than a time slice.

use esker_rpc::service::{Caller, Procedure, StoreService};
use futures_util::FutureExt;

use crate::harness::*;

/// No machine can skip this many keys in the first time slice of a read.
const MANY: usize = 30_000;

/// The pairs of a scan, and whether it finished on the caller's thread.
fn scanned(c: &Stores, s: &Endpoint, request: ScanRequest) -> (String, bool) {
    let request = ScanRequest { context: Some(s.context.clone()), ..request };
    c.run(async {
        let mut pending = c.storage(s.store).handle(request.into(), Caller::default());
        let at_once = (&mut pending).now_or_never();
        let is_short = at_once.is_some();
        let handled = match at_once {
            Some(handled) => handled,
            None => pending.await,
        };
        let response = ScanRequest::response(handled.unwrap().reply).unwrap();
        assert!(response.is_ok(), "{response:?}");
        (shown(&response.pairs), is_short)
    })
}

#[test]
fn a_scan_that_passes_many_versions_or_locks_leaves_its_callers_thread_and_misses_nothing() {
    for are_committed in [true, false] {
        let (c, s) = Stores::one();
        c.commit(&[put("a", "1"), put("k15000+", "2"), put("z", "3")]);
        let (before, t) = (c.ts(), c.begin("k00000"));
        let many: Vec<_> = (0..MANY).map(|number| put(&format!("k{number:05}"), "")).collect();
        s.ok(PrewriteRequest { try_one_pc: are_committed, ..t.prewrite(&many) });
        for (reverse, first, all) in
            [(false, "a=1", "a=1 k15000+=2 z=3"), (true, "z=3", "z=3 k15000+=2 a=1")]
        {
            let request = ScanRequest { reverse, ..scan(before) };
            let short = ScanRequest { limit: 1, ..request.clone() };
            assert_eq!(scanned(&c, &s, short), (first.into(), true));
            assert_eq!(scanned(&c, &s, request), (all.into(), false));
        }
    }
}

#[test]
fn a_reverse_scan_that_begins_above_its_region_is_refused() {
    let (c, _) = Stores::one();
    c.commit(&[put("a", "1"), put("z", "1")]);
    let (left, right) = c.split("m");
    let below = |upper| ScanRequest { start_key: bytes(upper), reverse: true, ..scan(c.ts()) };
    for upper in ["", "m\0", "zz"] {
        left.aborts(below(upper), "upper bound");
    }
    assert_eq!(shown(&left.ok(below("m")).pairs), "a=1");
    assert_eq!(shown(&right.ok(below("")).pairs), "z=1");
}
