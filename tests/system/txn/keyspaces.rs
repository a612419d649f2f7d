//! Esker's own clients inside keyspaces.

use std::time::Duration;

use esker::watch::{Event, Watch, WatchOptions};
use esker::{Bytes, ClientError, ErrorKind, KeyTtl, Node, Pair, TxnClient, prefix};
use esker_rpc::service::Request;
use tokio::time::timeout;

use super::world::{Delivery, World, options, some};
use crate::common::http::set_keyspace_state;
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

fn pairs<const N: usize>(pairs: [(&'static str, &'static str); N]) -> Vec<Pair> {
    pairs.map(|(key, value)| (key.into(), value.into())).into()
}

/// A keyspace of two regions for each kind of key, between two others. Those, and the plain keys, have
/// `a` and `z` too.
async fn shop_among_others(client: &TxnClient) -> Result<(TxnClient, Vec<TxnClient>), ClientError> {
    let mut all = Vec::new();
    for name in ["before", "shop", "after"] {
        client.create_keyspace(name).await?;
        all.push(client.keyspace(name).await?);
    }
    let shop = all.remove(1);
    shop.split_region(["m"]).await?;
    shop.kv().split_region(["m"]).await?;
    client.kv().put("raw", "plain").await?;
    for other in &all {
        other.kv().batch_put([("a", "other"), ("z", "other")]).await?;
    }
    all.push(client.clone());
    for other in &all {
        other.put("a", "other").await?;
        other.put("z", "other").await?;
    }
    Ok((shop, all))
}

async fn assert_untouched(others: &[TxnClient]) -> Outcome {
    let expected = pairs([("a", "other"), ("z", "other")]);
    for other in others {
        assert_eq!(other.snapshot(other.timestamp().await?).range(..).to_vec().await?, expected);
    }
    for other in &others[..2] {
        assert_eq!(other.kv().range(..).to_vec().await?, expected);
    }
    Ok(())
}

/// The key of the next change.
async fn changed(watch: &mut Watch) -> Result<Bytes, ClientError> {
    loop {
        if let Event::Change(change) = timeout(MAX_WAIT, watch.next()).await.expect("an event")? {
            return Ok(change.key);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_calls_of_an_embedded_client_stay_inside_their_keyspace() -> Outcome {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let (shop, others) = shop_among_others(&node.txn_client().await.expect("a client")).await?;
    let kv = shop.kv().clone().with_scan_page(2);
    assert_eq!(kv.get("a").await?, None);
    let mut all = pairs([("a", "1"), ("b", "2"), ("m", "3"), ("n", "4"), ("z", "5")]);
    kv.batch_put(all.clone()).await?;
    assert_eq!(kv.range(..).to_vec().await?, all);
    assert_eq!(kv.batch_get(["z", "a", "y"]).await?, pairs([("a", "1"), ("z", "5")]));
    all.reverse();
    assert_eq!(kv.range(..).rev().to_vec().await?, all);
    let region = async |key: &str| kv.region_by_key(key).await.map(|it| it.unwrap().region.id);
    assert_ne!(region("b").await?, region("m").await?);

    let mut watch = kv.watch("z"..).await?;
    assert_eq!(changed(&mut watch).await?, "z");
    kv.put_with_ttl("zz", "6", 600).await?;
    assert_eq!(changed(&mut watch).await?, "zz");
    assert!(matches!(kv.get_ttl("zz").await?, KeyTtl::Left(_)));
    assert!(kv.compare_and_swap("a", some("1"), "7").await?.swapped);
    kv.delete_range("b"..).await?;
    let deleted = loop {
        if let Event::RangeDeleted(range) = timeout(MAX_WAIT, watch.next()).await.unwrap()? {
            break range;
        }
    };
    assert_eq!((deleted.start(), deleted.end()), (&"z".into(), None));
    assert_eq!(kv.range(..).to_vec().await?, pairs([("a", "7")]));
    let refused = kv.put(vec![b'k'; 8190], "").await.expect_err("the prefix counts");
    assert_eq!(refused.key().map(Bytes::len), Some(8190));
    assert_untouched(&others).await?;
    drop(watch);
    node.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_and_their_errors_show_only_the_callers_keys() -> Outcome {
    let world = World::start().await;
    let (shop, others) = shop_among_others(&world.client).await?;
    let mut watch = shop.watch("n"..).await?;
    for (async_commit, pessimistic) in [(true, false), (false, false), (true, true)] {
        let mut txn = shop.begin(options(async_commit, true, pessimistic)).await?;
        txn.put("a", "1").await?;
        txn.put("z", "2").await?;
        let snapshot = shop.snapshot(txn.commit().await?);
        assert_eq!(snapshot.range(..).rev().to_vec().await?, pairs([("z", "2"), ("a", "1")]));
        assert_eq!(snapshot.batch_get(["a", "b"]).await?, pairs([("a", "1")]));
        assert_eq!(snapshot.count(..).await?, 2);
        assert_eq!(changed(&mut watch).await?, "z");
    }
    let parts = shop.snapshot(shop.timestamp().await?).partitions(..).await?;
    let bounds: Vec<_> = parts.iter().map(|it| (it.range().start(), it.range().end())).collect();
    assert_eq!(bounds, [(&Bytes::new(), Some(&"m".into())), (&"m".into(), None)]);
    assert_eq!(
        changed(&mut shop.watch_with(.., WatchOptions::new().snapshot(true)).await?).await?,
        "a"
    );

    let mut txn = shop.begin_optimistic().await?;
    txn.insert("z", "again").await?;
    assert!(matches!(txn.commit().await, Err(ClientError::AlreadyExists { key }) if key == "z"));
    // Only a phantom in the same keyspace conflicts.
    for (writer, conflict) in [(&others[1], None), (&shop, some("room/1"))] {
        let mut txn = shop.begin_optimistic().await?;
        assert_eq!(txn.range("room/"..).limit(1).to_vec().await?, pairs([("z", "2")]));
        txn.put("b", "decided").await?;
        writer.put("room/1", "taken").await?;
        assert_eq!(txn.commit().await.err().and_then(|error| error.key().cloned()), conflict);
        writer.delete("room/1").await?;
    }
    let mut txn = shop.begin_optimistic().await?;
    txn.add("b", 1).await?;
    assert!(matches!(txn.commit().await, Err(ClientError::NotAnInteger { key }) if key == "b"));
    assert_untouched(&others).await?;
    drop(watch);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn range_deletions_counters_and_queues_work_inside_a_keyspace() -> Outcome {
    let world = World::start().await;
    let (shop, others) = shop_among_others(&world.client).await?;
    let fill = async |txn: &mut esker::Transaction| {
        txn.add("count", 2).await?;
        txn.put_with_ttl("session", "v", Duration::from_secs(600)).await?;
        txn.put_versionstamped("queue/", "item").await
    };
    shop.run(fill).await?;
    shop.run(fill).await?;
    let full = shop.snapshot(shop.timestamp().await?);
    assert_eq!((full.get_int("count").await?, full.count(prefix("queue/")).await?), (Some(4), 2));
    let mut txn = shop.begin_pessimistic().await?;
    txn.lock_range(..).await?;
    txn.delete_range(..).await?;
    txn.put("kept", "v").await?;
    let emptied = shop.snapshot(txn.commit().await?);
    assert_eq!(emptied.range(..).to_vec().await?, pairs([("kept", "v")]));
    assert_eq!(full.count(..).await?, 4);
    assert_untouched(&others).await?;

    // A plain range passes over the keyspaces that lie within it.
    for pessimistic in [false, true] {
        let mut txn = world.client.begin(options(true, true, pessimistic)).await?;
        txn.delete_range(..).await?;
        assert_eq!(world.client.snapshot(txn.commit().await?).count(..).await?, 0);
        world.write(&["a".into(), "z".into()], "other").await;
    }
    assert_eq!(shop.snapshot(shop.timestamp().await?).get("kept").await?, some("v"));
    assert_untouched(&others).await?;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_locks_of_a_dead_client_are_resolved_inside_their_keyspace() -> Outcome {
    let world = World::start().await;
    let (shop, others) = shop_among_others(&world.client).await?;
    for (value, async_commit) in [("async", true), ("two phases", false)] {
        // The commit of a primary decides the transaction, and nothing after it arrives.
        let (dying, _tap) = world.tapped(MAX_WAIT, move |request| match request {
            Request::Commit(it) if async_commit || it.keys[0].ends_with(b"z") => Delivery::Vanishes,
            _ => Delivery::Arrives,
        });
        let mut txn =
            dying.keyspace("shop").await?.begin(options(async_commit, false, false)).await?;
        txn.put("a", value).await?;
        txn.put("z", value).await?;
        txn.commit().await?;
        let lock = shop.locks("z".., 9).await?.remove(0);
        assert_eq!((lock.key, lock.primary), ("z".into(), "a".into()));
        let now = shop.snapshot(shop.timestamp().await?);
        assert_eq!(now.range(..).to_vec().await?, pairs([("a", value), ("z", value)]));
    }
    assert_untouched(&others).await?;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_is_created_once_and_entered_only_while_it_is_enabled() -> Outcome {
    let world = World::start().await;
    let (client, kv) = (&world.client, world.client.kv());
    assert_eq!(kv.keyspace("shop").await.err().map(|it| it.kind()), Some(ErrorKind::NotFound));
    assert_eq!(kv.create_keyspace("no spaces").await.unwrap_err().kind(), ErrorKind::InvalidInput);
    tokio::try_join!(kv.create_keyspace("shop"), client.create_keyspace("shop"))?;
    let shop = kv.keyspace("shop").await?;
    shop.put("k", "v").await?;
    kv.create_keyspace("shop").await?;
    assert_eq!(client.keyspace("shop").await?.kv().get("k").await?, some("v"));
    assert_eq!(shop.keyspace("DEFAULT").await?.get("k").await?, None);
    let export = esker::backup::text::export(&shop, Vec::new(), &Default::default()).await;
    assert_eq!(export.err().map(|it| it.kind()), Some(ErrorKind::InvalidInput));

    set_keyspace_state(world.cluster.placement_address(), "shop", "disabled").await;
    assert_eq!(kv.keyspace("shop").await.err().map(|it| it.kind()), Some(ErrorKind::Refused));
    assert_eq!(shop.get("k").await.unwrap_err().kind(), ErrorKind::Refused);
    world.stop().await;
    Ok(())
}
