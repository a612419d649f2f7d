//! Serves the steps of a restore. Those that change something are commands of a batch.

use bytes::Bytes;

use super::Sequencer;
use crate::error::{Error, Result};
use crate::eval::batch::{Command, Outcome};
use crate::eval::restore::first_key;
use crate::proto::etcdrestorepb::step_request::Step;
use crate::proto::etcdrestorepb::{StepRequest, StepResponse};

impl Sequencer {
    /// Serves one step. A check, or the end of a restore that never began, leaves an unused
    /// keyspace unclaimed.
    pub async fn restore(&self, request: &StepRequest) -> Result<StepResponse> {
        let mut response = StepResponse::default();
        if !matches!(request.step, Some(Step::Load(_))) {
            // An earlier attempt may still be queued, and a safe point may have passed the view.
            self.submit(Command::Sync, &Bytes::new()).await?;
        }
        let has_begun = self.state.lock().restores.get(request.restore).is_some();
        match &request.step {
            None => return Err(Error::Malformed("the restore's request has no step".to_owned())),
            Some(Step::Check(keys)) => {
                let (view, _scanning) = self.view().await;
                response.existing_key = first_key(&view, keys).await?;
            }
            Some(Step::Clear(_) | Step::Finish(_)) if !has_begun => {}
            Some(_) => {
                let reply = self.submit(Command::Restore(request.clone()), &Bytes::new()).await?;
                let Outcome::Restore(response) = reply.outcome else {
                    unreachable!("a step has a response")
                };
                return Ok(response);
            }
        }
        self.confirm().await.map(|()| response)
    }
}
