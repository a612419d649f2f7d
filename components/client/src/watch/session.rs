//! A watch's session at one store: the requests that it makes there. A session is opened once, and is
//! never used again after one of its requests has failed. So a lost response is never mistaken for silence.

use std::sync::Arc;
use std::time::Duration;

use esker_model::{KeyRange, StoreId, Timestamp};
use esker_rpc::convert::end_key;
use esker_rpc::feed::{Keys, SESSION_TIMEOUT};
use esker_rpc::proto::feedpb::feed_request::Step;
use esker_rpc::proto::feedpb::{
    Close, FeedRequest, FeedResponse, KeepAlive, Open, Poll, Subscribe,
};
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::sleep;

use crate::kv::{FeedError, KvClient, Route};

/// The timeout of a step that waits for nothing longer than an election.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of a poll, which waits for changes and for its turn to scan.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The most concurrent subscription requests of one session.
const MAX_CONCURRENT_SUBSCRIPTIONS: usize = 16;

pub(super) struct Session {
    kv: KvClient,
    /// The fields that every request of this session has.
    name: FeedRequest,
    options: Open,
    opened: OnceCell<Result<(), FeedError>>,
    subscribing: Semaphore,
}

impl Session {
    pub fn new(kv: KvClient, store: StoreId, keys: Keys, range: &KeyRange, options: Open) -> Self {
        let name = FeedRequest {
            cluster_id: kv.placement().cluster_id(),
            store_id: store.0,
            session: rand::random(),
            is_raw: keys == Keys::Raw,
            start_key: range.start().clone(),
            end_key: end_key(range),
            ..FeedRequest::default()
        };
        let subscribing = Semaphore::new(MAX_CONCURRENT_SUBSCRIPTIONS);
        Session { kv, name, options, opened: OnceCell::new(), subscribing }
    }

    pub fn id(&self) -> u64 {
        self.name.session
    }

    fn request(&self, step: Step) -> FeedRequest {
        FeedRequest { step: Some(step), ..self.name.clone() }
    }

    async fn send(&self, step: Step, limit: Duration) -> Result<FeedResponse, FeedError> {
        self.kv.send_feed_step(self.request(step), limit, drop).await
    }

    /// Adds a span of the route's region, and opens the session first if that is still to do.
    pub async fn subscribe(&self, route: &Arc<Route>, span: Subscribe) -> Result<(), FeedError> {
        let open = || async { self.send(Step::Open(self.options), STEP_TIMEOUT).await.map(drop) };
        let subscribe = async {
            self.opened.get_or_init(open).await.clone()?;
            let _turn = self.subscribing.acquire().await;
            self.send(Step::Subscribe(span), STEP_TIMEOUT).await
        };
        match subscribe.await.map(|response| response.region_error) {
            Ok(None) => Ok(()),
            Ok(Some(error)) => Err(self.kv.note_region_error(route, *error)),
            Err(error) => {
                if matches!(error, FeedError::Session(_)) {
                    self.kv.note_silent_store(route);
                }
                Err(error)
            }
        }
    }

    /// Hands each response to `each` as it comes. The last is an error, or has no `has_more`.
    pub async fn poll(
        &self,
        until: Option<Timestamp>,
        each: impl Fn(Result<FeedResponse, FeedError>),
    ) {
        let until_ts = until.map_or(0, |until| until.0);
        let request = self.request(Step::Poll(Poll { until_ts, is_repeated: true }));
        let last =
            self.kv.send_feed_step(request, POLL_TIMEOUT, |response| each(Ok(response))).await;
        each(last);
    }

    /// Keeps the session alive while the caller reads nothing. Ends when the store has dropped the
    /// session.
    pub async fn keep_alive(&self) {
        loop {
            sleep(SESSION_TIMEOUT / 3).await;
            if self.send(Step::KeepAlive(KeepAlive {}), STEP_TIMEOUT).await.is_err() {
                return;
            }
        }
    }

    /// Closes the session in the background. If that fails, the session expires.
    pub fn close(&self) {
        if let Ok(runtime) = Handle::try_current()
            && !matches!(self.opened.get(), Some(Err(FeedError::Final(_) | FeedError::Full(_))))
        {
            let (kv, request) = (self.kv.clone(), self.request(Step::Close(Close {})));
            runtime
                .spawn(async move { drop(kv.send_feed_step(request, STEP_TIMEOUT, drop).await) });
        }
    }
}
