//! Commits whose outcome a test cluster hides from its clients.
//!
//! A client repeats a lost request by itself, so a program sees an unknown outcome only after a long
//! outage. These faults produce that result at once.

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::channel::{CommitFault, Faults};
use esker_rpc::proto::kvrpcpb::Requester;

use super::TxnClient;
use crate::error::ClientError;

impl TxnClient {
    /// Runs the commit of a transaction that writes `key`, with the fault that a test has asked for.
    pub(super) async fn with_commit_fault(
        &self,
        key: &Bytes,
        commit: std::pin::Pin<&mut impl Future<Output = Result<Timestamp, ClientError>>>,
    ) -> Result<Timestamp, ClientError> {
        let faults = self.kv.placement().dialer().faults();
        let faults = faults.filter(|_| self.kv.requester == Requester::Client);
        let strikes = |fault| faults.is_some_and(|faults: &Faults| faults.take_commit_fault(fault));
        let lost = |what: &str| ClientError::OutcomeUnknown {
            call: "commit",
            key: key.clone(),
            reason: format!("the test cluster lost its {what}"),
        };
        if strikes(CommitFault::RequestLost) {
            return Err(lost("request"));
        }
        let commit = commit.await?;
        if strikes(CommitFault::ResponseLost) { Err(lost("response")) } else { Ok(commit) }
    }
}
