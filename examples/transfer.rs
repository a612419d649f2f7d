//! Transfers between accounts, which never lose money: `cargo run --example transfer`.

use esker::{ClientError, Node, TxnClient, prefix};

#[derive(Debug, thiserror::Error)]
enum BankError {
    #[error("{0} has too little money")]
    Overdrawn(String),
    #[error(transparent)]
    Esker(#[from] ClientError),
}

async fn transfer(bank: &TxnClient, from: &str, to: &str, sum: i64) -> Result<(), BankError> {
    // The closure runs again if another transfer comes in between.
    bank.run(async |txn| {
        let balance = txn.get_int(format!("account/{from}")).await?.unwrap_or(0);
        if balance < sum {
            return Err(BankError::Overdrawn(from.to_owned()));
        }
        txn.add(format!("account/{from}"), -sum).await?;
        txn.add(format!("account/{to}"), sum).await?;
        Ok(())
    })
    .await
}

#[tokio::main]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data_dir = tempfile::tempdir()?;
    let node = Node::builder().data_dir(data_dir.path()).start().await?;
    let bank = node.txn_client().await?;
    bank.put("account/alice", "100").await?;

    let pay = |to, sum| transfer(&bank, "alice", to, sum);
    let (bob, carol, dave) = tokio::join!(pay("bob", 40), pay("carol", 40), pay("dave", 40));
    let refusals: Vec<BankError> = [bob, carol, dave].into_iter().filter_map(Result::err).collect();
    assert!(matches!(refusals[..], [BankError::Overdrawn(_)]), "{refusals:?}");
    println!("one transfer was refused: {}", refusals[0]);

    let mut accounts = bank.snapshot(bank.timestamp().await?).range(prefix("account/"));
    while let Some((account, balance)) = accounts.next().await? {
        println!("{}: {}", str::from_utf8(&account)?, str::from_utf8(&balance)?);
    }
    node.stop().await;
    Ok(())
}
