//! Raw puts. A request is validated and encoded before its future is created, because the future
//! would otherwise hold three copies of it while the write is in flight. With thousands of puts in
//! flight, a future has left the processor's caches by the time its response arrives, so its size
//! adds to the cost of every put.

use std::sync::Arc;

use bytes::Bytes;
use esker_engine::Cf;
use esker_raftstore::raw_value::RawValue;
use esker_raftstore::{Mutation, RequestError, WriteResult};
use esker_rpc::proto::kvrpcpb::{Context, RawBatchPutRequest, RawPutRequest};

use super::repeat::{is_repeat, without_repeats};
use super::ttl::PendingExpiry;
use super::{expires_at, family};
use crate::target::Target;
use crate::txn::raw_writes::RawWrite;
use crate::{Storage, StorageError};

/// Puts of one region that are ready to be written.
pub(crate) struct Put {
    target: Target,
    cf: Cf,
    /// The keys in the client's form.
    keys: Vec<Bytes>,
    mutations: Vec<Mutation>,
    first_expiry: Option<u64>,
    is_repeat: bool,
}

impl Put {
    pub fn of_one(storage: &Storage, request: RawPutRequest) -> Result<Box<Put>, StorageError> {
        let RawPutRequest { context, key, value, cf, ttl, .. } = request;
        Put::new(storage, context.as_ref(), &cf, [(key, value, ttl)].into_iter())
    }

    pub fn of_batch(
        storage: &Storage,
        request: RawBatchPutRequest,
    ) -> Result<Box<Put>, StorageError> {
        let RawBatchPutRequest { context, pairs, cf, ttl, ttls, .. } = request;
        // One time to live for all pairs, or one for each pair.
        if ttls.len() > 1 && ttls.len() != pairs.len() {
            let (pairs, ttls) = (pairs.len(), ttls.len());
            return Err(StorageError::Refused(format!("{pairs} pairs but {ttls} ttls")));
        }
        let ttl_of = |at: usize| match &ttls[..] {
            [] => ttl,
            [all] => *all,
            each => each[at],
        };
        let pairs = pairs.into_iter().enumerate();
        let pairs = pairs.map(|(at, pair)| (pair.key, pair.value, ttl_of(at)));
        Put::new(storage, context.as_ref(), &cf, pairs)
    }

    /// `pairs` are keys, values and times to live.
    fn new(
        storage: &Storage,
        context: Option<&Context>,
        cf: &str,
        pairs: impl ExactSizeIterator<Item = (Bytes, Bytes, u64)>,
    ) -> Result<Box<Put>, StorageError> {
        let (target, cf) = (storage.target(context)?, family(cf)?);
        let is_repeat = is_repeat(context);
        let (keys, mutations) = (Vec::with_capacity(pairs.len()), Vec::with_capacity(pairs.len()));
        let mut put = Box::new(Put { target, cf, keys, mutations, first_expiry: None, is_repeat });
        for (key, value, ttl) in pairs {
            let value = RawValue::new(value, expires_at(storage, ttl)?);
            put.first_expiry = put.first_expiry.into_iter().chain(value.expires_at).min();
            let stored = target.layout.stored(&key)?;
            put.mutations.push(Mutation::Put { cf, key: stored, value: value.encode() });
            put.keys.push(key);
        }
        Ok(put)
    }

    /// Repeats the steps of [`write_tagged`](super::write_tagged), and must be kept in step with
    /// it. Calling that function would keep further copies of its arguments in the future.
    pub async fn write(mut self: Box<Self>, storage: &Storage) -> Result<u64, StorageError> {
        let registration = storage.begin_raw_write(self.cf, &self.target, &self.keys).await?;
        if self.is_repeat {
            let mutations = std::mem::take(&mut self.mutations);
            self.mutations =
                Box::pin(without_repeats(storage, &self.target, mutations, true)).await?;
        }
        storage.shared.bulk.pause.admit(self.target.region).await;
        let is_tagged = self.target.context.tag.is_some();
        let expiry = PendingExpiry::new(storage, self.target.region, self.first_expiry);
        let result = self.into_request(storage, (registration, expiry.clone())).await;
        expiry.inspect(|expiry| expiry.on_result(&result));
        let index = result?.index;
        Ok(if is_tagged { index.0 } else { 0 })
    }

    /// Consumes the put, so that its box is freed while still in the processor's cache. The write
    /// request has its own copies of the keys, so the incoming message need not stay in memory
    /// while the write is in flight.
    #[allow(clippy::boxed_local, reason = "the caller's future would keep a copy of the content")]
    fn into_request(
        self: Box<Self>,
        storage: &Storage,
        guard: (Option<RawWrite>, Option<Arc<PendingExpiry>>),
    ) -> impl Future<Output = Result<WriteResult, RequestError>> {
        let Target { region, context, .. } = self.target;
        storage.shared.store.write(region, context, self.mutations).with_guard(guard)
    }
}
