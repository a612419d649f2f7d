//! TiKV as YCSB's table, through TiKV's unmodified client. Esker speaks the same protocol.

use std::path::PathBuf;

use bytes::Bytes;
use tikv_client::{Config, Error, RawClient};

use super::{Database, DatabaseError};

/// TiKV's client.
pub struct TikvClient(RawClient);

impl TikvClient {
    /// Connects to a cluster through its placement driver.
    ///
    /// # Errors
    /// The client's error message, as one line.
    pub async fn connect(endpoints: Vec<String>) -> Result<TikvClient, String> {
        TikvClient::connect_with_files(endpoints, None).await
    }

    /// As [`connect`](Self::connect), with the files of a CA, a certificate and a key for TLS.
    ///
    /// # Errors
    /// The client's error message, as one line.
    pub async fn connect_with_files(
        endpoints: Vec<String>,
        files: Option<[PathBuf; 3]>,
    ) -> Result<TikvClient, String> {
        // By default the client gives up after two seconds, which is less than an election.
        let mut config = Config::default().with_timeout(std::time::Duration::from_secs(20));
        if let Some([ca, certificate, key]) = files {
            config = config.with_security(ca, certificate, key);
        }
        let connected = RawClient::new_with_config(endpoints, config).await;
        connected.map(TikvClient).map_err(|error| error.to_string())
    }
}

fn failed(error: Error) -> DatabaseError {
    DatabaseError::Request(error.into())
}

impl Database for TikvClient {
    async fn read(&self, key: Bytes) -> Result<Option<Bytes>, DatabaseError> {
        let value = self.0.get(Vec::from(key)).await.map_err(failed)?;
        Ok(value.map(Bytes::from))
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), DatabaseError> {
        self.0.put(Vec::from(key), Vec::from(value)).await.map_err(failed)
    }

    async fn write_batch(&self, records: Vec<(Bytes, Bytes)>) -> Result<(), DatabaseError> {
        let pairs = records.into_iter().map(|(key, value)| (Vec::from(key), Vec::from(value)));
        self.0.batch_put(pairs).await.map_err(failed)
    }

    async fn scan(&self, start: Bytes, limit: u32) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
        let found = self.0.scan(Vec::from(start).., limit).await.map_err(failed)?;
        let pair = |pair: tikv_client::KvPair| (Vec::from(pair.0).into(), pair.1.into());
        Ok(found.into_iter().map(pair).collect())
    }
}
