//! Why a backup begins again at a new timestamp, and how often it may.

use std::time::Duration;

use esker_client::ErrorKind;
use esker_client::bulk::BulkError;

use crate::format::Plan;
use crate::{Error, Result};

/// How often a backup begins again because a range was deleted under it.
const MAX_GAPS: usize = 2;
/// How often a backup begins again because a store has lost its part of the cut. A rolling restart
/// loses one cut for each store.
const MAX_LOST_CUTS: usize = 32;
/// Lets a deletion that spans many regions end before the next timestamp is taken.
const GAP_PAUSE: Duration = Duration::from_secs(1);

/// Why a run did not reach its manifest.
pub(super) enum Stop {
    /// The backup stays, and the next run resumes it.
    Failed(Error),
    /// A range was deleted with its history before it was copied.
    Gap(String),
    /// A store no longer has the raw keys as they were at the timestamp.
    LostCut(Error),
    /// A backup that this one builds on has a faulty file.
    BrokenChain(Error),
}

impl Stop {
    /// Classifies an error from copying, or from checking the chain. Both read only the chain's files,
    /// so a faulty file belongs to the chain.
    pub fn of(error: Error, plan: &Plan) -> Stop {
        if plan.cut.is_some() && matches!(error, Error::Bulk(BulkError::ViewLost { .. })) {
            Stop::LostCut(error)
        } else if plan.header.parent.is_some() && error.is_about_a_file() {
            Stop::BrokenChain(error)
        } else {
            Stop::Failed(error)
        }
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error)
    }
}

/// The restarts of one call.
#[derive(Default)]
pub(super) struct Restarts {
    gaps: usize,
    lost_cuts: usize,
    last_cause: Option<String>,
    chain_fault: Option<String>,
}

impl Restarts {
    /// Counts a restart, or returns the error with which the backup gives up.
    pub async fn count(&mut self, stop: Stop) -> Result<()> {
        match stop {
            Stop::Failed(error) => return Err(error),
            Stop::Gap(gap) if self.gaps == MAX_GAPS => {
                let message = format!(
                    "no backup was taken, because {gap}, as in {MAX_GAPS} attempts before: run it \
                     between the deletions, or faster with --rate-limit"
                );
                return Err(Error::new(ErrorKind::DataLoss, message));
            }
            Stop::LostCut(error) if self.lost_cuts == MAX_LOST_CUTS => {
                let message = format!(
                    "no backup was taken, because {error}, as in {MAX_LOST_CUTS} attempts before: \
                     run it when the stores stay up, or faster with --rate-limit"
                );
                return Err(Error::new(error.kind(), message));
            }
            Stop::Gap(gap) => {
                (self.gaps, self.last_cause) = (self.gaps + 1, Some(gap));
                tokio::time::sleep(GAP_PAUSE).await;
            }
            Stop::LostCut(error) => {
                (self.lost_cuts, self.last_cause) = (self.lost_cuts + 1, Some(error.to_string()));
            }
            // This happens once at most, because the next attempt builds on no chain.
            Stop::BrokenChain(error) => self.chain_fault = Some(error.to_string()),
        }
        Ok(())
    }

    /// What is wrong with the chain, once an attempt has found it broken.
    pub fn chain_fault(&self) -> Option<&str> {
        self.chain_fault.as_deref()
    }

    pub fn notes(&self) -> Vec<String> {
        let note = |cause| format!("the backup began again, because {cause}");
        self.last_cause.iter().map(note).collect()
    }
}
