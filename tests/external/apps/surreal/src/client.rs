//! Tests of the differences between `surrealdb-tikv-client` 0.5 and `tikv-client` 0.4: it waits until a lock has
//! expired, and then asks for its transaction with `KvCleanup`, not `KvCheckTxnStatus`.

use tikv_client::transaction::ResolveLocksOptions;
use tikv_client::{
    Backoff, CheckLevel, Error, RetryOptions, TransactionClient, TransactionOptions,
};

/// The keys of a scenario. The first is the primary. SurrealDB's own begin with `/` or `!`.
fn keys(scenario: &str) -> [String; 2] {
    ["a", "z"].map(|part| format!("client/{part}/{scenario}"))
}

async fn connect(placement: &str) -> TransactionClient {
    TransactionClient::new(vec![placement]).await.expect("the client connects")
}

/// A client writes `dead` under the keys of a scenario, and dies as soon as its commit returns. Returns
/// whether that succeeded. If `contested`, another transaction commits the second key first.
async fn commit_and_die(
    placement: &str,
    options: TransactionOptions,
    scenario: &str,
    contested: bool,
) -> bool {
    let (placement, keys) = (placement.to_owned(), keys(scenario));
    let life = async move {
        let client = connect(&placement).await;
        let options = options.drop_check(CheckLevel::None);
        let mut txn = client.begin_with_options(options).await.expect("a transaction begins");
        if contested {
            let mut other = client.begin_optimistic().await.expect("a transaction begins");
            other.put(keys[1].clone(), "other").await.expect("a put");
            other.commit().await.expect("a commit");
        }
        for key in keys {
            txn.put(key, "dead").await.expect("a put");
        }
        txn.commit().await.is_ok()
    };
    // The client leaves the rest of a commit to a task, which this runtime never gets to.
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let died = tokio::task::spawn_blocking(move || runtime().expect("a runtime").block_on(life));
    died.await.expect("the client lives until its commit returns")
}

/// The values of a scenario's keys, for a reader that outwaits their locks. No value is `-`.
async fn read(client: &TransactionClient, scenario: &str) -> Result<Vec<String>, Error> {
    let lock_backoff = Backoff::no_jitter_backoff(100, 100, 100);
    let long_backoff = RetryOptions { lock_backoff, ..RetryOptions::default_optimistic() };
    let options = TransactionOptions::new_optimistic().retry_options(long_backoff);
    let mut snapshot = client.snapshot(client.current_timestamp().await?, options);
    let mut values = Vec::new();
    for key in keys(scenario) {
        let value = snapshot.get(key).await?.unwrap_or("-".into());
        values.push(String::from_utf8(value).expect("text"));
    }
    Ok(values)
}

/// The cluster must have a bound of regions between the keys of a scenario.
pub async fn run(placement: &str) {
    let client = connect(placement).await;
    let plain = TransactionOptions::new_optimistic;
    assert!(commit_and_die(placement, plain(), "committed", false).await);
    assert!(!commit_and_die(placement, plain(), "failed", true).await);
    let asynchronous = || plain().use_async_commit();
    assert!(commit_and_die(placement, asynchronous(), "async", false).await);
    assert!(!commit_and_die(placement, asynchronous(), "half", true).await);

    assert_eq!(read(&client, "committed").await.expect("a read"), ["dead", "dead"]);
    assert_eq!(read(&client, "failed").await.expect("a read"), ["-", "other"]);
    // The commit was acknowledged, and its primary is still a lock: `KvCleanup` must not undo it.
    assert_eq!(read(&client, "async").await.expect("a read"), ["dead", "dead"]);
    assert_eq!(read(&client, "half").await.expect("a read"), ["-", "other"]);

    // Its cleanup of locks does not heed the primary's `min_commit_ts`, so the store decides.
    assert!(commit_and_die(placement, asynchronous(), "cleaned", false).await);
    let now = client.current_timestamp().await.expect("a timestamp");
    let primary = keys("cleaned")[0].clone();
    let options = ResolveLocksOptions::default();
    client.cleanup_locks(primary.clone()..=primary, &now, options).await.expect("a cleanup");
    // Only the store ends the locks outside of the range, too.
    let options = plain().no_resolve_locks();
    let found = client.snapshot(now, options).get(keys("cleaned")[1].clone()).await;
    assert_eq!(found.expect("no lock is left"), Some("dead".into()));
    println!("the commits of dead clients are whole or not there");
}
