//! The validation of reads, in each protocol of the commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Instant;

use esker::{Bytes, ClientError, Isolation, Transaction, TxnClient, TxnOptions, prefix};
use esker_client::txn::MAX_READ_SET_ENTRIES;
use esker_rpc::service::Request;
use futures_util::future::try_join_all;

use super::world::{Delivery, World, options, some, spread};
use crate::common::process::MAX_WAIT;

type Outcome = Result<(), ClientError>;

/// Optimistic and pessimistic, with every protocol and with two phases only.
fn all_options() -> [TxnOptions; 4] {
    [(true, false), (false, false), (true, true), (false, true)].map(|(is_quick, pessimistic)| {
        TxnOptions {
            async_commit: is_quick,
            one_phase: is_quick,
            pessimistic,
            ..Default::default()
        }
    })
}

/// Writes a key in each of the regions, and commits. Returns the key of a conflict.
async fn conflict(mut txn: Transaction, regions: &str) -> Result<Option<Bytes>, ClientError> {
    for region in regions.chars() {
        txn.put(format!("{region}/~{}", txn.start_ts()), "written").await?;
    }
    match txn.commit().await {
        Err(ClientError::Conflict { key, .. }) => Ok(Some(key)),
        ended => ended.map(|_| None),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_fails_exactly_if_something_that_it_read_has_changed() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    for (case, options) in all_options().into_iter().enumerate() {
        // The writes share the reads' region, lie in another one, or lie in several.
        for regions in ["m", "a", "at"] {
            let table = format!("m/{case}{regions}/");
            let [absent, present, phantom] = ["1", "2", "3"].map(|row| format!("{table}{row}"));
            db.put(&present, "old").await?;
            let mut readers = Vec::new();
            for _ in 0..5 {
                readers.push(db.begin(options).await?);
            }
            readers[0].get(&absent).await?;
            readers[1].batch_get([&present]).await?;
            readers[2].range(&phantom[..]..&format!("{table}9")[..]).to_vec().await?;
            readers[3].add_read_conflict(&present..=&present)?;
            readers[4].get(format!("{table}0")).await?;
            readers[4].range(prefix(format!("{table}4"))).to_vec().await?;
            readers[4].snapshot().get(&absent).await?;
            readers[4].snapshot().range(prefix(&table)).to_vec().await?;
            db.put(&absent, "new").await?;
            db.delete(&present).await?;
            db.put(&phantom, "new").await?;
            let changed = [Some(&absent), Some(&present), Some(&phantom), Some(&present), None];
            for (reader, changed) in readers.into_iter().zip(changed) {
                let expected = changed.cloned().map(Bytes::from);
                assert_eq!(conflict(reader, regions).await?, expected, "{options:?} {regions}");
            }
        }
    }
    db.flush().await;
    assert_eq!(db.locks(.., 10).await?.len(), 0);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_and_snapshot_isolation_do_not_conflict() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    let snapshot = TxnOptions { isolation: Isolation::Snapshot, ..Default::default() };
    let txns = [db.begin_optimistic().await?, db.begin(snapshot).await?, db.begin(snapshot).await?];
    for txn in &txns {
        assert_eq!(txn.get("a/k").await?, None);
        assert_eq!(txn.range(..).to_vec().await?, []);
    }
    world.write(&spread("k"), "new").await;
    let [read_only, unchecked, checked] = txns;
    assert_eq!(conflict(read_only, "").await?, None);
    assert_eq!(conflict(unchecked, "am").await?, None);
    checked.add_read_conflict(prefix("t/"))?;
    assert_eq!(conflict(checked, "am").await?, some("t/k"));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_conflicts_only_with_the_part_that_it_has_passed() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    for (case, (reverse, changed, conflicts)) in [
        (false, "1", true),
        (false, "4", true),
        (false, "5", false),
        (true, "9", true),
        (true, "6", true),
        (true, "5", false),
    ]
    .into_iter()
    .enumerate()
    {
        let row = |row: &str| Bytes::from(format!("m/{case}/{row}"));
        world.write(&["2", "4", "6", "8"].map(row), "old").await;
        let [limited, abandoned] = [db.begin_optimistic().await?, db.begin_optimistic().await?];
        let scan = |txn: &Transaction| {
            let scan = txn.range(prefix(row("")));
            if reverse { scan.rev() } else { scan }
        };
        assert_eq!(scan(&limited).limit(2).to_vec().await?.len(), 2);
        // This one has fetched all rows, and has returned two.
        let mut rows = scan(&abandoned);
        assert!(rows.next().await?.is_some() && rows.next().await?.is_some());
        db.put(row(changed), "new").await?;
        for txn in [limited, abandoned] {
            assert_eq!(conflict(txn, "a").await?, conflicts.then(|| row(changed)), "case {case}");
        }
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn validation_costs_only_the_requests_of_its_protocol() -> Outcome {
    let world = World::start().await;
    let (db, tap) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
    // The regions read, the regions written, and the numbers of validations, prewrites and commits.
    for (read, written, expected) in [
        ("am", "am", [0, 2, 2]),
        ("A", "a", [0, 1, 0]),
        ("T", "a", [1, 1, 0]),
        ("MT", "am", [2, 2, 2]),
    ] {
        // A store's periodic read of all keys may overtake a timestamp, but not time after time.
        let mut counts = Vec::new();
        while counts.last() != Some(&expected) {
            assert!(counts.len() < 5, "{read} {written}: {counts:?}");
            let mut txn = db.begin_optimistic().await?;
            for region in read.chars() {
                txn.get(format!("{}/{region}", region.to_ascii_lowercase())).await?;
            }
            for region in written.chars() {
                txn.put(format!("{region}/{region}"), "new").await?;
            }
            tap.served();
            txn.commit().await?;
            db.flush().await;
            let served = tap.served();
            let count = |name| served.iter().filter(|served| **served == name).count();
            counts.push(["Validate", "Prewrite", "Commit"].map(count));
        }
    }
    world.stop().await;
    Ok(())
}

async fn reserve(db: &TxnClient, options: TxnOptions, dorm: &str, guest: usize) -> Outcome {
    loop {
        let attempt = async {
            let mut txn = db.begin(options).await?;
            if options.pessimistic && guest.is_multiple_of(2) {
                txn.lock([format!("a/guard/{dorm}")]).await?;
            }
            if txn.range(prefix(format!("m/{dorm}/"))).to_vec().await?.len() < 3 {
                txn.insert(format!("m/{dorm}/{guest}"), "booked").await?;
                if guest.is_multiple_of(3) {
                    txn.put(format!("t/guest/{guest}/{dorm}"), "").await?;
                }
            }
            txn.commit().await
        };
        match attempt.await {
            Err(error) if error.is_retryable() => {}
            ended => return ended.map(drop),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_dorm_is_overbooked_with_or_without_a_guard_key() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    for (case, options) in all_options().into_iter().enumerate() {
        for dorm in 0..3 {
            let dorm = format!("{case}.{dorm}");
            try_join_all((0..8).map(|guest| reserve(db, options, &dorm, guest))).await?;
            let now = db.snapshot(db.timestamp().await?);
            assert_eq!(
                now.range(prefix(format!("m/{dorm}/"))).to_vec().await?.len(),
                3,
                "{options:?}"
            );
        }
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_that_read_the_catalog_leave_no_row_out_of_a_back_filled_index() -> Outcome {
    let world = World::start().await;
    let (db, written) = (&world.client, AtomicUsize::new(0));
    let is_filled = AtomicBool::new(false);
    let writer = async |writer: usize| {
        let mut conflicts = 0;
        for row in 0.. {
            let is_last = is_filled.load(SeqCst);
            let mut txn = db.begin(all_options()[writer]).await?;
            if txn.get("a/catalog").await?.is_some() {
                txn.put(format!("t/{writer}/{row}"), "").await?;
            }
            txn.put(format!("m/{writer}/{row}"), "").await?;
            match txn.commit().await {
                Err(ClientError::Conflict { .. }) => conflicts += 1,
                ended => _ = ended?,
            }
            written.fetch_add(1, SeqCst);
            if is_last {
                break;
            }
        }
        Ok::<_, ClientError>(conflicts)
    };
    let back_fill = async {
        while written.load(SeqCst) < 12 {
            db.timestamp().await?;
        }
        let since = db.put("a/catalog", "indexed").await?;
        let mut txn = db.begin_optimistic().await?;
        for (row, _) in db.snapshot(since).range(prefix("m/")).to_vec().await? {
            txn.put([&b"t"[..], &row[1..]].concat(), "").await?;
        }
        txn.commit().await?;
        is_filled.store(true, SeqCst);
        Ok(())
    };
    let (conflicts, ()) = tokio::try_join!(try_join_all((0..4).map(writer)), back_fill)?;
    // Only the change of the catalog is a conflict: its readers do not exclude each other.
    assert!(conflicts.iter().all(|conflicts| *conflicts <= 3), "{conflicts:?}");
    let now = db.snapshot(db.timestamp().await?);
    let rows = async |table| {
        let rows = now.range(prefix(table)).to_vec().await;
        rows.map(|rows| rows.into_iter().map(|(key, _)| key.slice(1..)).collect::<Vec<_>>())
    };
    assert_eq!(rows("m/").await?, rows("t/").await?);
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_a_reader_has_pushed_is_pinned_and_validated_again() -> Outcome {
    let world = World::start().await;
    for changes in [false, true] {
        let [written, read, _] = spread(&changes.to_string());
        let is_open = Arc::new(AtomicBool::new(false));
        let opened = Arc::clone(&is_open);
        let (db, tap) = world.tapped(MAX_WAIT, move |request| match request {
            Request::Commit(_) if !opened.load(SeqCst) => Delivery::IsLost,
            _ => Delivery::Arrives,
        });
        let mut txn = db.begin(options(false, false, false)).await?;
        txn.get(&read).await?;
        txn.put(&written, "new").await?;
        let overtake = async {
            tap.until(|seen| !seen.held.is_empty()).await;
            assert_eq!(world.read(std::slice::from_ref(&written)).await, [None]);
            if changes {
                world.write(std::slice::from_ref(&read), "new").await;
            }
            is_open.store(true, SeqCst);
        };
        let (ended, ()) = tokio::join!(txn.commit(), overtake);
        match ended {
            Err(ClientError::Conflict { key, .. }) if changes => assert_eq!(key, read),
            ended => assert!(ended.is_ok() && !changes, "{ended:?}"),
        }
        let is_pin = |request: &Request| matches!(request, Request::Prewrite(it) if it.pinned);
        assert!(tap.seen.borrow().served_requests.iter().any(|(_, request, _)| is_pin(request)));
        assert_eq!(world.read(&[written]).await, [some("new").filter(|_| !changes)]);
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_validated_in_regions_that_have_split_since() -> Outcome {
    let world = World::start().await;
    for (case, regions) in ["m", "a"].into_iter().enumerate() {
        // A client of its own, which does not learn of the split.
        let (db, _) = world.tapped(MAX_WAIT, |_| Delivery::Arrives);
        let table = format!("m/~~{case}/");
        let txn = db.begin_optimistic().await?;
        txn.range(prefix(&table)).to_vec().await?;
        world.client.split_region([format!("{table}5")]).await?;
        world.client.put(format!("{table}7"), "new").await?;
        assert_eq!(conflict(txn, regions).await?, Some(format!("{table}7").into()));
    }
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_set_past_its_bound_is_widened_and_still_finds_a_change() -> Outcome {
    let world = World::start().await;
    let db = &world.client;
    let row = |row: usize| format!("m/{row:06}");
    let txn = db.begin_optimistic().await?;
    for number in 0..MAX_READ_SET_ENTRIES + 2 {
        txn.add_read_conflict(row(number)..=row(number))?;
    }
    db.put(row(5), "new").await?;
    assert_eq!(conflict(txn, "a").await?, Some(row(5).into()));
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_shows_the_writes_from_before_it_while_the_transaction_goes_on_writing() -> Outcome {
    let world = World::start().await;
    let rows: Vec<Bytes> = (0..100).map(|row| format!("m/{row:02}").into()).collect();
    world.write(&rows, "old").await;
    let mut txn = world.client.begin_pessimistic().await?;
    txn.delete(&rows[0]).await?;
    let (mut scan, mut seen) = (txn.range(prefix("m/")), Vec::new());
    txn.delete_range(&rows[50]..&rows[60]).await?;
    txn.delete(&rows[99]).await?;
    assert_eq!(txn.range(prefix("m/")).to_vec().await?.len(), 88);
    while let Some((key, _)) = scan.next().await? {
        txn.put([&key[..], b"/copy"].concat(), "").await?;
        seen.push(key);
    }
    assert_eq!(seen, rows[1..]);
    txn.commit().await?;
    world.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_does_not_walk_the_buffered_writes_beyond_its_limit() -> Outcome {
    let world = World::start().await;
    let mut txn = world.client.begin_optimistic().await?;
    let began = Instant::now();
    let line = |line: usize| format!("m/{line:06}");
    for number in 0..50_000 {
        txn.put(line(number), "").await?;
    }
    let (buffering, began) = (began.elapsed(), Instant::now());
    for number in 50_000..50_100 {
        let last = txn.range(prefix("m/")).rev().limit(1).to_vec().await?;
        assert_eq!(last[0].0, line(number - 1));
        txn.put(line(number), "").await?;
    }
    // A hundred scans that walked the buffer would take many times as long as filling it did.
    assert!(began.elapsed() < buffering * 3, "{:?} against {buffering:?}", began.elapsed());
    world.stop().await;
    Ok(())
}
