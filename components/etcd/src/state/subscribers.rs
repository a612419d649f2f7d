//! The sequencer's view of the watch streams: their spans, and the revision from which each must
//! read next.
//!
//! A commit only marks and wakes the streams that it concerns. It queues nothing for them, so a stream
//! that never reads costs the sequencer neither memory nor time.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::log::Change;
use crate::watch::index::SpanIndex;

struct Subscriber {
    /// The first revision that may have changes which the stream has not read.
    unread: Option<i64>,
    wake: Arc<Notify>,
}

#[derive(Default)]
pub struct Subscribers {
    streams: HashMap<i64, Subscriber>,
    last_id: i64,
    /// The streams by their spans.
    pub index: SpanIndex,
    /// The number of watches on all streams.
    pub watches: usize,
}

impl Subscribers {
    pub fn add(&mut self, wake: Arc<Notify>) -> i64 {
        self.last_id += 1;
        self.streams.insert(self.last_id, Subscriber { unread: None, wake });
        self.last_id
    }

    pub fn remove(&mut self, stream: i64) {
        self.streams.remove(&stream);
    }

    pub fn unread(&self, stream: i64) -> Option<i64> {
        self.streams.get(&stream)?.unread
    }

    pub fn set_unread(&mut self, stream: i64, unread: Option<i64>) {
        if let Some(subscriber) = self.streams.get_mut(&stream) {
            subscriber.unread = unread;
        }
    }

    pub fn wake(&mut self, changes: &[Arc<Change>]) {
        for (revision, stream) in self.index.concerned(changes) {
            let Some(subscriber) = self.streams.get_mut(&stream) else { continue };
            if subscriber.unread.is_none() {
                subscriber.unread = Some(revision);
                subscriber.wake.notify_one();
            }
        }
    }

    pub fn wake_all(&self) {
        self.streams.values().for_each(|subscriber| subscriber.wake.notify_one());
    }
}
