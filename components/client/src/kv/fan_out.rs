//! Fan-out of an operation on many keys. The keys are partitioned by region, sent to several
//! regions at a time, and partitioned again when regions change. The result says which parts may
//! have been applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use esker_mutants::bug;
use futures_util::future::select_all;

use super::attempt::check_size;
use super::cache::Route;
use super::dedup::{WriteState, unknown};
use super::request::{Effect, RegionRequest};
use super::{Attempts, Failure, KvClient, MAX_CONCURRENT_REGIONS};
use crate::error::ClientError;

/// Items that go to one region together.
pub(crate) struct Part<T> {
    pub(crate) items: Vec<T>,
    pub(crate) write_state: WriteState,
}

/// The results of an operation's items. An item that is in none of these parts had no effect, and
/// never will.
pub(crate) struct FanOut<T, Response> {
    pub(crate) completed: Vec<(Part<T>, Response)>,
    /// Parts without a response that may have been applied.
    pub(crate) lost: Vec<Part<T>>,
    /// Why not all items have completed.
    pub(crate) error: Option<ClientError>,
}

impl KvClient {
    /// Writes all items: see [`fan_out`](Self::fan_out). If a part may have been written, a failure
    /// is reported with [`ClientError::OutcomeUnknown`].
    pub(super) async fn by_region<T: Clone + Send, R: RegionRequest>(
        &self,
        items: Vec<T>,
        key: fn(&T) -> &Bytes,
        size: fn(&T) -> usize,
        make: fn(Vec<T>) -> R,
    ) -> Result<(), ClientError> {
        let first = items.iter().map(key).min().cloned().unwrap_or_default();
        let FanOut { completed, lost, error } = self.fan_out(items, key, size, make).await;
        let begun = !completed.is_empty() || !lost.is_empty();
        bug!(ReportPartialBatchAsFailed, begun = false);
        match error {
            None => Ok(()),
            Some(error) if begun => Err(unknown(R::CALL, &first, error)),
            Some(error) => Err(error),
        }
    }

    /// Sends items to the regions that their keys belong to, several regions at a time, until all
    /// have completed. Items that a region refuses because it has changed are partitioned again.
    pub(crate) fn fan_out<T: Clone + Send, R: RegionRequest>(
        &self,
        items: Vec<T>,
        key: fn(&T) -> &Bytes,
        size: impl Fn(&T) -> usize + Copy,
        make: impl Fn(Vec<T>) -> R,
    ) -> impl Future<Output = FanOut<T, R::Response>> {
        self.fan_out_routed(items, key, size, move |_: &Route, items| make(items))
    }

    /// Like [`fan_out`](Self::fan_out), for requests that depend on their region.
    pub(crate) async fn fan_out_routed<T: Clone + Send, R: RegionRequest>(
        &self,
        mut left: Vec<T>,
        key: fn(&T) -> &Bytes,
        size: impl Fn(&T) -> usize + Copy,
        make: impl Fn(&Route, Vec<T>) -> R,
    ) -> FanOut<T, R::Response> {
        let mut done = FanOut { completed: Vec::new(), lost: Vec::new(), error: None };
        left.sort_by(|a, b| key(a).cmp(key(b)));
        let Some(first) = left.first().map(|item| key(item).clone()) else {
            return done;
        };
        let _timer = self.time_request(R::CALL);
        let mut attempts = self.attempts(R::CALL, first);
        // Whether the call ends as soon as the requests in flight have completed.
        let ending = AtomicBool::new(false);
        while done.error.is_none() && !(left.is_empty() && done.lost.is_empty()) {
            let assigning = self.assign_parts::<T, R>(&mut left, &mut done.lost, key, size);
            let mut again = None;
            let parts = attempts.with_lookup_deadline(assigning).await.unwrap_or_else(|failure| {
                match failure {
                    Failure::Again(retry) => again = Some(retry),
                    Failure::Final(error) => done.error = Some(error),
                }
                Vec::new()
            });
            let (ending, make) = (&ending, &make);
            let send = |(route, mut part): (Arc<Route>, Part<T>), attempts: &Attempts| {
                let timeout = attempts.timeout_for(part.items.iter().map(size).sum());
                Box::pin(async move {
                    if ending.load(Ordering::Relaxed) {
                        return (part, None);
                    }
                    let first = key(&part.items[0]);
                    let request = Box::new(make(&route, part.items.clone()));
                    let write_state = &mut part.write_state;
                    let response = self.attempt(&route, first, request, timeout, write_state).await;
                    (part, Some(response))
                })
            };
            let mut unsent = parts.into_iter();
            // A plain vector, because `FuturesUnordered` wakes its task after polling all its
            // futures, and that wakes another thread.
            let mut in_flight = Vec::new();
            for part in unsent.by_ref().take(MAX_CONCURRENT_REGIONS) {
                in_flight.push(send(part, &attempts));
            }
            while !in_flight.is_empty() {
                let ((part, response), _, others) = select_all(in_flight).await;
                if matches!(response, Some(Ok(_))) {
                    attempts.note_progress();
                }
                in_flight = others;
                in_flight.extend(unsent.next().map(|part| send(part, &attempts)));
                match response {
                    Some(Ok(response)) => {
                        done.completed.push((part, response));
                        continue;
                    }
                    Some(Err(Failure::Final(error))) if R::EFFECT == Effect::Read => {
                        done.error = Some(error);
                        return done;
                    }
                    Some(Err(Failure::Final(error))) => {
                        // Wait for the requests in flight: an error that promises no effect must
                        // not be followed by a write.
                        ending.store(true, Ordering::Relaxed);
                        // An unknown outcome of one part takes precedence over the refusal of
                        // another.
                        let is_unknown = matches!(error, ClientError::OutcomeUnknown { .. });
                        if done.error.is_none() || is_unknown {
                            done.error = Some(error);
                        }
                    }
                    // Keep the first reason, because later attempts may only say that the deadline
                    // interrupted them.
                    Some(Err(Failure::Again(retry))) => _ = again.get_or_insert(retry),
                    None => {}
                }
                match part.write_state.unknown() {
                    Some(_) => done.lost.push(part),
                    None => left.extend(part.items),
                }
            }
            drop((unsent, in_flight));
            if done.error.is_none()
                && let Some(retry) = again
            {
                left.sort_by(|a, b| key(a).cmp(key(b)));
                done.error = self.prepare_retry(&mut attempts, retry).await.err();
            }
        }
        done
    }

    /// Partitions sorted items into parts, and finds the current regions of the parts that may have
    /// been written. Such a part keeps its items, because its write tag covers it as a whole. Only
    /// a transaction's steps, which need no tag, are partitioned again. If this fails or is
    /// dropped, no item has moved.
    async fn assign_parts<T: Clone, R: RegionRequest>(
        &self,
        left: &mut Vec<T>,
        lost: &mut Vec<Part<T>>,
        key: fn(&T) -> &Bytes,
        size: impl Fn(&T) -> usize + Copy,
    ) -> Result<Vec<(Arc<Route>, Part<T>)>, Failure> {
        let mut parts = Vec::new();
        for Part { items, write_state } in &*lost {
            if R::EFFECT == Effect::Step {
                parts.extend(self.partition::<T, R>(items, write_state, key, size).await?);
            } else {
                let part = Part { items: items.clone(), write_state: write_state.clone() };
                parts.push((self.route(&self.routing_key::<R>(key(&items[0]))).await?, part));
            }
        }
        parts.extend(self.partition::<T, R>(left, &WriteState::default(), key, size).await?);
        left.clear();
        lost.clear();
        Ok(parts)
    }

    /// Partitions sorted items into parts, each of one region and of a bounded size. Fails if an
    /// item alone is too large for a store, before any other item is sent.
    async fn partition<T: Clone, R: RegionRequest>(
        &self,
        items: &[T],
        write_state: &WriteState,
        key: fn(&T) -> &Bytes,
        size: impl Fn(&T) -> usize + Copy,
    ) -> Result<Vec<(Arc<Route>, Part<T>)>, Failure> {
        debug_assert!(items.is_sorted_by_key(key), "items are partitioned in key order");
        let mut parts: Vec<(Arc<Route>, Part<T>)> = Vec::new();
        let mut bytes = 0;
        for item in items {
            let (routing_key, item_size) = (self.routing_key::<R>(key(item)), size(item));
            if let Some((route, part)) = parts.last_mut()
                && route.contains(&routing_key)
                && bytes + item_size <= R::MAX_BYTES
            {
                bytes += item_size;
                part.items.push(item.clone());
                continue;
            }
            let route = self.route(&routing_key).await?;
            check_size(R::CALL, &route, item_size)?;
            parts.push((
                route,
                Part { items: vec![item.clone()], write_state: write_state.clone() },
            ));
            bytes = item_size;
        }
        Ok(parts)
    }
}
