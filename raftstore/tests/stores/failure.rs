//! Tests of a store that fails while its threads run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use esker_model::{Clock, RegionId, StoreId, SystemClock, Time};
use esker_raftstore::{Parts, RequestError, Store};

use super::cluster::{Cluster, config, value};
use super::test_outbox::Sent;

/// A clock that, once it is broken, panics on the threads whose names begin with `thread`.
struct BreakingClock {
    clock: SystemClock,
    thread: &'static str,
    is_broken: AtomicBool,
}

impl Clock for BreakingClock {
    fn now(&self) -> Time {
        let is_here = std::thread::current().name().is_some_and(|it| it.starts_with(self.thread));
        assert!(!(is_here && self.is_broken.load(SeqCst)), "the clock is broken");
        self.clock.now()
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }
}

#[tokio::test]
async fn after_a_panic_on_a_thread_a_store_serves_nothing_and_opens_again() {
    for thread in ["region-", "log-writer", "flush"] {
        let mut cluster = Cluster::new(1);
        cluster.put("a", "1");
        let region = cluster.region_of(b"a");
        cluster.crash(1);

        let (store, config) = (StoreId(1), config());
        let ((kv, log), failure) = (cluster.engines(store), config.failure.clone());
        let is_broken = AtomicBool::new(false);
        let clock = Arc::new(BreakingClock { clock: SystemClock::new(), thread, is_broken });
        let (snapshots, outbox) = ("/snap".into(), Arc::new(Sent::default()));
        let parts = Parts { store, kv, log, snapshots, config, outbox, clock: clock.clone() };
        let running = Store::open(parts).unwrap().start().unwrap();
        let (handle, context) = (running.handle(), Cluster::context(&region));
        let put = |text| handle.write(region.id, context, vec![Cluster::put_of("b", text)]);
        while put("acknowledged").await.is_err() {}
        let view = handle.snapshot(region.id, context).await.unwrap();
        assert_eq!(value(&view, "a").as_deref(), Some("1"));
        drop(view);

        clock.is_broken.store(true, SeqCst);
        drop(put("acknowledged").start());
        let message = failure.wait().await.to_string();
        assert!(message.starts_with("store 1 stops: ") && message.contains("the clock is broken"));
        assert_eq!(handle.lease_term(RegionId(1)), None);
        assert!(handle.snapshot(region.id, context).await.is_err());
        assert!(matches!(put("too late").await, Err(RequestError::Stopped { .. })));
        running.stop();

        cluster.start(store);
        assert_eq!(cluster.get("b").as_deref(), Some("acknowledged"), "{thread}");
    }
}
