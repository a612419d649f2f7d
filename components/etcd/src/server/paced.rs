//! Paced responses, whose memory can be reclaimed from a client that does not read.
//!
//! Bytes that were passed to HTTP/2 stay in memory for as long as the connection lives. So a task
//! holds each message, and passes on copies of small pieces. If the client takes none while other
//! calls need memory, the task ends the call.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::error::{Error, Result};

const PIECE_BYTES: usize = 32 << 10;

/// A client that has taken no piece for this long counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The bytes of `messages`, in pieces. `wanted` is notified when another call finds no memory.
pub fn pace(
    messages: impl Stream<Item = Result<Bytes>> + Send + 'static,
    wanted: Arc<Notify>,
) -> BoxStream<'static, Result<Bytes>> {
    let ((pieces, mut taken), (end, ended)) = (mpsc::channel(1), oneshot::channel());
    tokio::spawn(metrics::scoped(async move {
        tokio::select! {
            biased;
            result = send(messages, &pieces, &wanted) => drop(end.send(result)),
            () = pieces.closed() => {}
        }
    }));
    let failure = stream::once(ended).filter_map(|result| {
        std::future::ready(result.unwrap_or(Err(Error::LeaderFailed)).err().map(Err))
    });
    stream::poll_fn(move |context| taken.poll_recv(context)).map(Ok).chain(failure).boxed()
}

async fn send(
    messages: impl Stream<Item = Result<Bytes>>,
    pieces: &mpsc::Sender<Bytes>,
    wanted: &Notify,
) -> Result<()> {
    let mut messages = pin!(messages);
    while let Some(message) = messages.next().await.transpose()? {
        for piece in message.chunks(PIECE_BYTES) {
            let stalled = async {
                tokio::time::sleep(STALL_TIMEOUT).await;
                wanted.notified().await;
            };
            tokio::select! {
                biased;
                slot = pieces.reserve() => match slot {
                    Ok(slot) => slot.send(Bytes::copy_from_slice(piece)),
                    Err(_) => return Ok(()),
                },
                () = stalled => return Err(Error::Stalled),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use esker_common::quota::Quota;
    use futures_util::TryStreamExt as _;

    use super::*;
    use crate::server::grpc::held;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_loses_its_response_only_when_the_memory_is_wanted() {
        for is_wanted in [false, true] {
            let (quota, wanted) = (Quota::new(1 << 20), Arc::new(Notify::new()));
            let message = held(vec![7; 1 << 20], quota.force_acquire(1 << 20));
            let pieces = pace(stream::iter([Ok(message)]), Arc::clone(&wanted));
            tokio::time::sleep(10 * STALL_TIMEOUT).await;
            if is_wanted {
                wanted.notify_waiters();
                tokio::time::sleep(STALL_TIMEOUT).await;
            }
            assert_eq!(quota.used() == 0, is_wanted);
            let received =
                pieces.try_collect::<Vec<Bytes>>().await.map(|pieces| pieces.concat().len());
            assert_eq!(received, if is_wanted { Err(Error::Stalled) } else { Ok(1 << 20) });
        }
    }
}
