//! Locks and elections of `esker::concurrency`.

use std::time::Duration;

use esker::ErrorKind;
use esker::concurrency::{Election, Session};
use parking_lot::Mutex;

use super::*;

const TTL: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_has_one_holder_at_a_time_and_its_tokens_rise() {
    let cluster = embedded(1).await;
    let session = Session::new(cluster.placement(), TTL).await.unwrap();
    let tokens = Mutex::new(Vec::new());
    let hold = async |_| {
        let lock = session.lock("name").await?;
        tokens.lock().push(lock.token());
        assert!(session.try_lock("name").await?.is_none());
        assert_eq!(tokens.lock().last(), Some(&lock.token()));
        lock.unlock().await
    };
    try_join_all((0..10).map(hold)).await.unwrap();
    assert!(tokens.lock().is_sorted_by(|a, b| a < b));

    // A call that is dropped leaves the queue, and so does a lock, also outside of the runtime.
    let held = session.try_lock("name").await.unwrap().expect("it is free");
    assert!(tokio::time::timeout(Duration::from_millis(50), session.lock("name")).await.is_err());
    std::thread::spawn(move || drop(held)).join().unwrap();
    let lock =
        tokio::time::timeout(TTL / 2, session.lock("name")).await.expect("it is free").unwrap();

    let delete = DeleteRangeRequest { key: lock.key().clone(), ..Default::default() };
    Etcd::connect(cluster.placement_address()).await.kv().delete_range(delete).await.unwrap();
    tokio::time::timeout(TTL / 2, lock.lost()).await.expect("the holder is told");
    session.clone().close().await.unwrap();
    assert_eq!(session.lock("name").await.unwrap_err().kind(), ErrorKind::NotFound);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_and_its_successor_outlive_placements_leader() {
    let mut cluster = Cluster::of(Nodes::new(3, 3)).await;
    let placement = cluster.operator.placement().clone();
    let election = Election::new(&placement, "name");
    let (one, two) = (
        Session::new(&placement, TTL).await.unwrap(),
        Session::new(&placement, TTL).await.unwrap(),
    );
    let first = election.campaign(&one, "one").await.unwrap();
    let known = election.leader().await.unwrap().expect("it has won");
    assert!(known.value == "one" && known.token == first.token());
    let resigning = async {
        let leader = cluster.placement_leader();
        cluster.nodes[leader].kill().await;
        first.proclaim("still one").await.unwrap();
        assert_eq!(election.changed(Some(&known)).await.unwrap().unwrap().value, "still one");
        first.resign().await.unwrap();
    };
    let (second, ()) = tokio::join!(election.campaign(&two, "two"), resigning);
    assert!(second.unwrap().token() > known.token && !one.is_expired());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_is_cut_off_learns_by_itself_that_its_lock_is_lost() {
    let cluster = embedded(1).await;
    let session = Session::new(cluster.placement(), Duration::from_secs(3)).await.unwrap();
    let lock = session.lock("name").await.unwrap();
    cluster.stop().await;
    tokio::time::timeout(MAX_WAIT, lock.lost()).await.expect("its session expires");
    assert!(session.is_expired());
}
