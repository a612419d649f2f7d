//! A secondary index that a watch keeps up to date: `cargo run --example index`.

use std::error::Error;

use esker::watch::{Change, Event, WatchOptions};
use esker::{ClientError, Node, TxnClient, prefix};

/// Moves `city/CITY/user/NAME` when the value of `user/NAME` changes.
async fn update_index(db: &TxnClient, changes: &[Change]) -> Result<(), ClientError> {
    db.run(async |txn| {
        for change in changes {
            let entry = |city: &[u8]| [b"city/", city, b"/", &change.key].concat();
            if let Some(city) = &change.previous {
                txn.delete(entry(city)).await?;
            }
            if let Some(city) = &change.value {
                txn.put(entry(city), "").await?;
            }
        }
        Ok(())
    })
    .await
}

#[tokio::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let data_dir = tempfile::tempdir()?;
    let node = Node::builder().data_dir(data_dir.path()).start().await?;
    let db = node.txn_client().await?;
    db.put("user/alice", "paris").await?;
    db.put("user/bob", "oslo").await?;

    let options = WatchOptions::new().snapshot(true).previous_values(true).commit_order(true);
    let mut users = db.watch_with(prefix("user/"), options).await?;

    db.put("user/alice", "rome").await?;
    db.put("user/carol", "rome").await?;
    let last_write = db.delete("user/bob").await?;

    loop {
        match users.next().await? {
            Event::Change(existing) => update_index(&db, &[existing]).await?,
            Event::Transaction(commit) => update_index(&db, &commit.changes).await?,
            // The index is complete up to here. A service stores `at`, and resumes with `since(at)`.
            Event::Resolved(at) if at >= last_write => break,
            Event::RangeDeleted(_) => return Err("users were destroyed: rebuild the index".into()),
            _ => {}
        }
    }

    let now = db.snapshot(db.timestamp().await?);
    for (entry, _) in now.range(prefix("city/")).to_vec().await? {
        println!("{}", String::from_utf8_lossy(&entry));
    }
    node.stop().await;
    Ok(())
}
