//! The bookings of a hostel. `docs/tutorial.md` explains this file from top to bottom.

use std::collections::BTreeMap;
use std::ops::Bound::Excluded;

use esker::tuple::{Subspace, pack, unpack};
use esker::watch::{Event, WatchOptions};
use esker::{Timestamp, Transaction, TxnClient};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A guest, a dorm and a night.
pub type Booking = (String, u32, u32);

fn bookings() -> Subspace {
    Subspace::from("booking")
}

pub async fn find(txn: &Transaction, id: u64) -> Result<Option<Booking>> {
    let Some(row) = txn.get(bookings().pack(&id)).await? else { return Ok(None) };
    Ok(Some(unpack(&row)?))
}

fn by_night(dorm: u32, night: u32) -> Subspace {
    Subspace::from(("by night", dorm, night))
}

pub fn by_guest(guest: &str) -> Subspace {
    Subspace::from(("by guest", guest))
}

/// The catalog row of the index by guest: absent, `filling` or `ready`.
const GUEST_INDEX: &str = "catalog/by guest";

async fn index_entries(txn: &Transaction, id: u64, booking: &Booking) -> Result<Vec<Vec<u8>>> {
    let (guest, dorm, night) = booking;
    let mut entries = vec![by_night(*dorm, *night).pack(&id)];
    if txn.get(GUEST_INDEX).await?.is_some() {
        entries.push(by_guest(guest).pack(&id));
    }
    Ok(entries)
}

/// The ids under one value of an index.
pub async fn look_up(txn: &Transaction, entries: &Subspace) -> Result<Vec<u64>> {
    let (mut scan, mut ids) = (txn.range(entries), Vec::new());
    while let Some((key, _)) = scan.next().await? {
        ids.push(entries.unpack(&key)?);
    }
    Ok(ids)
}

pub const BEDS: usize = 3;
pub const PRICE: i64 = 25;

pub async fn reserve(db: &TxnClient, booking: &Booking) -> Result<u64> {
    let (guest, dorm, night) = booking;
    let id = db.kv().placement().alloc_id(1).await?.start;
    db.run(async |txn| {
        if look_up(txn, &by_night(*dorm, *night)).await?.len() >= BEDS {
            return Err("the dorm is full".into());
        }
        txn.insert(bookings().pack(&id), pack(booking)).await?;
        for entry in index_entries(txn, id, booking).await? {
            txn.put(entry, "").await?;
        }
        txn.add("revenue", PRICE).await?;
        txn.put_versionstamped(letters().bytes(), format!("Welcome, {guest}")).await?;
        Ok(id)
    })
    .await
}

pub async fn cancel(db: &TxnClient, id: u64) -> Result<()> {
    db.run(async |txn| {
        let booking = find(txn, id).await?.ok_or("there is no such booking")?;
        txn.delete(bookings().pack(&id)).await?;
        for entry in index_entries(txn, id, &booking).await? {
            txn.delete(entry).await?;
        }
        Ok(txn.add("revenue", -PRICE).await?)
    })
    .await
}

pub async fn revenue(db: &TxnClient) -> Result<i64> {
    db.run(async |txn| Ok(txn.get_int("revenue").await?.unwrap_or(0))).await
}

fn letters() -> Subspace {
    Subspace::from("letter")
}

/// Takes the oldest letters from the queue.
pub async fn take_letters(db: &TxnClient, limit: usize) -> Result<Vec<String>> {
    db.run(async |txn| {
        let (start, end) = letters().range();
        let cursor = txn.get("cursor/letters").await?.map_or(start, Vec::from);
        let mut unread = txn.snapshot().range((Excluded(cursor), Excluded(end))).limit(limit);
        let mut taken = Vec::new();
        while let Some((key, letter)) = unread.next().await? {
            taken.push(String::from_utf8(letter.into())?);
            txn.delete(&key).await?;
            txn.put("cursor/letters", key).await?;
        }
        Ok(taken)
    })
    .await
}

pub async fn create_guest_index(db: &TxnClient, batch: usize) -> Result<()> {
    db.put(GUEST_INDEX, "filling").await?;
    let mut next = Some(0);
    while let Some(first) = next {
        next = db.run(async |txn| fill_guest_index(txn, first, batch).await).await?;
    }
    db.put(GUEST_INDEX, "ready").await?;
    Ok(())
}

/// Indexes a batch of rows. Returns the id at which to go on, unless there were none.
async fn fill_guest_index(txn: &mut Transaction, first: u64, batch: usize) -> Result<Option<u64>> {
    let mut rows = txn.range(bookings().pack(&first)..bookings().range().1).limit(batch);
    let mut next = None;
    while let Some((key, row)) = rows.next().await? {
        let (id, (guest, ..)): (u64, Booking) = (bookings().unpack(&key)?, unpack(&row)?);
        txn.put(by_guest(&guest).pack(&id), "").await?;
        next = Some(id + 1);
    }
    Ok(next)
}

pub async fn drop_guest_index(db: &TxnClient) -> Result<()> {
    db.run(async |txn| {
        txn.delete(GUEST_INDEX).await?;
        Ok(txn.delete_range(Subspace::from("by guest")).await?)
    })
    .await
}

/// The key of the view's row that counts a dorm's bookings.
pub fn occupancy(dorm: u32) -> Vec<u8> {
    pack(&("occupancy", dorm))
}

/// Follows the bookings until the view has all that were committed before this call.
pub async fn refresh_view(db: &TxnClient) -> Result<()> {
    let now = db.timestamp().await?;
    let position = db.snapshot(now).get("cursor/view").await?;
    let options = match &position {
        Some(position) => WatchOptions::new().since(Timestamp(unpack(position)?)),
        None => WatchOptions::new().snapshot(true),
    };
    let options = options.previous_values(true).commit_order(true);
    let mut watch = db.watch_with(bookings(), options).await?;
    let mut differences = BTreeMap::new();
    let complete_at = loop {
        let changes = match watch.next().await? {
            Event::Change(existing) => vec![existing],
            Event::Transaction(commit) => commit.changes,
            Event::Resolved(at) if at >= now => break at,
            Event::RangeDeleted(_) => return Err("bookings were dropped: rebuild the view".into()),
            _ => continue,
        };
        for change in changes {
            for (row, sign) in [(change.previous, -1), (change.value, 1)] {
                let Some(row) = row else { continue };
                let (_, dorm, _): Booking = unpack(&row)?;
                *differences.entry(dorm).or_insert(0) += sign;
            }
        }
    };
    db.run(async |txn| {
        if txn.get("cursor/view").await? != position {
            return Err("another process has refreshed the view".into());
        }
        for (dorm, difference) in &differences {
            txn.add(occupancy(*dorm), *difference).await?;
        }
        Ok(txn.put("cursor/view", pack(&complete_at.0)).await?)
    })
    .await
}
