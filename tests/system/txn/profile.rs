//! The statistics of transactions, the slow log and the spans of operations.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use esker::{ClientError, Transaction, TxnOptions};
use parking_lot::Mutex;
use serde_json::Value;
use tracing_subscriber::fmt::format::FmtSpan;

use super::world::World;
use crate::common::process::MAX_WAIT;
use crate::common::{eventually, in_own_process};

/// The lines of this process's log.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<Value>>>);

impl Write for Log {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        self.0.lock().push(serde_json::from_slice(line)?);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn install(filter: &str) -> Log {
        let log = Log::default();
        let writer = log.clone();
        let builder = tracing_subscriber::fmt().json().with_env_filter(filter);
        builder.with_span_events(FmtSpan::NEW).with_writer(move || writer.clone()).init();
        log
    }

    fn with_message(&self, message: &str) -> Vec<Value> {
        self.0.lock().iter().filter(|line| line["fields"]["message"] == message).cloned().collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_transaction_names_the_lock_while_it_waits_and_when_it_ends() {
    in_own_process(async {
        let (log, world) = (Log::install("info"), World::start().await);
        let quiet = world.client.with_slow_threshold(Duration::MAX);
        let mut holder = quiet.begin_pessimistic().await.expect("it begins");
        holder.lock(["a/\n"]).await.expect("it is free");
        let holder_ts = holder.start_ts();
        let release = async {
            let seen =
                async || log.with_message("still waiting for a lock").pop().ok_or("no".into());
            let waiting = eventually("the wait is logged", MAX_WAIT, seen).await;
            assert_eq!(waiting["fields"]["key"], "a/\\x0A");
            assert_eq!(waiting["fields"]["holder"], holder_ts.0);
            holder.rollback().await.expect("the lock is released");
        };
        let work = async |txn: &mut Transaction| txn.put("a/\n", "v").await;
        let run = world.client.run_with_stats(TxnOptions::default(), work);
        let ((ended, stats), ()) = tokio::join!(run, release);
        ended.expect("it commits");

        let wait = &stats.lock_waits[0];
        assert_eq!((&wait.key[..], wait.holder), (&b"a/\n"[..], holder_ts));
        assert!(
            wait.waited >= Duration::from_secs(1) && stats.locks > stats.total / 2,
            "{stats:?}"
        );
        let slow = log.with_message("slow transaction");
        let [slow] = &slow[..] else { panic!("not one event: {slow:?}") };
        assert_eq!(slow["level"], "WARN");
        let fields = &slow["fields"];
        assert_eq!(fields["lock_key"], "a/\\x0A");
        assert_eq!(fields["lock_holder"], holder_ts.0);
        assert_eq!(fields["attempts"], stats.attempts);
        assert_eq!(fields["locks_ms"], stats.locks.as_millis() as u64);
        let page = crate::manual::read("docs/layer-testing.md");
        for field in fields.as_object().expect("fields").keys().filter(|it| *it != "message") {
            assert!(page.contains(&format!("`{field}`")), "the manual lacks {field}");
        }
        world.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_wait_names_its_holder_and_each_step_has_its_time() {
    let world = World::start().await;
    let mut txn = world
        .client
        .begin(TxnOptions { async_commit: false, ..TxnOptions::default() })
        .await
        .expect("it begins");
    txn.get("a/read").await.expect("it is read");
    assert!(txn.stats().prewrite.is_zero());
    txn.put("m/written", "v").await.expect("it is kept");
    txn.put("t/written", "v").await.expect("it is kept");
    let (commit, stats) = txn.commit_with_stats().await;
    assert_eq!((stats.commit_ts, stats.attempts), (Some(commit.expect("it commits")), 1));
    let steps = [stats.timestamps, stats.reads, stats.validation, stats.prewrite, stats.commit];
    assert!(!steps.contains(&Duration::ZERO), "{stats:?}");
    assert_eq!(steps.iter().sum::<Duration>() + stats.other, stats.total);

    let mut holder = world.client.begin_pessimistic().await.expect("it begins");
    holder.lock(["a/k"]).await.expect("it is free");
    let (holder_ts, mut waiter) =
        (holder.start_ts(), world.client.begin_pessimistic().await.expect("it begins"));
    let release = async {
        tokio::time::sleep(Duration::from_millis(600)).await;
        holder.rollback().await
    };
    tokio::try_join!(waiter.lock(["a/k"]), release).expect("the lock changes hands");
    let holders: Vec<_> = waiter.stats().lock_waits.iter().map(|wait| wait.holder).collect();
    assert_eq!(holders, [holder_ts]);
    drop(waiter);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_and_transactional_operations_are_spans() {
    in_own_process(async {
        let (log, world) = (Log::install("esker::client=debug"), World::start().await);
        let db = &world.client;
        db.kv().put("raw\x1b", "secret").await.expect("it is written");
        db.kv().get("raw\x1b").await.expect("it is read");
        let run = db.run(async |txn| {
            txn.get("a/k").await?;
            txn.range("m".."n").to_vec().await?;
            txn.put("a/k", "secret").await?;
            Ok::<_, ClientError>(txn.start_ts())
        });
        let start = run.await.expect("it commits");
        db.snapshot(start).partitions("m".."n").await.expect("they are listed");
        db.resolve_outcome(start, "a/k").await.expect("it is settled");

        let spans = log.with_message("new");
        let has = |name: &str| spans.iter().any(|line| line["span"]["call"] == name);
        let of_key =
            |key: &str| spans.iter().filter(|line| line["span"]["key"] == key).collect::<Vec<_>>();
        for name in ["kv.put", "kv.get", "txn.begin", "txn.get", "scan", "txn.commit"] {
            assert!(has(name), "no span {name} in {spans:?}");
        }
        assert!(has("snapshot.partitions") && has("txn.resolve_outcome"), "{spans:?}");
        assert_eq!(of_key("raw\\x1B").len(), 2);
        let get = of_key("a/k")[0];
        assert_eq!(get["span"]["start_ts"], start.0);
        assert_eq!(get["spans"][0]["name"], "transaction");
        assert!(!format!("{spans:?}").contains("secret"));
        world.stop().await;
    })
    .await;
}
