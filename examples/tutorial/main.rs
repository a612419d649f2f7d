//! Runs the layer of `docs/tutorial.md` under contention, and checks its results:
//! `cargo run --example tutorial`.

mod hostel;

use std::collections::BTreeSet;

use esker::{Node, TxnClient};
use hostel::{BEDS, PRICE, Result};
use tokio::task::JoinSet;

const DORMS: u32 = 4;
const GUESTS: [&str; 6] = ["ada", "bo", "cy", "di", "ed", "flo"];

#[tokio::main]
pub async fn main() -> Result<()> {
    let data_dir = tempfile::tempdir()?;
    let node = Node::builder().data_dir(data_dir.path()).start().await?;
    let db = node.txn_client().await?;
    let beds = DORMS as usize * BEDS;

    let first_night = rush(&db, 1).await?;
    assert_eq!(first_night.len(), beds);
    println!("{} requests got {beds} beds", DORMS as usize * GUESTS.len());
    hostel::refresh_view(&db).await?;

    // The index is built while bookings come and go.
    let (_, second_night, _) = tokio::try_join!(
        hostel::create_guest_index(&db, 5),
        rush(&db, 2),
        hostel::cancel(&db, first_night[0]),
    )?;
    let booked: BTreeSet<u64> = first_night[1..].iter().chain(&second_night).copied().collect();
    assert_eq!(indexed_by_guest(&db).await?, booked);
    println!("the new index has all {} bookings", booked.len());

    let revenue = hostel::revenue(&db).await?;
    assert_eq!(revenue, booked.len() as i64 * PRICE);
    println!("the revenue is {revenue}");

    let (one, other) =
        tokio::try_join!(hostel::take_letters(&db, beds), hostel::take_letters(&db, beds))?;
    assert_eq!((one.len(), other.len()), (beds, beds));
    assert!(hostel::take_letters(&db, beds).await?.is_empty());
    hostel::reserve(&db, &("gus".into(), 0, 3)).await?;
    assert_eq!(hostel::take_letters(&db, beds).await?, ["Welcome, gus"]);
    println!("two consumers took each letter once");

    hostel::refresh_view(&db).await?;
    let (now, mut viewed) = (db.snapshot(db.timestamp().await?), 0);
    for dorm in 0..DORMS {
        let bookings = now.get_int(hostel::occupancy(dorm)).await?.unwrap_or(0);
        println!("dorm {dorm} has {bookings} bookings");
        viewed += bookings;
    }
    assert_eq!(viewed, booked.len() as i64 + 1);

    hostel::drop_guest_index(&db).await?;
    assert!(indexed_by_guest(&db).await?.is_empty());
    node.stop().await;
    Ok(())
}

/// Every guest wants a bed in every dorm, all at once. Returns the ids of the bookings.
async fn rush(db: &TxnClient, night: u32) -> Result<Vec<u64>> {
    let mut requests = JoinSet::new();
    for (dorm, guest) in (0..DORMS).flat_map(|dorm| GUESTS.map(|guest| (dorm, guest))) {
        let db = db.clone();
        requests.spawn(async move { hostel::reserve(&db, &(guest.into(), dorm, night)).await });
    }
    let mut ids = Vec::new();
    for reserved in requests.join_all().await {
        match reserved {
            Ok(id) => ids.push(id),
            Err(error) if error.is::<esker::ClientError>() => return Err(error),
            Err(error) => assert_eq!(error.to_string(), "the dorm is full"),
        }
    }
    Ok(ids)
}

/// The ids in the index by guest, each of which must lead to a booking of its guest.
async fn indexed_by_guest(db: &TxnClient) -> Result<BTreeSet<u64>> {
    db.run(async |txn| {
        let mut ids = BTreeSet::new();
        for guest in GUESTS {
            for id in hostel::look_up(txn, &hostel::by_guest(guest)).await? {
                let booking = hostel::find(txn, id).await?.ok_or("an entry has no row")?;
                assert_eq!(booking.0, guest);
                ids.insert(id);
            }
        }
        Ok(ids)
    })
    .await
}
