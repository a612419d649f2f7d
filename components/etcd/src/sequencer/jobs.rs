//! The jobs of a sequencer's task, from its queue until their callers have a response.

use std::collections::VecDeque;

use tokio::sync::{mpsc, oneshot};

use super::{Job, MAX_QUEUED_COMMANDS, Reply};
use crate::error::{Error, Result};
use crate::eval::batch::Command;

/// The maximum number of commands in a batch.
const MAX_BATCH_COMMANDS: usize = 1024;

/// The jobs of a sequencer. Dropping this closes the queue, and sends each caller an error.
pub struct Jobs {
    pub queue: mpsc::Receiver<Job>,
    /// Jobs that were taken from the queue, but not evaluated.
    pub waiting: VecDeque<Job>,
    /// Evaluated jobs, with the replies to send when the batch has committed.
    pub pending: Vec<(Job, Result<Reply>)>,
    /// Whether the pending jobs may have been committed.
    pub is_in_doubt: bool,
    /// Writes that are postponed because they have no caller to refuse. Each belongs to a candidate
    /// from before the refusals began.
    deferred: Vec<Job>,
}

impl Jobs {
    pub fn new(queue: mpsc::Receiver<Job>) -> Jobs {
        let (waiting, pending, is_in_doubt, deferred) = Default::default();
        Jobs { queue, waiting, pending, is_in_doubt, deferred }
    }

    /// Takes jobs for a batch.
    pub fn gather(&mut self) {
        self.deferred.drain(..).rev().for_each(|job| self.waiting.push_front(job));
        self.receive(MAX_BATCH_COMMANDS);
    }

    /// Takes the jobs that write nothing, and refuses all others.
    pub fn refuse_writes(&mut self, error: &Error) {
        self.receive(self.waiting.len() + MAX_QUEUED_COMMANDS);
        for job in std::mem::take(&mut self.waiting) {
            match job {
                Job { command: Command::Sync, .. } => self.waiting.push_back(job),
                Job { reply: None, .. } => self.deferred.push(job),
                _ => job.respond(Err(error.clone())),
            }
        }
    }

    fn receive(&mut self, limit: usize) {
        while self.waiting.len() < limit
            && let Ok(job) = self.queue.try_recv()
        {
            self.waiting.push_back(job);
        }
        // Drop the jobs whose callers have gone. At most, those callers were told that the outcome
        // is unknown.
        self.waiting.retain(|job| !job.reply.as_ref().is_some_and(oneshot::Sender::is_closed));
    }

    /// Requeues the jobs of a batch that was not committed, in their original order.
    pub fn requeue(&mut self) {
        self.pending.drain(..).rev().for_each(|(job, _)| self.waiting.push_front(job));
    }

    pub fn respond(&mut self) {
        self.pending.drain(..).for_each(|(job, result)| job.respond(result));
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        self.queue.close();
        self.receive(usize::MAX);
        let evaluated = if self.is_in_doubt { Error::LeaderFailed } else { Error::LeaderChanged };
        self.pending.drain(..).for_each(|(job, _)| job.respond(Err(evaluated.clone())));
        self.waiting.drain(..).for_each(|job| job.respond(Err(Error::LeaderChanged)));
    }
}

impl Job {
    fn respond(self, result: Result<Reply>) {
        if let Some(reply) = self.reply {
            let _ = reply.send(result);
        }
    }
}
