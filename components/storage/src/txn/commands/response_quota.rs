//! Commands whose responses list whole locks, and so may be large.
//!
//! Such a response reserves memory quota while it is built. A command holds latches, so it cannot
//! wait for quota. It ends without a change instead, and runs again when quota is available.

use std::sync::Arc;

use esker_rpc::admission::responses::{Reservation, ResponsePermit};
use esker_rpc::proto::kvrpcpb::LockInfo;
use esker_rpc::service::Caller;

use crate::reads::reserve_now;
use crate::target::Target;
use crate::txn::changes::Changes;
use crate::txn::key::Key;
use crate::txn::key_error::lock_bytes;
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

/// The locks of a response so far, and the quota that they hold.
pub(super) struct ListedLocks {
    reservation: Reservation,
    bytes: usize,
}

impl ListedLocks {
    /// Reserves quota for one more lock.
    pub fn add(&mut self, lock: &LockInfo) -> Result<(), StorageError> {
        self.bytes += lock_bytes(lock);
        reserve_now(&mut self.reservation, self.bytes)
    }
}

impl Storage {
    /// Runs a command that adds each lock of its response to [`ListedLocks`].
    pub(super) async fn execute_listing_locks<A: Send + 'static>(
        &self,
        target: Target,
        keys: Arc<[Key]>,
        caller: &Caller,
        decide: impl Fn(&mut CommandContext<'_>, &mut ListedLocks) -> Result<A, StorageError>
        + Copy
        + Send
        + 'static,
    ) -> Result<(A, ResponsePermit), StorageError> {
        let mut reservation = self.reserve_response(caller.connection.clone());
        loop {
            let attempt = self.execute(target, keys.clone(), Needs::batched(), move |mut cx| {
                let mut listed = ListedLocks { reservation, bytes: 0 };
                match decide(&mut cx, &mut listed) {
                    Err(StorageError::QuotaExceeded) => {
                        *cx.changes = Changes::default();
                        Ok((None, listed))
                    }
                    response => Ok((Some(response?), listed)),
                }
            });
            let (response, bytes);
            (response, ListedLocks { reservation, bytes }) = attempt.await?;
            match response {
                Some(response) => return Ok((response, reservation.finish(bytes))),
                None => reservation.wait_for(bytes, 2 * bytes).await?,
            }
        }
    }
}
