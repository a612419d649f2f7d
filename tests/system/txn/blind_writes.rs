//! Range deletions, operands, versionstamped keys and expiring rows, as a transaction's caller sees them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use esker::tuple::{Subspace, Versionstamp};
use esker::{
    Bytes, ClientError, ErrorKind, Isolation, Pair, Transaction, TxnClient, TxnOptions, prefix,
};
use esker_rpc::service::Request;
use futures_util::future::try_join_all;
use rand::{RngExt, SeedableRng};

use super::world::{Delivery, World, options, some, spread};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

/// Locks that never expire, so that only their own client can remove them.
fn lasting(pessimistic: bool) -> TxnOptions {
    TxnOptions { lock_ttl: Duration::from_secs(3600), pessimistic, ..Default::default() }
}

async fn rows(db: &TxnClient, table: &str) -> Result<Vec<Pair>, ClientError> {
    db.snapshot(db.timestamp().await?).range(prefix(table)).to_vec().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_reads_and_commits_any_mix_of_its_writes_as_a_model_does() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    let mut keys: Vec<Bytes> = (0..5).flat_map(|key| spread(&key.to_string())).collect();
    keys.sort();
    let mut model: BTreeMap<Bytes, i64> = BTreeMap::new();
    let pairs = |model: &BTreeMap<Bytes, i64>| -> Vec<Pair> {
        model.iter().map(|(key, value)| (key.clone(), value.to_string().into())).collect()
    };
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    for round in 0..24 {
        let mut txn = db.begin(lasting(round % 2 == 1)).await?;
        // Every other pair of rounds stays within one region.
        let keys = if round % 4 < 2 { &keys[..] } else { &keys[5..10] };
        let before = (db.snapshot(txn.start_ts()), pairs(&model));
        for _ in 0..rng.random_range(1..14) {
            let [key, other] = [(); 2].map(|()| &keys[rng.random_range(0..keys.len())]);
            let (range, n) =
                (key.min(other).clone()..=key.max(other).clone(), rng.random_range(-9..9));
            let old = model.get(key).copied();
            let new = match rng.random_range(0..11) {
                0 => txn.put(key, format!("{n}")).await.map(|()| Some(n))?,
                1 => txn.delete(key).await.map(|()| None)?,
                2 | 3 => txn.add(key, n).await.map(|()| Some(old.unwrap_or(0) + n))?,
                4 => txn.min(key, n).await.map(|()| Some(old.unwrap_or(n).min(n)))?,
                5 => txn.max(key, n).await.map(|()| Some(old.unwrap_or(n).max(n)))?,
                6 => {
                    model.retain(|key, _| !range.contains(key));
                    txn.delete_range(range).await.map(|()| None)?
                }
                7 => {
                    assert_eq!(txn.get_for_update(key).await?, old.map(|it| it.to_string().into()));
                    old
                }
                8 => {
                    assert_eq!(txn.get_int(key).await?, old);
                    txn.lock([key]).await.map(|()| old)?
                }
                9 => {
                    let mut inside = pairs(&model);
                    inside.retain(|(key, _)| range.contains(key));
                    assert_eq!(txn.range(range.clone()).to_vec().await?, inside);
                    let last: Vec<Pair> = inside.into_iter().rev().take(2).collect();
                    assert_eq!(txn.range(range).rev().limit(2).to_vec().await?, last);
                    old
                }
                _ => {
                    let mut asked = pairs(&model);
                    asked.retain(|(key, _)| keys.contains(key));
                    assert_eq!(txn.batch_get(keys).await?, asked);
                    old
                }
            };
            model.remove(key);
            model.extend(new.map(|new| (key.clone(), new)));
        }
        txn.commit().await?;
        assert_eq!(rows(db, "").await?, pairs(&model), "round {round}");
        assert_eq!(before.0.range(..).to_vec().await?, before.1, "before round {round}");
        db.flush().await;
        assert_eq!(db.locks(.., 10).await?.len(), 0, "round {round}");
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn adders_do_not_conflict_in_one_region_or_in_several() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    let adder = async |adder: usize| {
        for round in 0..10 {
            let mut txn = db.begin(lasting(adder == 0)).await?;
            txn.add("m/sum", 2).await?;
            if adder.is_multiple_of(2) {
                txn.max("a/max", round).await?;
                txn.put(format!("t/{adder}/{round}"), "").await?;
            }
            txn.commit().await?;
        }
        Ok::<_, ClientError>(())
    };
    try_join_all((0..8).map(adder)).await?;
    let now = db.snapshot(db.timestamp().await?);
    assert_eq!([now.get_int("m/sum").await?, now.get_int("a/max").await?], [Some(160), Some(9)]);

    let mut reader = db.begin_optimistic().await?;
    reader.add("m/sum", 1).await?;
    assert_eq!(reader.get_int("m/sum").await?, Some(161));
    adder(1).await?;
    assert!(matches!(reader.commit().await, Err(ClientError::Conflict { .. })));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_gets_a_typed_error_and_writes_nothing() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    db.put("m/text", "seven").await?;
    db.put("m/full", i64::MAX.to_string()).await?;
    let before = rows(db, "").await?;
    for (pessimistic, other) in [(false, "m/other"), (false, "a/other"), (true, "t/other")] {
        for bad in ["m/text", "m/full"] {
            let is_typed = |error: ClientError| match error {
                ClientError::NotAnInteger { key } => key == bad && bad == "m/text",
                ClientError::Overflow { key } => key == bad && bad == "m/full",
                _ => false,
            };
            let mut txn = db.begin(lasting(pessimistic)).await?;
            txn.put(other, "new").await?;
            txn.add(bad, 1).await?;
            assert!(txn.snapshot().get(bad).await.is_err_and(is_typed));
            assert!(txn.commit().await.is_err_and(is_typed), "{other} {bad}");
            db.flush().await;

            let mut txn = db.begin(lasting(pessimistic)).await?;
            let value = txn.get_for_update(bad).await?;
            assert!(txn.add(bad, 1).await.is_err_and(is_typed));
            assert_eq!(txn.get(bad).await?, value);
            txn.rollback().await?;
        }
        let mut txn = db.begin(lasting(pessimistic)).await?;
        assert!(matches!(txn.get_int("m/text").await, Err(ClientError::NotAnInteger { .. })));
        for refused in [
            txn.delete_range("z".."a").await,
            txn.lock_range("z".."a").await,
            txn.add_read_conflict("z".."a"),
            txn.range("z".."a").to_vec().await.map(drop),
            txn.put_with_ttl(other, "new", Duration::ZERO).await,
            txn.put_versionstamped([b'p'; 8192], "new").await,
        ] {
            assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::InvalidInput));
        }
        txn.delete_range("m".."m").await?;
        assert_eq!(txn.start_ts(), txn.commit().await?, "it has nothing to write");
    }
    assert_eq!(rows(db, "").await?, before);
    assert_eq!(db.locks(.., 10).await?.len(), 0);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_with_a_cursor_gets_every_item_in_commit_order() -> Outcome {
    const ITEMS: usize = 6 * 8 * 2;
    let world = World::start().await;
    let (db, queue) = (&world.client, Subspace::from_bytes(&b"m/queue"[..]));
    let producer = async |producer: usize| {
        let mut produced = Vec::new();
        for round in 0..8 {
            let mut txn = db.begin(lasting(producer >= 4)).await?;
            match producer % 4 {
                0 => txn.put(format!("a/{producer}"), "").await?,
                1 => _ = txn.get("m/setting").await?,
                2 => _ = txn.get("t/setting").await?,
                _ => {}
            }
            let items = [0, 1].map(|item| Bytes::from(format!("{producer}.{round}.{item}")));
            for item in &items {
                txn.put_versionstamped(queue.bytes(), item).await?;
            }
            let commit = txn.commit().await?;
            produced.extend(items.map(|item| (commit.0.to_be_bytes(), item)));
        }
        Ok::<_, ClientError>(produced)
    };
    let consumer = async || {
        let ((mut cursor, end), mut consumed) = (queue.range(), Vec::new());
        while consumed.len() < ITEMS {
            let txn = db.begin_optimistic().await?;
            for (key, item) in txn.snapshot().range(&cursor..&end).limit(5).to_vec().await? {
                let stamp: Versionstamp = queue.unpack(&key).expect("a stamp");
                consumed.push((stamp.as_bytes()[..8].try_into().expect("a timestamp"), item));
                cursor = [&key[..], &[0]].concat();
            }
        }
        Ok::<Vec<([u8; 8], Bytes)>, ClientError>(consumed)
    };
    let all =
        async { tokio::try_join!(try_join_all((0..6).map(producer)), consumer(), consumer()) };
    let (produced, consumed, again) =
        tokio::time::timeout(MAX_WAIT, all).await.expect("no item is missed")?;
    let mut produced = produced.concat();
    produced.sort();
    assert_eq!(consumed, produced);
    assert_eq!(again, produced);
    assert_eq!(rows(db, "m/queue").await?.len(), ITEMS);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_reads_its_stamped_rows_last_and_commits_them_in_order() -> Outcome {
    const ITEMS: usize = 3000;
    let world = World::start().await;
    let (db, queue) = (&world.client, Subspace::from_bytes(&b"m/queue"[..]));
    let mut txn = db.begin_optimistic().await?;
    txn.put_versionstamped(queue.bytes(), "dropped").await?;
    txn.delete_range(&queue).await?;
    txn.put_versionstamped(queue.bytes(), "0").await?;
    txn.commit().await?;

    let mut txn = db.begin_optimistic().await?;
    for item in 1..ITEMS {
        txn.put_versionstamped(queue.bytes(), item.to_string()).await?;
    }
    let is_complete =
        |key: &Bytes| queue.unpack::<Versionstamp>(key).expect("a stamp").is_complete();
    let own = txn.range(&queue).to_vec().await?;
    assert_eq!(own.iter().filter(|(key, _)| is_complete(key)).count(), 1);
    txn.commit().await?;
    let committed = rows(db, "m/queue").await?;
    assert!(committed.iter().all(|(key, _)| is_complete(key)));
    for rows in [own, committed] {
        assert!(rows.into_iter().map(|(_, item)| item).eq((0..ITEMS).map(|item| item.to_string())));
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_survives_when_its_transaction_chooses_new_stamps_in_the_range() -> Outcome {
    let world = World::start().await;
    world.client.put("m/queue/old", "old").await?;
    // As after a split, the first stamps get locks, which the second phase gives up.
    let (db, _tap) = world.tapped(MAX_WAIT, |request| {
        if let Request::Prewrite(prewrite) = request
            && prewrite.try_one_pc
        {
            prewrite.try_one_pc = false;
            prewrite.requires_exact_commit_ts = false;
            prewrite.exact_commit_ts = 0;
            prewrite.ranges.clear();
        }
        Delivery::Arrives
    });
    let mut txn = db.begin(lasting(false)).await?;
    txn.delete_range(prefix("m/queue/")).await?;
    txn.put_versionstamped("m/queue/", "new").await?;
    txn.commit().await?;
    db.flush().await;
    let found = rows(&world.client, "m/queue/").await?;
    assert_eq!(found.into_iter().map(|(_, value)| value).collect::<Vec<_>>(), ["new"]);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_does_not_conflict_with_the_deletion_of_consumed_items() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    let mut producers = [db.begin_optimistic().await?, db.begin_optimistic().await?];
    for txn in &mut producers {
        txn.put_versionstamped("m/queue", "item").await?;
    }
    let [slow, quick] = producers;
    quick.commit().await?;
    let mut consumer = db.begin_optimistic().await?;
    let consumed = consumer.range(prefix("m/queue")).limit(1).to_vec().await?;
    consumer.delete_range(&b"m/queue"[..]..=&consumed[0].0[..]).await?;
    consumer.commit().await?;
    slow.commit().await?;
    assert_eq!(rows(db, "m/queue").await?.len(), 1);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_deleted_beside_busy_writers() -> Outcome {
    let world = World::start().await;
    let (db, is_over) = (&world.client, AtomicBool::new(false));
    let writer = async |writer: usize| {
        let mut commits = Vec::new();
        while !is_over.load(SeqCst) {
            let mut txn = db.begin_optimistic().await?;
            let keys = spread(&format!("{writer}/{}", txn.start_ts()));
            for key in &keys {
                txn.put(key, "").await?;
            }
            match txn.commit().await {
                Err(error) if error.is_retryable() => {}
                ended => commits.push((ended?, keys)),
            }
        }
        Ok::<_, ClientError>(commits)
    };
    let deleter = async {
        let mut last = None;
        for pessimistic in [false, true, false] {
            while rows(db, "t/").await?.len() < 4 {}
            let mut txn = db.begin(lasting(pessimistic)).await?;
            txn.delete_range(..).await?;
            last = Some(txn.commit().await?);
        }
        is_over.store(true, SeqCst);
        Ok(last.expect("it has deleted"))
    };
    let (commits, deleted) = tokio::try_join!(try_join_all((0..4).map(writer)), deleter)?;
    let later = commits.concat().into_iter().filter(|(commit, _)| *commit > deleted);
    let mut survivors: Vec<Bytes> = later.flat_map(|(_, keys)| keys).collect();
    survivors.sort();
    assert_eq!(rows(db, "").await?.into_iter().map(|(key, _)| key).collect::<Vec<_>>(), survivors);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_follows_a_range_lock_commits_above_its_holder() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    for isolation in [Isolation::Serializable, Isolation::Snapshot] {
        let mut holder = db.begin(TxnOptions { isolation, ..lasting(true) }).await?;
        holder.lock_range(prefix("m/")).await?;
        holder.range(prefix("m/")).to_vec().await?;
        holder.put("m/held", "").await?;
        // Like a writer that has waited for the lock, this one has no timestamp from after it.
        let mut writer = db.begin(TxnOptions { causal: true, ..TxnOptions::default() }).await?;
        writer.put("m/late", "").await?;
        let held_until = holder.commit().await?;
        db.flush().await;
        assert!(writer.commit().await? > held_until, "{isolation:?}");
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_lock_shows_the_newest_rows_and_keeps_out_only_writers() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    let mut txn = db.begin(lasting(true)).await?;
    let mut optimistic = db.begin_optimistic().await?;
    optimistic.lock_range(prefix("m/")).await?;
    world.write(&spread("early"), "new").await;
    txn.lock_range("a/".."n").await?;
    assert_eq!(txn.range("a/".."n").to_vec().await?.len(), 2);
    assert_eq!(rows(db, "").await?.len(), 3);

    let mut late = db.begin_optimistic().await?;
    late.put("m/late", "").await?;
    optimistic.put("t/outside", "").await?;
    for (refused, at) in [(late, "m/late"), (optimistic, "m/early")] {
        let ended = refused.commit().await;
        assert!(matches!(&ended, Err(ClientError::Conflict { key, .. }) if key == at), "{ended:?}");
    }
    let mut waiting = db.begin_pessimistic().await?;
    let waiter = waiting.start_ts();
    let commit = async {
        world.queued(waiter).await;
        txn.put("m/own", "new").await?;
        txn.commit().await
    };
    let (found, _) = tokio::try_join!(waiting.get_for_update("m/own"), commit)?;
    assert_eq!(found, some("new"));
    waiting.rollback().await?;

    db.begin(lasting(true)).await?.lock_range(..).await?;
    db.flush().await;
    assert_eq!(db.locks(.., 10).await?.len(), 0, "a drop releases the range");
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_row_is_gone_and_cannot_be_renewed() -> Outcome {
    let world = World::start().await;
    let (db, [_, kept, counted]) = (&world.client, spread("lease"));
    let mut txn = db.begin_optimistic().await?;
    let leases = [0, 1, 2, 3].map(|way| format!("a/lease/{way}"));
    for key in leases.iter().map(String::as_bytes).chain([&kept[..], &counted[..]]) {
        txn.put_with_ttl(key, "1", Duration::from_secs(2)).await?;
    }
    txn.put(&kept, "kept").await?;
    txn.add(&counted, 1).await?;
    assert_eq!(txn.get(&leases[0]).await?, some("1"));
    let then = db.snapshot(txn.commit().await?);

    // Each reads a row in another way, and overwrites it. The last one's snapshot moves past the expiry.
    let mut renewals = Vec::new();
    for (way, key) in leases.iter().enumerate() {
        let mut txn = db.begin(lasting(way == 3)).await?;
        let was_alive = match way {
            0 => txn.get(key).await?.is_some(),
            1 => !txn.batch_get([key]).await?.is_empty(),
            _ => txn.get_for_update(key).await?.is_some(),
        };
        txn.put(key, "renewed").await?;
        renewals.push((txn, was_alive));
    }
    eventually("the rows expire", MAX_WAIT, async || match rows(db, "").await {
        Ok(rows) if rows == [(kept.clone(), "kept".into())] => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    renewals[3].0.lock_range(prefix("t/other")).await?;
    for (txn, was_alive) in renewals {
        assert_eq!(matches!(txn.commit().await, Err(ClientError::Conflict { .. })), was_alive);
    }
    assert_eq!(then.get_int(&counted).await?, Some(2));
    world.stop().await;
    Ok(())
}

/// Writes of one kind in two regions. Returns what `resolve_outcome` takes for them.
async fn write_only(
    txn: &mut Transaction,
    kind: usize,
    keys: &[Bytes; 3],
) -> Result<Bytes, ClientError> {
    for key in &keys[..2] {
        match kind {
            0 => txn.delete_range(prefix(key)).await?,
            1 => txn.add(key, 1).await?,
            _ => txn.put_versionstamped(key, "stamped").await?,
        }
    }
    Ok(keys[1].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_of_any_kind_that_stops_after_any_request_is_whole_and_can_be_settled() -> Outcome
{
    let world = World::start().await;
    let case = async |(kind, dies): (usize, bool)| {
        let mut outcomes = Vec::new();
        for served in 1.. {
            let keys = spread(&format!("{kind}.{dies}.{served}."));
            world.write(&keys[..2], "1").await;
            let mut sent = 0;
            let (db, tap) = world.tapped(MAX_WAIT, move |_| {
                sent += 1;
                if sent <= served { Delivery::Arrives } else { Delivery::Vanishes }
            });
            let mut txn =
                db.begin(if dies { options(true, true, false) } else { lasting(false) }).await?;
            let (start, key) = (txn.start_ts(), write_only(&mut txn, kind, &keys).await?);
            let stopped = tap.until(|seen| !seen.held.is_empty() && seen.in_flight == 0);
            let ended = tokio::select! {
                ended = txn.commit() => Some(ended?),
                () = stopped => None,
            };
            // A client that lives cleans up after its dropped commit. Otherwise others must.
            if !dies {
                *tap.rule.lock() = Box::new(|_| Delivery::Arrives);
                db.flush().await;
                assert_eq!(world.client.locks(prefix(&keys[0]), 9).await?.len(), 0);
                assert_eq!(world.client.locks(prefix(&keys[1]), 9).await?.len(), 0);
            }
            let outcome = world.client.resolve_outcome(start, key).await?;
            assert!(ended.is_none() || ended == outcome, "kind {kind}: {ended:?} {outcome:?}");
            let expected: &[&str] = match (outcome, kind) {
                (None, _) => &["1"],
                (_, 0) => &[],
                (_, 1) => &["2"],
                _ => &["1", "stamped"],
            };
            for key in &keys[..2] {
                let now = world.client.snapshot(world.client.timestamp().await?);
                let found = now.range(prefix(key)).to_vec().await?;
                let values: Vec<Bytes> = found.into_iter().map(|(_, value)| value).collect();
                assert_eq!(values, expected, "kind {kind}, dies {dies}, {served} served");
            }
            outcomes.push(outcome.is_some());
            if ended.is_some() {
                break;
            }
        }
        assert!(outcomes.contains(&false) && outcomes.contains(&true), "kind {kind}: {outcomes:?}");
        Ok::<(), ClientError>(())
    };
    // The cases run at the same time, because they mostly wait for locks to expire.
    try_join_all((0..3).flat_map(|kind| [(kind, false), (kind, true)]).map(case)).await?;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_one_phase_commit_of_any_kind_whose_response_is_lost_takes_effect_once() -> Outcome {
    let world = World::start().await;
    for (kind, expected) in [(0, &[][..]), (1, &["3"]), (2, &["1", "stamped", "stamped"])] {
        let key = Bytes::from(format!("m/{kind}"));
        world.client.put(&key, "1").await?;
        let mut is_first = true;
        let (db, tap) = world.tapped(MAX_WAIT, move |_| {
            if std::mem::take(&mut is_first) { Delivery::ResponseIsLost } else { Delivery::Arrives }
        });
        let mut txn = db.begin_optimistic().await?;
        let start = txn.start_ts();
        write_only(&mut txn, kind, &[key.clone(), key.clone(), key.clone()]).await?;
        let commit = txn.commit().await?;
        assert_eq!(world.client.resolve_outcome(start, &key).await?, Some(commit));
        let found = rows(&world.client, &format!("m/{kind}")).await?;
        assert_eq!(found.into_iter().map(|(_, value)| value).collect::<Vec<_>>(), expected);
        assert!(tap.served().iter().all(|name| *name == "Prewrite"), "kind {kind}");
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_counter_keeps_its_expiry_under_any_number_of_operands() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    for (key, pessimistic) in [("a/optimistic", false), ("a/pessimistic", true)] {
        let mut txn = db.begin_optimistic().await?;
        txn.put_with_ttl(key, "100", Duration::from_secs(5)).await?;
        txn.commit().await?;
        let mut txn = db.begin(lasting(pessimistic)).await?;
        for _ in 0..20 {
            txn.add(key, 1).await?;
            txn.max(key, 0).await?;
        }
        assert_eq!(db.snapshot(txn.commit().await?).get_int(key).await?, Some(120));
    }
    eventually("the counters expire", MAX_WAIT, async || match rows(db, "a/").await {
        Ok(rows) if rows.is_empty() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    world.stop().await;
    Ok(())
}
