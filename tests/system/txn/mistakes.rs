//! Calls and commands that cannot do what was asked: backward ranges, and raw calls on transactional keys.

use esker::{Bytes, ClientError, ErrorKind};

use super::commands::failure;
use super::world::World;

fn orders(numbers: impl IntoIterator<Item = u32>) -> Vec<Bytes> {
    numbers.into_iter().map(|number| format!("acme/orders/{number}").into()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backward_range_fails_in_every_call_and_command() -> Result<(), ClientError> {
    let world = World::start().await;
    let (client, kv) = (&world.client, world.client.kv());
    kv.put("m", "1").await?;
    let snapshot = client.snapshot(client.timestamp().await?);
    let transaction = client.begin_optimistic().await?;
    let outcomes = [
        kv.scan("z", "a", 9).await.map(drop),
        kv.scan_reverse("a", "z", 9).await.map(drop),
        kv.delete_range("z".."a").await,
        snapshot.scan("z", "a", 9).await.map(drop),
        snapshot.scan_reverse("a", "z", 9).await.map(drop),
        transaction.scan("z", "a", 9).await.map(drop),
        transaction.scan_reverse("a", "z", 9).await.map(drop),
        kv.range("z".."a").next().await.map(drop),
        snapshot.range("z"..="a").rev().to_vec().await.map(drop),
        transaction.range("z".."a").limit(0).next().await.map(drop),
        kv.watch("z".."a").await.map(drop),
        client.watch("z".."a").await.map(drop),
        client.locks("z".."a", 9).await.map(drop),
        client.resolve_abandoned("z".."a").await.map(drop),
    ];
    for (number, outcome) in outcomes.into_iter().enumerate() {
        assert_eq!(outcome.map_err(|it| it.kind()), Err(ErrorKind::InvalidInput), "call {number}");
    }
    assert_eq!(kv.scan("m", "m", 9).await?, []);
    for command in [
        "kv scan",
        "kv scan --reverse",
        "kv delete-range",
        "txn scan",
        "txn locks",
        "txn count",
        "txn delete-range",
    ] {
        let (status, said) = failure(&world, &format!("{command} --from z --to a")).await;
        assert!(status == 1 && said.contains("smaller key"), "{command}: {said}");
    }
    assert!(kv.get("m").await?.is_some());
    drop((snapshot, transaction));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_calls_on_transactional_keys_fail_and_change_nothing() -> Result<(), ClientError> {
    let world = World::start().await;
    let (client, kv) = (&world.client, world.client.kv());
    world.write(&orders(1..9), "one").await;
    let refused = kv.split_region(orders([3, 6])).await.expect_err("they are no raw keys");
    assert!(refused.to_string().contains("belong to transactions"), "{refused}");
    // The client finds the second key, and only a store finds the first.
    let alone = kv.split_region(orders([3])).await.expect_err("it is no raw key");
    assert_eq!([refused.kind(), alone.kind()], [ErrorKind::InvalidInput; 2]);

    assert_eq!(client.split_region(orders([3, 6])).await?.len(), 3);
    let mut ids = Vec::new();
    for key in orders([2, 3, 6]) {
        ids.push(client.region_by_key(key).await?.expect("a region").region.id);
    }
    assert!(ids[0] != ids[1] && ids[1] != ids[2], "{ids:?}");
    let refused = kv.region_by_key("acme/orders/7").await.expect_err("it is no raw key");
    assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    let rule = "rule set eu --from acme/orders/ --to acme/orders0 --voters 1";
    for line in ["region key acme/orders/7", rule] {
        let (status, said) = failure(&world, line).await;
        assert!(status == 2 && said.contains("--txn"), "{said}");
    }

    // The raw key lies in a region before the first transactional key.
    // The boundary comes from another client, so this one's cached region holds both keys.
    kv.get("aaa").await?;
    world.cluster.placement().client().split_region(["ab"]).await?;
    let keys = ["aaa", "acme/orders/4"];
    let refused = kv.split_region(keys).await.expect_err("the second is no raw key");
    assert_eq!(refused.kind(), ErrorKind::InvalidInput, "{refused}");
    let first = kv.region_by_key("aaa").await?.expect("a region");
    assert_ne!(first.region.range.start(), "aaa");
    kv.put("aa", "raw").await?;
    for (from, to) in [("a", "b"), ("acme/orders/6", "acme/orders/8"), ("", "")] {
        let refused = kv
            .delete_range(esker_client::range::between(from, to))
            .await
            .expect_err("transactional keys would stay");
        assert_eq!(refused.kind(), ErrorKind::Refused, "{refused}");
    }
    let (status, said) = failure(&world, "kv delete-range --prefix acme/").await;
    assert!(status == 1 && said.contains("acme/orders/1"), "{said}");
    assert!(said.contains("`esker txn delete-range`"), "{said}");
    assert!(kv.get("aa").await?.is_some());
    kv.delete_range("a".."acme/").await?;
    assert!(kv.get("aa").await?.is_none());
    world.stop().await;
    Ok(())
}
