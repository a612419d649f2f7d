//! Splits of regions at a caller's keys.

use bytes::Bytes;
use esker_model::{Region, memcomparable};
use esker_rpc::proto::kvrpcpb::SplitRegionRequest;

use super::dedup::{WriteState, unknown};
use super::{At, Failure, Form, KvClient, RegionRequest};
use crate::error::ClientError;
use crate::range::owned;

impl KvClient {
    /// Splits regions so that each of the keys begins one. Returns the regions that result from the
    /// splits. Keys that begin a region already add none. After [`ClientError::OutcomeUnknown`]
    /// some of the regions may have been split, and the call may be repeated.
    ///
    /// A program can split before a large load, so that several stores share it. These are raw
    /// keys, and a store refuses them among transactional keys: use
    /// [`TxnClient::split_region`](crate::TxnClient::split_region) there.
    /// [`AdminClient::split_region`](crate::AdminClient::split_region) splits one region by its id.
    pub async fn split_region(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Region>, ClientError> {
        let keys = keys.into_iter().map(owned).collect();
        self.operation().run(self.split_by_region(Form::Raw, keys)).await
    }

    /// Splits regions at raw or transactional keys.
    pub(crate) async fn split_by_region(
        &self,
        form: Form,
        mut left: Vec<Bytes>,
    ) -> Result<Vec<Region>, ClientError> {
        let mut regions = Vec::new();
        left.sort_unstable();
        left.dedup();
        // The first region begins at the empty key already.
        left.retain(|key| !key.is_empty());
        let Some(first) = left.first().cloned() else {
            return Ok(regions);
        };
        if form == Form::Raw {
            self.check_split(&left).await?;
        }
        left.iter_mut().for_each(|key| *key = self.stored_key(form, key).into_owned());
        let named = |stored: &Bytes| self.first_key_from(form, stored).unwrap_or_default();
        let call = SplitRegionRequest::CALL;
        let mut attempts = self.attempts(call, first);
        let mut write_state = WriteState::default();
        let (mut begun, mut is_retry) = (false, false);
        while let Some(key) = left.first().cloned() {
            // A key that already begins a region causes no request to a store, so nothing would
            // reveal that the cached region has been merged since.
            let cached = self.cached_route(At::Key, &key);
            if let Some(route) = cached.filter(|it| !is_retry && *it.region.range.start() == key) {
                self.shared.cache.remove(&route);
            }
            is_retry = true;
            let shown = named(&key);
            let asked = async {
                let route = attempts.with_lookup_deadline(self.route(&key)).await?;
                let inside = left.iter().take_while(|key| route.contains(key)).count();
                let split_keys: Vec<Bytes> = left[..inside]
                    .iter()
                    .filter(|key| *key != route.region.range.start())
                    .cloned()
                    .collect();
                if split_keys.is_empty() {
                    return Ok((inside, Vec::<Region>::new()));
                }
                let request = self.split_request(form, split_keys);
                let timeout = attempts.timeout_for(0);
                let response = self
                    .attempt(&route, &shown, Box::new(request), timeout, &mut write_state)
                    .await?;
                self.shared.cache.remove(&route);
                // Malformed parts are left out of the result.
                let made = response.regions.into_iter().filter_map(|made| made.try_into().ok());
                Ok::<_, Failure>((inside, made.collect()))
            };
            let ended = match asked.await {
                Ok((inside, made)) => {
                    begun |= !made.is_empty() || write_state.unknown().is_some();
                    left.drain(..inside);
                    regions.extend(made);
                    let next = left.first().map(named).unwrap_or_default();
                    attempts = self.attempts(call, next);
                    (write_state, is_retry) = (WriteState::default(), false);
                    continue;
                }
                Err(Failure::Final(error)) => error,
                Err(Failure::Again(retry)) => {
                    match self.prepare_retry(&mut attempts, retry).await {
                        Ok(()) => continue,
                        Err(error) => error,
                    }
                }
            };
            return Err(if begun {
                unknown(call, &shown, ended)
            } else {
                write_state.final_error(call, &shown, ended)
            });
        }
        Ok(regions)
    }

    /// The request that splits a region at these stored keys.
    fn split_request(&self, form: Form, mut split_keys: Vec<Bytes>) -> SplitRegionRequest {
        if self.keyspace.is_none() {
            return SplitRegionRequest { split_keys, is_raw_kv: true, ..Default::default() };
        }
        // In API v2 the store encodes the keys itself.
        split_keys.iter_mut().for_each(|key| *key = memcomparable::first_key_from(key));
        SplitRegionRequest { split_keys, is_raw_kv: form == Form::Raw, ..Default::default() }
    }
}
