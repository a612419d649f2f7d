//! Backup and restore between whole clusters, by the embedding API and by the command.
//!
//! What was restored is read with the ordinary clients. `tests/external/backup` adds a real S3 server.

mod bank;
mod commands;
mod consistency;
mod increments;
mod interruptions;
mod range_deletion;
mod sample;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use esker::backup::object_store::memory::InMemory;
use esker::backup::{
    CreateOptions, Created, Location, RateLimit, RestoreOptions, Restored, Result, create, restore,
};
use esker::{Cluster, ClusterOptions, KvClient, TxnClient};
use esker_model::{KeyRange, Timestamp};
use serde_json::Value;

use crate::common::process::{Finished, run};

type Pairs = BTreeMap<Bytes, Bytes>;

/// A cluster in this process, and its clients.
struct Site {
    cluster: Cluster,
    kv: KvClient,
    txn: TxnClient,
}

impl Site {
    async fn start(stores: u32) -> Site {
        let options = ClusterOptions { stores, ..ClusterOptions::default() };
        let cluster = Cluster::start(options).await.expect("the cluster starts");
        let kv = cluster.client().await.expect("it has a client");
        Site { cluster, txn: TxnClient::new(kv.clone()), kv }
    }

    fn address(&self) -> &str {
        self.cluster.placement_address()
    }

    async fn now(&self) -> Timestamp {
        self.txn.timestamp().await.expect("placement responds")
    }

    async fn raw_pairs(&self) -> Pairs {
        self.kv.scan("", "", u32::MAX).await.expect("it scans").into_iter().collect()
    }

    async fn txn_pairs(&self) -> Pairs {
        pairs_at(&self.txn, self.now().await).await
    }

    /// Writes the same pairs as transactional keys, and with `-raw` appended as raw ones.
    async fn fill(&self, pairs: impl IntoIterator<Item = (String, String)>) {
        let (mut transaction, mut raw) = (self.txn.begin_optimistic().await.unwrap(), Vec::new());
        for (key, value) in pairs {
            raw.push((Bytes::from(format!("{key}-raw")), Bytes::from(value.clone())));
            transaction.put(key, value).await.expect("it is buffered");
        }
        transaction.commit().await.expect("it commits");
        self.kv.batch_put(raw).await.expect("it is written");
    }

    /// Deletes all raw and transactional keys, as clients do.
    async fn clear(&self) {
        let mut transaction = self.txn.begin_optimistic().await.expect("it begins");
        for key in self.txn_pairs().await.into_keys() {
            transaction.delete(key).await.expect("it is buffered");
        }
        transaction.commit().await.expect("it commits");
        self.kv.delete_range(..).await.expect("it is deleted");
    }

    async fn destroy_range(&self, from: &str, to: &str) {
        let client = tikv_client::TransactionClient::new(vec![self.address()]).await.unwrap();
        client.unsafe_destroy_range(from.to_owned()..to.to_owned()).await.expect("it is destroyed");
    }

    /// TiKV's own clients, in a keyspace.
    async fn tenant(&self, name: &str) -> (tikv_client::RawClient, tikv_client::TransactionClient) {
        let (members, config) =
            (vec![self.address()], tikv_client::Config::default().with_keyspace(name));
        let raw = tikv_client::RawClient::new_with_config(members.clone(), config.clone()).await;
        let txn = tikv_client::TransactionClient::new_with_config(members, config).await;
        (raw.expect("the keyspace exists"), txn.expect("the keyspace exists"))
    }

    /// Gives a key of a keyspace a raw and a transactional value.
    async fn put_in(&self, keyspace: &str, key: &str, value: &str) {
        let (raw, txn) = self.tenant(keyspace).await;
        raw.put(key.to_owned(), value.to_owned()).await.expect("it is written");
        let mut transaction = txn.begin_optimistic().await.expect("it begins");
        transaction.put(key.to_owned(), value.to_owned()).await.expect("it is buffered");
        transaction.commit().await.expect("it commits");
    }

    /// The value of a key of a keyspace, which must be the same in both kinds.
    async fn get_in(&self, keyspace: &str, key: &str) -> Option<String> {
        let (raw, txn) = self.tenant(keyspace).await;
        let mut transaction = txn.begin_optimistic().await.expect("it begins");
        let value = transaction.get(key.to_owned()).await.expect("it is read");
        transaction.commit().await.expect("it commits");
        assert_eq!(raw.get(key.to_owned()).await.expect("it is read"), value);
        value.map(|value| String::from_utf8(value).expect("it is text"))
    }

    async fn barriers(&self) -> Vec<String> {
        let state = self.kv.placement().calls().gc_state().await.expect("placement responds");
        state.gc_barriers.into_iter().map(|barrier| barrier.barrier_id).collect()
    }

    async fn back_up(&self, location: &Location, incremental: bool) -> Created {
        let mut options = unlimited();
        options.incremental = incremental;
        create(&self.txn, location, &options).await.expect("the backup completes")
    }

    async fn restore_at(&self, location: &Location, at: Option<Timestamp>) -> Result<Restored> {
        let mut options = RestoreOptions::default();
        options.at = at;
        restore(&self.txn, location, &options).await
    }

    /// Runs a command, whose words are separated by spaces.
    async fn run(&self, line: &str) -> Finished {
        run(&line.split(' ').chain(["--placement", self.address()]).collect::<Vec<_>>()).await
    }

    async fn json(&self, line: &str) -> Value {
        let finished = self.run(&format!("{line} --json")).await;
        assert!(finished.status.success(), "{line}: {finished:?}");
        serde_json::from_str(&finished.output).expect("it is JSON")
    }

    /// The message of a command that must fail.
    async fn refusal(&self, line: &str) -> String {
        let finished = self.run(line).await;
        assert_eq!(finished.status.code(), Some(1), "{line}: {finished:?}");
        finished.errors
    }
}

async fn pairs_at(client: &TxnClient, at: Timestamp) -> Pairs {
    client.snapshot(at).scan("", "", u32::MAX).await.expect("it scans").into_iter().collect()
}

fn in_memory() -> Location {
    Location::new(Arc::new(InMemory::new()), "memory")
}

fn unlimited() -> CreateOptions {
    let mut options = CreateOptions::default();
    options.rate = RateLimit::unlimited();
    options
}

/// `count` pairs under a prefix, with values of `size` bytes or more.
fn numbered(prefix: &str, count: usize, size: usize) -> Vec<(String, String)> {
    (0..count).map(|number| (format!("{prefix}{number:04}"), format!("{number:0size$}"))).collect()
}

fn prefixed(prefix: &str) -> KeyRange {
    KeyRange::new(prefix.to_owned().into(), Some(format!("{prefix}~").into())).expect("not empty")
}
