//! The change feed's resolved timestamps. `tests/system/watch` has whole watches.

use esker_rpc::proto::feedpb::feed_request::Step;
use esker_rpc::proto::feedpb::{FeedRequest, Open, Poll, Subscribe};
use esker_rpc::service::{Caller, StoreService};

use crate::harness::*;

/// With overlapping slow commits, some commit is always unapplied.
#[test]
fn a_span_is_resolved_up_to_a_commit_that_is_slow_to_apply() {
    let (c, s) = Stores::three();
    let storage = c.storage(1);
    let step = |step| {
        let (cluster_id, step) = (storage.cluster_id(), Some(step));
        let request = FeedRequest { cluster_id, store_id: 1, step, ..FeedRequest::default() };
        c.run(async { storage.feed(request, Caller::default()).await }).expect("it is served").0
    };
    let since_ts = c.put("k", "old");
    c.env.hold(1);
    let proposed = s.propose(c.begin("k").one_phase(&[put("k", "new")]));
    c.start_background_tasks();
    step(Step::Open(Open::default()));
    let context = Some(s.context.clone());
    let subscribed =
        step(Step::Subscribe(Subscribe { context, span: 1, since_ts, ..Subscribe::default() }));
    assert_eq!(subscribed.region_error, None);
    let mut resolved = 0;
    c.until("the span is resolved", || {
        let updates = step(Step::Poll(Poll::default())).updates;
        resolved = updates.iter().map(|update| update.resolved_ts).max().unwrap_or(0);
        resolved > 0
    });
    c.env.heal();
    assert_eq!(resolved, proposed.ok().one_pc_commit_ts - 1);
}
