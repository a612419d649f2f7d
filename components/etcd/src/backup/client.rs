//! Sends the steps of a restore to the sequencer. Every step is idempotent, so it is retried at a
//! new placement leader.

use std::time::Duration;

use bytes::Bytes;
use esker_client::{ClientError, ErrorKind, PlacementClient};
use esker_model::{KeyRange, Timestamp};
use tonic::{Code, Response};

use crate::concurrency::client::{Client, failure};
use crate::proto::etcdrestorepb::step_request::{Clear, Finish, Step};
use crate::proto::etcdrestorepb::{Keys, Page, StepRequest, StepResponse, restore_client};

/// Longer than a server takes to read a step, find a leader and give up on the commit.
const STEP_TIMEOUT: Duration = Duration::from_secs(45);

/// A restore's client of etcd's API. A restore is identified by the timestamp at which it marked
/// the cluster.
///
/// Every call fails with [`ErrorKind::IncompatibleVersion`] if the cluster cannot restore etcd's keys.
#[derive(Clone, Debug)]
pub struct RestoreClient(Client);

fn bounds(keys: &KeyRange) -> Keys {
    Keys { start: keys.start().clone(), end: keys.end().cloned() }
}

impl RestoreClient {
    /// A client of the cluster that `placement` belongs to.
    pub fn new(placement: PlacementClient) -> RestoreClient {
        RestoreClient(Client::new(placement))
    }

    /// The first of these etcd keys that exists.
    pub async fn first_key(&self, keys: &KeyRange) -> Result<Option<Bytes>, ClientError> {
        Ok(self.send(Timestamp::ZERO, Step::Check(bounds(keys))).await?.existing_key)
    }

    /// Fences the keys and raises the revision, unless a key exists or the restore has begun before.
    pub async fn begin(&self, id: Timestamp, keys: &KeyRange) -> Result<StepResponse, ClientError> {
        self.send(id, Step::Begin(bounds(keys))).await
    }

    /// Writes the pairs and leases of a page that the cluster does not have yet.
    pub async fn load(&self, id: Timestamp, page: Page) -> Result<(), ClientError> {
        self.send(id, Step::Load(page)).await.map(drop)
    }

    /// Deletes some of the restore's keys, but only while the restore fences them. Fails after
    /// [`finish`](Self::finish).
    pub async fn clear(&self, id: Timestamp) -> Result<StepResponse, ClientError> {
        self.send(id, Step::Clear(Clear {})).await
    }

    /// Lifts the fence of a restore that has written all its keys.
    pub async fn finish(&self, id: Timestamp) -> Result<(), ClientError> {
        self.send(id, Step::Finish(Finish { is_given_up: false })).await.map(drop)
    }

    /// Lifts the fence of a restore that will not be completed, if it has one.
    pub async fn give_up(&self, id: Timestamp) -> Result<(), ClientError> {
        self.send(id, Step::Finish(Finish { is_given_up: true })).await.map(drop)
    }

    async fn send(&self, id: Timestamp, step: Step) -> Result<StepResponse, ClientError> {
        let request = StepRequest { restore: id.0, step: Some(step) };
        let attempt = |channel| {
            let request = request.clone();
            async move {
                match restore_client::RestoreClient::new(channel).step(request).await {
                    Ok(response) => Ok(response.map(Some)),
                    Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
                    Err(status) => Err(status),
                }
            }
        };
        self.0.call(STEP_TIMEOUT, attempt).await?.ok_or_else(|| {
            failure(
                ErrorKind::IncompatibleVersion,
                "the cluster cannot restore etcd's keys: finish its upgrade (see `esker cluster-version`), \
                 and build embedded members with the feature `etcd`",
            )
        })
    }
}
