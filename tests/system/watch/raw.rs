//! Watches of raw keys.

use std::collections::{BTreeMap, BTreeSet};

use esker::watch::{self, ChangeKind, Event, Watch, WatchOptions};
use esker::{Bytes, KvClient};

use super::{merge, move_leader, next, next_change, range, start};
use crate::common::cluster::{Cluster, Nodes};

fn pairs<T: Into<Bytes>>(pairs: impl IntoIterator<Item = (T, T)>) -> Vec<(Bytes, Bytes)> {
    pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect()
}

async fn expect(watch: &mut Watch, kind: ChangeKind, key: &str, value: Option<&'static str>) {
    let change = next_change(watch).await;
    let expected = (kind, Bytes::from(key.to_owned()), value.map(Bytes::from));
    assert_eq!((change.kind, change.key, change.value), expected);
}

/// Applies events until the copy is complete and has this pair. Returns the number of gaps.
pub async fn replay_until(
    watch: &mut Watch,
    copy: &mut BTreeMap<Bytes, Bytes>,
    (key, value): (&str, &str),
) -> usize {
    let (mut gaps, mut is_synced) = (0, !copy.is_empty());
    while !is_synced || copy.get(key.as_bytes()).is_none_or(|found| found != value) {
        match next(watch).await {
            Event::Change(change) => match change.value {
                Some(value) => _ = copy.insert(change.key, value),
                None => _ = copy.remove(&change.key),
            },
            Event::Gap(range) => {
                copy.retain(|key, _| !range.contains(key));
                (gaps, is_synced) = (gaps + 1, false);
            }
            Event::Synced => is_synced = true,
            other => panic!("{other:?} was not due"),
        }
    }
    gaps
}

async fn everything(client: &KvClient) -> BTreeMap<Bytes, Bytes> {
    client.scan("", "", u32::MAX).await.expect("a scan").into_iter().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_present_state_comes_first_and_then_every_kind_of_change() {
    let cluster = start(1).await;
    let clients = [cluster.client().await.unwrap(), cluster.local_client().await.unwrap()];
    for client in clients {
        client.batch_put(pairs([("k/a", "1"), ("k/b", ""), ("l", "outside")])).await.unwrap();
        let mut watch = client.watch(watch::prefix("k/")).await.unwrap();
        client.put("k/a", "2").await.unwrap();
        expect(&mut watch, ChangeKind::Existing, "k/a", Some("1")).await;
        expect(&mut watch, ChangeKind::Existing, "k/b", Some("")).await;
        assert_eq!(next(&mut watch).await, Event::Synced);
        expect(&mut watch, ChangeKind::Put, "k/a", Some("2")).await;

        client.put("l", "still outside").await.unwrap();
        assert!(!client.compare_and_swap("k/a", None, "refused").await.unwrap().swapped);
        client.compare_and_swap("k/a", Some("2".into()), "3").await.unwrap();
        expect(&mut watch, ChangeKind::Put, "k/a", Some("3")).await;
        client.delete("k/b").await.unwrap();
        expect(&mut watch, ChangeKind::Delete, "k/b", None).await;
        client.put_with_ttl("k/c", "brief", 1).await.unwrap();
        assert!(next_change(&mut watch).await.expires_at.is_some());
        expect(&mut watch, ChangeKind::Expire, "k/c", None).await;
        client.delete_range("a".."z").await.unwrap();
        assert_eq!(next(&mut watch).await, Event::RangeDeleted(range("k/", "k0")));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn splits_and_merges_on_one_leader_make_no_gap() {
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    client.put("a", "left out").await.unwrap();
    let options = WatchOptions::new().snapshot(false);
    let mut watch = client.watch_with(range("a", "z"), options).await.unwrap();
    for round in 0..2 {
        if round == 0 {
            client.split_region(["m"]).await.unwrap();
        } else {
            merge(cluster.placement(), "a".into(), "n".into()).await;
        }
        for key in ["b", "n"] {
            client.put(key, "live").await.unwrap();
            expect(&mut watch, ChangeKind::Put, key, Some("live")).await;
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_and_a_killed_store_are_announced_as_gaps() {
    let mut cluster = Cluster::of(Nodes::new(3, 3)).await;
    let client = cluster.operator.kv().clone();
    client.batch_put(pairs([("a", "1"), ("b", "1")])).await.unwrap();
    let (mut watch, mut copy) = (client.watch(range("a", "z")).await.unwrap(), BTreeMap::new());
    replay_until(&mut watch, &mut copy, ("b", "1")).await;

    move_leader(client.placement(), "a".into()).await;
    assert_eq!(next(&mut watch).await, Event::Gap(range("a", "z")));
    copy.clear();
    replay_until(&mut watch, &mut copy, ("b", "1")).await;

    let (_, leader) = cluster.region_of("a").await;
    let node = cluster.stores.iter().position(|store| *store == leader).unwrap();
    cluster.nodes[node].kill().await;
    client.delete("a").await.unwrap();
    client.put("c", "2").await.unwrap();
    assert!(replay_until(&mut watch, &mut copy, ("c", "2")).await > 0);
    assert_eq!(copy, everything(&client).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_never_goes_back_while_a_large_state_is_scanned() {
    const KEYS: usize = 400;
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    let key = |number: usize| format!("k{:03}", number % KEYS);
    let value = |count: usize| format!("{count:08}{}", " ".repeat(16 << 10));
    client.batch_put(pairs((0..KEYS).map(|number| (key(number), value(0))))).await.unwrap();
    let mut watch = client.watch(watch::prefix("k")).await.unwrap();
    let writing = async {
        for count in 1..=200 {
            client.put(key(count * 7 % 20 * 20), value(count)).await.unwrap();
        }
        client.put("k~", "end").await.unwrap();
    };
    let reading = async {
        let (mut copy, mut is_synced) = (BTreeMap::new(), false);
        while !is_synced || !copy.contains_key(&b"k~"[..]) {
            match next(&mut watch).await {
                Event::Change(change) => {
                    let before = copy.insert(change.key.clone(), change.value.clone().unwrap());
                    assert!(before <= change.value, "{:?} went back", change.key);
                }
                event => is_synced = event == Event::Synced,
            }
        }
        copy
    };
    let ((), copy) = tokio::join!(writing, reading);
    assert!(copy == everything(&client).await, "the copy differs");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_change_during_the_scan_come_before_synced() {
    const KEYS: usize = 8;
    let cluster = start(1).await;
    let client = cluster.client().await.unwrap();
    let mut writers = tokio::task::JoinSet::<()>::new();
    for number in 0..KEYS {
        let (client, key) = (client.clone(), Bytes::from(format!("k/{number}")));
        client.put(key.clone(), "first").await.unwrap();
        writers.spawn(async move {
            loop {
                client.put(key.clone(), "again").await.unwrap();
            }
        });
    }
    for _ in 0..20 {
        let mut watch = client.watch(watch::prefix("k/")).await.unwrap();
        let mut keys = BTreeSet::new();
        loop {
            match next(&mut watch).await {
                Event::Change(change) => _ = keys.insert(change.key),
                Event::Gap(_) => keys.clear(),
                Event::Synced => break,
                other => panic!("{other:?} was not due"),
            }
        }
        assert_eq!(keys.len(), KEYS, "{keys:?}");
    }
    writers.shutdown().await;
}
