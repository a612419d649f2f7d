//! Functions that a program has registered, and the request that runs one next to the data.
//!
//! A client's call is a series of requests. Each is one *run* of the function over the next rows of
//! one region, and its response has the run's results and the key at which to continue. The store
//! keeps nothing between two requests, and the client takes the results and the key together. So
//! every row counts exactly once, whatever is retried, split or moved.
//!
//! | module | what it owns |
//! |---|---|
//! | `call` | what a function sees: its rows, its argument, and the bounds of one run |
//! | `threads` | the threads on which functions run, and their time limit |

mod call;
mod threads;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::{Feature, Timestamp};
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::limits::MAX_ARGUMENT_BYTES;
use esker_rpc::proto::functionpb::failure::Cause;
use esker_rpc::proto::functionpb::{CallRequest, CallResponse, Failure};
use esker_rpc::proto::kvrpcpb::{ApiVersion, ScanRequest};
use esker_rpc::service::Caller;
use parking_lot::Mutex;
use prost::Message;

pub use self::call::Call;
use self::threads::Threads;
use crate::reads::reserve_now;
use crate::txn::reads::scan::rows::Rows;
use crate::{Storage, StorageError};

/// The label of the built-in count in metrics.
const COUNT_LABEL: &str = "(count)";

/// The length of the prefix that a keyspace adds to its keys.
const KEYSPACE_PREFIX_BYTES: usize = 4;

/// What a function returns. The text of an error is sent to the caller.
pub type FunctionResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

type Function = Arc<dyn Fn(&mut Call) -> FunctionResult + Send + Sync>;

/// A program's functions, by name.
#[derive(Clone, Default)]
pub struct Functions(BTreeMap<String, Function>);

impl Functions {
    /// Adds a function, in place of an earlier one with this name.
    pub fn insert(
        &mut self,
        name: impl Into<String>,
        function: impl Fn(&mut Call) -> FunctionResult + Send + Sync + 'static,
    ) {
        self.0.insert(name.into(), Arc::new(function));
    }
}

impl fmt::Debug for Functions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// The functions of one store, each with threads of its own. The built-in count has no name.
pub(crate) struct Registry(BTreeMap<Option<String>, (Function, Arc<Threads>)>);

impl Registry {
    pub fn new(functions: &Functions, read_threads: usize) -> Self {
        // The series must exist before the first run, or a rate would miss that run.
        for name in functions.0.keys().map(String::as_str).chain([COUNT_LABEL]) {
            count_runs(name.to_owned(), "ok", 0);
        }
        let named = functions.0.iter().map(|(name, it)| (Some(name.clone()), Arc::clone(it)));
        let all = named.chain([(None, Arc::new(count) as Function)]);
        Registry(all.map(|(name, it)| (name, (it, Threads::new(read_threads)))).collect())
    }
}

fn count(call: &mut Call) -> FunctionResult {
    let rows = std::iter::from_fn(|| call.next_row()).count() as u64;
    call.emit(rows.to_be_bytes());
    Ok(())
}

/// The response of a run that has failed.
fn failed(cause: Cause, message: String) -> CallResponse {
    CallResponse { failure: Some(Failure { cause: cause.into(), message }), ..Default::default() }
}

impl Storage {
    /// Lets clients call these functions.
    pub fn with_functions(mut self, functions: &Functions) -> Self {
        let shared = Arc::make_mut(&mut self.shared);
        shared.functions = Arc::new(Registry::new(functions, shared.reads.threads));
        self
    }
}

/// `KvCall`: one run of a function.
pub(crate) async fn run(
    storage: &Storage,
    request: CallRequest,
    caller: Caller,
) -> Result<(CallResponse, ResponsePermit), StorageError> {
    let CallRequest { context, function: name, argument, start_key, end_key, version } = request;
    let region = storage.target(context.as_ref())?.region;
    storage.require(Feature::Functions)?;
    if argument.len() > MAX_ARGUMENT_BYTES {
        return Err(StorageError::Refused(format!(
            "the argument has {} bytes, and a function takes at most {MAX_ARGUMENT_BYTES}",
            argument.len()
        )));
    }
    let is_in_keyspace = context.as_ref().is_some_and(|it| it.api_version() == ApiVersion::V2);
    let prefix = start_key.get(..KEYSPACE_PREFIX_BYTES).filter(|_| is_in_keyspace);
    let prefix = prefix.map(Bytes::copy_from_slice).unwrap_or_default();
    let key_only = name.is_none();
    let scan = ScanRequest { context, start_key, end_key, version, key_only, ..Default::default() };
    // Only this request owns the rows, so a function that never returns pins no view.
    let rows = Arc::new(Mutex::new(Rows::open(storage, scan, threads::RUN_SLICE).await?));
    // The view comes first, so that a node which no longer serves the region redirects its client.
    let Some((function, threads)) = storage.shared.functions.0.get(&name) else {
        // A client can send any name, so it must not become a label.
        metrics::counter!("esker_function_unknown_total").increment(1);
        return Ok((failed(Cause::Unknown, String::new()), ResponsePermit::default()));
    };
    // The copy keeps the incoming message from staying in memory with such a function.
    let call = Call::new(&rows, Bytes::copy_from_slice(&argument), prefix);
    let label = name.unwrap_or_else(|| COUNT_LABEL.to_owned());
    let response = if storage.shared.has_other_threads {
        threads.run(storage.store(), region, &label, Arc::clone(function), call).await?
    } else {
        call.run(function)?
    };
    drop(rows);
    record_outcome(label, &response);
    storage.end_read(region, Timestamp(version)).await?;
    let bytes = response.encoded_len() + size_of_val(&response.results[..]);
    let mut reservation = storage.reserve_response(caller.connection);
    reserve_now(&mut reservation, bytes)?;
    Ok((response, reservation.finish(bytes)))
}

fn record_outcome(function: String, response: &CallResponse) {
    let outcome = match response.failure.as_ref().map(Failure::cause) {
        None => "ok",
        Some(Cause::Error | Cause::Unknown) => "error",
        Some(Cause::Panic) => "panic",
        Some(Cause::TimeLimit | Cause::Stuck) => "time_limit",
        Some(Cause::ResultTooLarge) => "too_large",
    };
    count_runs(function, outcome, 1);
}

fn count_runs(function: String, outcome: &'static str, runs: u64) {
    metrics::counter!("esker_function_runs_total", "function" => function, "outcome" => outcome)
        .increment(runs);
}
