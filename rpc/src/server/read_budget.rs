//! A limit on the bytes that a connection reads in one poll of its task.
//!
//! A small request waits behind the ready tasks at each of its steps. Without the limit, each of
//! thousands of clients that upload would first be read for a whole flow-control window.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::poll_fn;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::repoll::wake_after_others;

/// Bytes for one poll, divided among a port's uploaders.
const PORT_BUDGET_BYTES: usize = 8 << 20;

/// The smallest share of a connection.
const MIN_BUDGET_BYTES: usize = 32 << 10;

/// The period after which uploaders are counted anew.
const PERIOD: Duration = Duration::from_secs(5);

/// Counts the connections of a port that have read [`MIN_BUDGET_BYTES`] in one poll, since the start of
/// the period. Idle connections and small requests thus take nothing from the others' shares.
pub(super) struct Uploaders(Mutex<(Instant, usize)>);

impl Uploaders {
    pub fn new() -> Self {
        Uploaders(Mutex::new((Instant::now(), 0)))
    }

    /// The share of a connection that was last counted in the period that began at `counted_in`.
    fn share(&self, counted_in: &mut Option<Instant>) -> usize {
        let now = Instant::now();
        let (began, count) = &mut *self.0.lock();
        if now >= *began + PERIOD {
            (*began, *count) = (now, 0);
        }
        if counted_in.replace(*began) != Some(*began) {
            *count += 1;
        }
        PORT_BUDGET_BYTES / *count
    }
}

/// The bytes that one connection has read in the present poll of its task.
#[derive(Clone, Default)]
pub(super) struct ReadBudget(Arc<AtomicUsize>);

impl ReadBudget {
    /// Runs the connection's task, and renews the budget for each poll. A read cannot renew it when it
    /// yields, because HTTP/2 reads again after each stream that it accepts.
    pub async fn renew_for<F: Future>(&self, mut task: Pin<&mut F>) -> F::Output {
        let poll = |context: &mut Context<'_>| {
            self.0.store(0, Relaxed);
            task.as_mut().poll(context)
        };
        poll_fn(poll).await
    }
}

/// A socket whose reads yield when they have spent the budget.
pub(super) struct Budgeted<S> {
    socket: S,
    budget: ReadBudget,
    uploaders: Arc<Uploaders>,
    counted_in: Option<Instant>,
}

impl<S> Budgeted<S> {
    pub fn new(socket: S, budget: ReadBudget, uploaders: Arc<Uploaders>) -> Self {
        Budgeted { socket, budget, uploaders, counted_in: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Budgeted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Budgeted { socket, budget, uploaders, counted_in } = &mut *self;
        let spent = budget.0.load(Relaxed);
        if spent >= MIN_BUDGET_BYTES && spent >= uploaders.share(counted_in) {
            wake_after_others(context);
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = Pin::new(socket).poll_read(context, buffer);
        budget.0.store(spent + buffer.filled().len() - before, Relaxed);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Budgeted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::io::AsyncReadExt as _;
    use tokio::time::{advance, timeout};

    use super::*;

    const READ_BYTES: usize = 16 << 10;
    const SENT_BYTES: usize = 2 * PORT_BUDGET_BYTES;

    fn connect<'a>(uploaders: &Arc<Uploaders>, sent: &'a [u8]) -> Budgeted<&'a [u8]> {
        Budgeted::new(sent, ReadBudget::default(), Arc::clone(uploaders))
    }

    /// Returns the bytes that a connection reads in one poll, if it tries again after each yield.
    fn read_in_one_poll(socket: &mut Budgeted<&[u8]>) -> usize {
        let budget = socket.budget.clone();
        let task = pin!(async {
            let mut buffer = [0; READ_BYTES];
            let reads =
                (0..SENT_BYTES / READ_BYTES).map(|_| socket.read(&mut buffer).now_or_never());
            reads.flatten().map(Result::unwrap).sum()
        });
        budget.renew_for(task).now_or_never().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn only_recent_uploaders_share_the_budget() {
        let (uploaders, sent) = (Arc::new(Uploaders::new()), vec![0; SENT_BYTES]);
        for _ in 0..300 {
            assert_eq!(read_in_one_poll(&mut connect(&uploaders, &sent[..100])), 100);
        }
        let mut first = connect(&uploaders, &sent);
        assert_eq!(read_in_one_poll(&mut first), PORT_BUDGET_BYTES);
        assert_eq!(read_in_one_poll(&mut connect(&uploaders, &sent)), PORT_BUDGET_BYTES / 2);
        assert_eq!(read_in_one_poll(&mut first), PORT_BUDGET_BYTES / 2);
        for _ in 0..600 {
            read_in_one_poll(&mut connect(&uploaders, &sent[..MIN_BUDGET_BYTES]));
        }
        let mut last = connect(&uploaders, &sent);
        assert_eq!(read_in_one_poll(&mut last), MIN_BUDGET_BYTES);
        advance(PERIOD).await;
        assert_eq!(read_in_one_poll(&mut last), PORT_BUDGET_BYTES);
    }

    #[tokio::test]
    async fn a_connection_that_yields_is_woken_and_gets_all_bytes() {
        let sent: Vec<u8> = (0..SENT_BYTES).map(|number| (number % 251) as u8).collect();
        let (mut socket, mut received) = (connect(&Arc::new(Uploaders::new()), &sent), Vec::new());
        let budget = socket.budget.clone();
        let began = Instant::now();
        let max_wait = Duration::from_secs(60);
        let read =
            timeout(max_wait, budget.renew_for(pin!(socket.read_to_end(&mut received)))).await;
        assert_eq!(read.unwrap().unwrap(), SENT_BYTES);
        assert!(began.elapsed() < max_wait, "only the timeout woke it");
        assert!(received == sent);
    }
}
