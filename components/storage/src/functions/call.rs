//! One run of a function: rows flow in, and a response flows out.
//!
//! A run's input ends early when it has read or emitted enough, has taken its time slice, or meets a
//! lock. The function cannot tell that from the end of its range, so it finishes as usual.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use bytes::{Buf, Bytes};
use esker_rpc::limits::MAX_RUN_RESULT_BYTES;
use esker_rpc::proto::functionpb::CallResponse;
use esker_rpc::proto::functionpb::failure::Cause;
use esker_rpc::proto::kvrpcpb::KvPair;
use parking_lot::Mutex;

use super::{Function, failed};
use crate::StorageError;
use crate::txn::reads::scan::rows::{Chunk, Rows};

/// The input of a run ends after this many bytes of rows. Whatever row comes last, a function may then
/// emit as much as it has read.
const MAX_INPUT_BYTES: usize = MAX_RUN_RESULT_BYTES - esker_model::limits::MAX_COMMAND_BYTES;

/// The input of a run ends once it has emitted this many bytes, so that results flow in small responses.
const RESULT_PAGE_BYTES: usize = 1 << 20;

/// The size counted for each row and each result on top of its bytes. It bounds the number of empty ones.
const ITEM_OVERHEAD_BYTES: usize = size_of::<Bytes>();

/// The text of an error or a panic is truncated to this length.
const MAX_MESSAGE_BYTES: usize = 1 << 10;

/// What a function reads from and emits to, during one run.
///
/// A run covers consecutive rows of one region, in key order. A client's call has at least one run
/// for each region, and a run may have no rows. So emit partial results, which the caller combines.
pub struct Call {
    argument: Bytes,
    /// The prefix of the caller's keyspace, or empty.
    prefix: Bytes,
    control: Arc<Control>,
    /// The rows that were read and not handed over yet.
    buffer: VecDeque<KvPair>,
    input_bytes: usize,
    result_bytes: usize,
    has_ended: bool,
    /// The response so far. Nothing is added to an error or a failure.
    outcome: Result<CallResponse, StorageError>,
}

/// The state that a run shares with the task that watches it.
pub(super) struct Control {
    /// The request owns the rows, and may end before the function does.
    rows: Weak<Mutex<Rows>>,
    /// Set when the run has had its time slice.
    pub must_pause: AtomicBool,
    /// Set when the run has exceeded its time limit.
    pub is_overdue: AtomicBool,
}

impl Control {
    /// Whether the run is in the engine, and not in the function's code.
    pub fn is_reading(&self) -> bool {
        self.rows.upgrade().is_some_and(|rows| rows.is_locked())
    }
}

impl Call {
    /// The argument that the caller passed.
    pub fn argument(&self) -> Bytes {
        self.argument.clone()
    }

    /// The next key and its value, or `None` at the end of this run's rows. In a keyspace, keys do
    /// not have its prefix.
    ///
    /// A function that returns before it has seen `None` skips the remaining rows of the region.
    pub fn next_row(&mut self) -> Option<(Bytes, Bytes)> {
        while !self.has_ended {
            match self.buffer.pop_front() {
                None => self.refill(),
                Some(row) if row.error.is_some() || self.is_full() => self.end_before(row),
                Some(KvPair { mut key, value, .. }) => {
                    self.input_bytes += ITEM_OVERHEAD_BYTES + key.len() + value.len();
                    if !self.prefix.is_empty() && key.starts_with(&self.prefix) {
                        key.advance(self.prefix.len());
                    }
                    return Some((key, value));
                }
            }
        }
        if self.control.is_overdue.load(Relaxed) {
            self.abort(Cause::TimeLimit);
        }
        None
    }

    /// Sends a result to the caller, once the function has returned `Ok`.
    ///
    /// The results of one run may have 16 MiB, counting 32 more bytes for each. Beyond that the call
    /// fails, and the function is unwound as by a panic.
    pub fn emit(&mut self, result: impl AsRef<[u8]>) {
        let result = result.as_ref();
        self.result_bytes = self.result_bytes.saturating_add(ITEM_OVERHEAD_BYTES + result.len());
        if self.result_bytes > MAX_RUN_RESULT_BYTES {
            self.abort(Cause::ResultTooLarge);
        } else if self.control.is_overdue.load(Relaxed) {
            self.abort(Cause::TimeLimit);
        } else if let Some(response) = self.response() {
            response.results.push(Bytes::copy_from_slice(result));
        }
    }

    pub(super) fn new(rows: &Arc<Mutex<Rows>>, argument: Bytes, prefix: Bytes) -> Self {
        let (must_pause, is_overdue) = Default::default();
        Call {
            argument,
            prefix,
            control: Arc::new(Control { rows: Arc::downgrade(rows), must_pause, is_overdue }),
            buffer: VecDeque::new(),
            input_bytes: 0,
            result_bytes: 0,
            has_ended: false,
            outcome: Ok(CallResponse::default()),
        }
    }

    pub(super) fn control(&self) -> Arc<Control> {
        Arc::clone(&self.control)
    }

    /// Runs the function on this thread.
    pub(super) fn run(mut self, function: &Function) -> Result<CallResponse, StorageError> {
        self.refill();
        // A client that waits for a lock repeats its request, which must not add results.
        if let Some(locked) = self.buffer.pop_front_if(|row| row.error.is_some()) {
            self.end_before(locked);
            return self.outcome;
        }
        let run = || function(&mut self).map_err(|error| error.to_string());
        let (cause, mut message) = match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(())) => return self.outcome,
            Ok(Err(message)) => (Cause::Error, message),
            Err(panic) => (Cause::Panic, text_of(&*panic).to_owned()),
        };
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        self.fail(cause, message);
        self.outcome
    }

    /// The response, unless the run has failed.
    fn response(&mut self) -> Option<&mut CallResponse> {
        self.outcome.as_mut().ok().filter(|response| response.failure.is_none())
    }

    /// Never true before the first row, so every run makes progress.
    fn is_full(&self) -> bool {
        self.input_bytes > 0
            && (self.input_bytes >= MAX_INPUT_BYTES
                || self.result_bytes >= RESULT_PAGE_BYTES
                || self.control.must_pause.load(Relaxed))
    }

    fn refill(&mut self) {
        let Some(rows) = self.control.rows.upgrade() else {
            // The request has ended, and nobody reads the response.
            self.has_ended = true;
            return;
        };
        let chunk = rows.lock().next_chunk(std::mem::take(&mut self.buffer).into());
        match chunk {
            Ok(Chunk::Rows(rows)) => self.buffer = rows.into(),
            Ok(Chunk::End { next_key }) => self.end_at(next_key),
            Err(error) => (self.outcome, self.has_ended) = (Err(error), true),
        }
    }

    /// Ends the input before this row. If the row is locked, the response lists the locks that have
    /// been read, so that the client resolves them together.
    fn end_before(&mut self, row: KvPair) {
        self.end_at(Some(Bytes::copy_from_slice(&row.key)));
        let later = std::mem::take(&mut self.buffer).into_iter().filter_map(|row| row.error);
        if let (Some(first), Some(response)) = (row.error, self.response()) {
            response.errors = std::iter::once(first).chain(later).map(|error| *error).collect();
        }
    }

    fn end_at(&mut self, next_key: Option<Bytes>) {
        self.has_ended = true;
        if let Some(response) = self.response() {
            response.next_key = next_key;
        }
    }

    /// Fails the run, unless it has failed already.
    fn fail(&mut self, cause: Cause, message: String) {
        self.has_ended = true;
        if let Some(response) = self.response() {
            *response = failed(cause, message);
        }
    }

    /// Fails the run, and leaves the function, which might otherwise loop for ever. It does not unwind
    /// where that would abort the process.
    fn abort(&mut self, cause: Cause) {
        self.fail(cause, String::new());
        if cfg!(panic = "unwind") && !std::thread::panicking() {
            resume_unwind(Box::new(cause));
        }
    }
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let formatted = || panic.downcast_ref::<String>().map(String::as_str);
    panic.downcast_ref::<&str>().copied().or_else(formatted).unwrap_or("no message")
}
