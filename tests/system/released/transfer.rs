//! Transfers between accounts, which never lose money: `cargo run --example transfer`.

use std::error::Error;

use esker::{Bytes, ClientError, Node, TxnClient};

fn number(value: Option<Bytes>) -> i64 {
    value.and_then(|value| str::from_utf8(&value).ok()?.parse().ok()).unwrap_or(0)
}

async fn transfer(bank: &TxnClient, from: &str, to: &str, sum: i64) -> Result<(), ClientError> {
    loop {
        let mut txn = bank.begin_optimistic().await?;
        for (name, change) in [(from, -sum), (to, sum)] {
            let balance = number(txn.get(format!("account/{name}")).await?);
            txn.put(format!("account/{name}"), (balance + change).to_string()).await?;
        }
        match txn.commit().await {
            // Another transfer came in between. This one has not happened, and reads again.
            Err(error) if error.is_retryable() => continue,
            ended => return ended.map(|_| ()),
        }
    }
}

#[tokio::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let data_dir = tempfile::tempdir()?;
    let node = Node::builder().data_dir(data_dir.path()).listen("127.0.0.1:0").start().await?;
    let bank = node.txn_client().await?;
    bank.put("account/alice", "100").await?;

    tokio::try_join!(transfer(&bank, "alice", "bob", 30), transfer(&bank, "alice", "carol", 20))?;

    let now = bank.snapshot(bank.timestamp().await?);
    for (account, balance) in now.scan("account/", "account0", 10).await? {
        println!("{}: {}", String::from_utf8_lossy(&account), number(Some(balance)));
    }
    bank.flush().await;
    node.stop().await;
    Ok(())
}
