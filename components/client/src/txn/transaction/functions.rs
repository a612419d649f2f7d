//! A transaction's counts and calls of functions. The stores see only its snapshot, and not its writes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use esker_model::KeyRange;
use futures_util::stream::{self, TryStreamExt};

use super::Transaction;
use crate::error::{ClientError, ErrorKind};
use crate::range::{IntoKeyRange, owned};
use crate::txn::view::View;
use crate::txn::{Isolation, Results};

impl Transaction {
    /// The number of keys in a range, with this transaction's own writes. The whole range counts as
    /// read. The stores count the keys, unless the transaction has written in the range.
    pub async fn count(&self, range: impl IntoKeyRange) -> Result<u64, ClientError> {
        let Some(range) = range.into_key_range()? else { return Ok(0) };
        if self.buffer.has_writes_in(&range) {
            let keys = self.range(range).keys_only();
            return keys.try_fold(0, |count, _| std::future::ready(Ok(count + 1))).await;
        }
        let view = self.read_whole(&range);
        self.operation().run(async { view.snapshot().await?.count(range).await }).await
    }

    /// Runs a function as [`Snapshot::call`](crate::Snapshot::call) does. The whole range counts as
    /// read, however many results are taken.
    ///
    /// A function cannot see this transaction's writes, so the call fails with
    /// [`ErrorKind::InvalidInput`] if there are any in the range.
    pub fn call(
        &self,
        function: &str,
        range: impl IntoKeyRange,
        argument: impl AsRef<[u8]>,
    ) -> Results {
        let read = range.into_key_range().and_then(|range| match range {
            Some(range) if self.buffer.has_writes_in(&range) => {
                let why = "a function cannot see what this transaction has written in its range: \
                           call it before those writes, or scan the range";
                Err(ClientError::labelled(ErrorKind::InvalidInput, why))
            }
            range => Ok(range.map(|range| (self.read_whole(&range), range))),
        });
        let (function, argument) = (function.to_owned(), owned(argument));
        let results = self.operation().run(async move {
            let Some((view, range)) = read? else { return Ok(Results::of(stream::empty())) };
            Ok::<_, ClientError>(view.snapshot().await?.call(&function, range, argument))
        });
        Results::of(stream::once(results).try_flatten())
    }

    /// Records a range as read, and returns the view in which to read it.
    fn read_whole(&self, range: &KeyRange) -> View {
        self.shared.is_needed.store(true, Relaxed);
        if self.options.isolation == Isolation::Serializable {
            self.shared.reads.lock().add_range(range.clone());
        }
        View { shared: Arc::clone(&self.shared), newer: self.newer() }
    }
}
