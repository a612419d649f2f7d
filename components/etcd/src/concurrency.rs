//! Locks and leader election, with fencing tokens.
//!
//! A [`Session`] is a lease that is renewed in the background. It holds [`Lock`]s and wins [`Election`]s, and
//! loses them all when its process dies or is cut off for longer than its TTL. Candidates are served in the
//! order of their arrival, also when they use etcd's clients with the same name.
//!
//! ```no_run
//! # use std::time::Duration;
//! # use esker_client::{ClientError, PlacementClient};
//! # use esker_etcd::concurrency::Session;
//! # async fn rebuild(token: u64) {}
//! # async fn example(placement: &PlacementClient) -> Result<(), ClientError> {
//! let session = Session::new(placement, Duration::from_secs(10)).await?;
//! let lock = session.lock("index").await?;
//! tokio::select! {
//!     () = rebuild(lock.token()) => {}
//!     () = lock.lost() => eprintln!("another process may hold the lock now"),
//! }
//! lock.unlock().await
//! # }
//! ```
//!
//! A process can be paused at any moment, and continue after it has lost its lock. So pass
//! [`Lock::token`] to the resource that the lock guards, and make that resource refuse any token
//! below the highest that it has seen.
//!
//! Calls follow a change of placement's leader automatically. They fail with
//! [`ErrorKind::Unavailable`] when the cluster has not responded for 20 seconds, and with
//! [`ErrorKind::NotFound`] when the session has expired.

pub(crate) mod client;
mod session;

use bytes::Bytes;
use esker_client::{ClientError, ErrorKind, PlacementClient};

use self::client::{Client, failure};
pub use self::session::Session;
use crate::recipe::{self, Joined, Keys as _};
use crate::span::Span;

impl Session {
    /// Waits until this session holds the lock with this name. Dropping the future gives up its place.
    ///
    /// Locks are not reentrant: a second call with the same name waits for the first lock's release.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, ClientError> {
        self.acquire(recipe::queue(name.as_ref()), Bytes::new()).await
    }

    /// Takes the lock with this name if it is free. Returns `None` if another candidate holds it or
    /// waits for it.
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>, ClientError> {
        let (lock, joined) = self.join(recipe::queue(name.as_ref()), Bytes::new()).await?;
        if joined.is_first { Ok(Some(lock)) } else { lock.unlock().await.map(|()| None) }
    }

    async fn acquire(&self, queue: Span, value: Bytes) -> Result<Lock, ClientError> {
        let (lock, joined) = self.join(queue.clone(), value).await?;
        if !joined.is_first {
            let turn =
                self.while_alive(recipe::await_turn(self.client(), &queue, &joined.pair)).await?;
            turn.ok_or_else(lost)?;
        }
        Ok(lock)
    }

    /// Joins a queue in a separate task, so that if the call is dropped, its release still follows
    /// its put.
    async fn join(&self, queue: Span, value: Bytes) -> Result<(Lock, Joined), ClientError> {
        let key = Bytes::from([&queue.start[..], self.unique_name().as_bytes()].concat());
        let mut lock = Lock { session: self.clone(), key, created: 0, is_released: false };
        let joining = tokio::spawn(async move {
            let session = lock.session.clone();
            let joined = recipe::join(session.client(), &queue, &lock.key, value, session.lease());
            let joined = session.while_alive(joined).await?.ok_or_else(lost)?;
            lock.created = joined.pair.create_revision;
            Ok::<_, ClientError>((lock, joined))
        });
        joining.await.unwrap_or_else(|_| Err(failure(ErrorKind::Closed, "the runtime has ended")))
    }

    /// Deletes a key of this session. It retries for as long as the session lives, because the
    /// session keeps the key alive.
    async fn release(&self, key: &Bytes) -> Result<(), ClientError> {
        loop {
            match self.while_alive(self.client().txn(recipe::resign(key, None))).await {
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => return Ok(()),
            }
        }
    }
}

fn lost() -> ClientError {
    failure(
        ErrorKind::NotFound,
        "the lock is lost: its session has expired, or its key was deleted",
    )
}

/// A lock that a session holds. Dropping it releases it in the background.
#[must_use = "a lock is released when it is dropped"]
#[derive(Debug)]
pub struct Lock {
    session: Session,
    key: Bytes,
    created: i64,
    is_released: bool,
}

impl Lock {
    /// The fencing token: greater than that of every earlier holder of this lock.
    pub fn token(&self) -> u64 {
        self.created.unsigned_abs()
    }

    /// The etcd key that exists for as long as the lock is held. The token is its `create_revision`.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Completes when the lock may be lost: its session has expired, or its key was deleted.
    pub async fn lost(&self) {
        let deleted = async {
            while recipe::await_loss(self.session.client(), &self.key, self.created).await.is_err()
            {
                tokio::time::sleep(client::RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = self.session.expired() => {}
            () = deleted => {}
        }
    }

    /// Releases the lock, and waits until the next candidate can have it. A lock that is lost counts as released.
    pub async fn unlock(mut self) -> Result<(), ClientError> {
        self.session.release(&self.key).await?;
        self.is_released = true;
        Ok(())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if !self.is_released {
            let (session, key) = (self.session.clone(), self.key.clone());
            self.session.runtime().spawn(async move { session.release(&key).await });
        }
    }
}

/// An election: a lock whose holder publishes a value, such as its address.
#[derive(Clone, Debug)]
pub struct Election {
    client: Client,
    queue: Span,
}

/// The winner of an election, as others see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value with which it campaigned, or which it has proclaimed since.
    pub value: Bytes,
    /// Its fencing token.
    pub token: u64,
}

impl Election {
    /// The election with this name. Nothing is sent yet.
    pub fn new(placement: &PlacementClient, name: impl AsRef<[u8]>) -> Election {
        Election { client: Client::new(placement.clone()), queue: recipe::queue(name.as_ref()) }
    }

    /// Waits until the session leads. Dropping the future withdraws the candidate.
    pub async fn campaign(
        &self,
        session: &Session,
        value: impl Into<Bytes>,
    ) -> Result<Leadership, ClientError> {
        session.acquire(self.queue.clone(), value.into()).await.map(Leadership)
    }

    /// The current leader.
    pub async fn leader(&self) -> Result<Option<Leader>, ClientError> {
        Ok(self.read().await?.0)
    }

    /// Waits until the leader or its value differs from `known`, and returns the new leader.
    pub async fn changed(&self, known: Option<&Leader>) -> Result<Option<Leader>, ClientError> {
        loop {
            let (leader, revision) = self.read().await?;
            if leader.as_ref() != known {
                return Ok(leader);
            }
            self.client.changed(std::slice::from_ref(&self.queue), revision + 1).await?;
        }
    }

    async fn read(&self) -> Result<(Option<Leader>, i64), ClientError> {
        let (pair, revision) = recipe::leader(&self.client, &self.queue).await?;
        let leader = pair
            .map(|pair| Leader { value: pair.value, token: pair.create_revision.unsigned_abs() });
        Ok((leader, revision))
    }
}

/// The leadership of an election. Dropping it resigns in the background.
#[must_use = "a leader resigns when this is dropped"]
#[derive(Debug)]
pub struct Leadership(Lock);

impl Leadership {
    /// The fencing token: greater than that of every earlier leader.
    pub fn token(&self) -> u64 {
        self.0.token()
    }

    /// Completes when the leadership may be lost, like [`Lock::lost`].
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Publishes another value without an election.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), ClientError> {
        let Lock { session, key, created, .. } = &self.0;
        let request = recipe::proclaim(key, *created, value.into(), session.lease());
        let response = session.while_alive(session.client().txn(request)).await?;
        if response.succeeded { Ok(()) } else { Err(lost()) }
    }

    /// Resigns, and waits until the next candidate can lead.
    pub async fn resign(self) -> Result<(), ClientError> {
        self.0.unlock().await
    }
}
