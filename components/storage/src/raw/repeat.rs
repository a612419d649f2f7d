//! Retries of raw writes that have no write tag.
//!
//! client-go marks every attempt except the first as a retry, even after a refusal. So the mark
//! alone does not mean that the write has taken effect. That is possible only if the store has
//! recently applied an equal write:
//!
//! | an equal write | the key now | the request |
//! |---|---|---|
//! | was not applied | | is carried out |
//! | was applied | is as the write would leave it | succeeds, and changes at most the expiry |
//! | was applied | has changed since, or the write is a swap | fails, because its outcome is unknown |

use std::time::Duration;

use esker_common::text::display_key;
use esker_raftstore::raw_value::RawValue;
use esker_raftstore::state::bounds;
use esker_raftstore::{CompareAndSwap, Mutation, Swap};
use esker_rpc::proto::kvrpcpb::Context;
use tokio::time::sleep;

use super::{malformed, write};
use crate::target::{Target, check_key};
use crate::{Storage, StorageError};

/// An untagged write is remembered for one to two generations. client-go retries after 30 s of
/// silence, for up to 20 s.
const GENERATION: Duration = Duration::from_secs(60);

/// Whether a request is marked as a retry, and has no tag by which the log could deduplicate it.
pub(super) fn is_repeat(context: Option<&Context>) -> bool {
    context.is_some_and(|context| context.is_retry_request && context.write_tag.is_none())
}

fn outcome_unknown(key: &[u8]) -> StorageError {
    StorageError::Refused(format!(
        "outcome unknown: an earlier attempt of this write of {} may have taken effect, so it is \
         not applied again; read the key before you write it again",
        display_key(key)
    ))
}

/// Removes from a retried write the mutations that an earlier attempt has applied.
pub(super) async fn without_repeats(
    storage: &Storage,
    target: &Target,
    mutations: Vec<Mutation>,
    is_repeat: bool,
) -> Result<Vec<Mutation>, StorageError> {
    // Box this rare future. Otherwise it would enlarge the future of every write.
    if is_repeat { Box::pin(remaining(storage, target, mutations)).await } else { Ok(mutations) }
}

async fn remaining(
    storage: &Storage,
    target: &Target,
    mutations: Vec<Mutation>,
) -> Result<Vec<Mutation>, StorageError> {
    // An earlier attempt may be in the log but not applied yet. This empty write waits until it is.
    write(storage, target, Vec::new(), None, None).await?;
    let recent = storage.store().delegates().untagged_writes();
    let (known, mut new): (Vec<_>, _) = mutations.into_iter().partition(|it| recent.contains(it));
    if known.is_empty() {
        return Ok(new);
    }
    let (view, mut renewals) = (storage.view(*target).await?, Vec::new());
    for mutation in known {
        match mutation {
            Mutation::Put { cf, key, value } => {
                check_key(view.descriptor(), &key)?;
                let decode = |stored| RawValue::decode(stored).map_err(|it| malformed(it, &key));
                let found = view.get(cf, &key)?.map(|found| decode(found.into())).transpose()?;
                let (RawValue { value, expires_at }, now_s) = (decode(value)?, storage.now_s());
                let found = found.filter(|found| found.value == value && found.is_live(now_s));
                if found.ok_or_else(|| outcome_unknown(&key))?.expires_at != expires_at {
                    // Renew the expiry with a swap, which cannot overwrite another client's
                    // concurrent write.
                    let (expected, then) = (Some(value.clone()), Swap::Put { value, expires_at });
                    renewals.push((CompareAndSwap { cf, key, expected, then, now_s }, expires_at));
                }
            }
            Mutation::Delete { cf, key } => {
                check_key(view.descriptor(), &key)?;
                if view.get(cf, &key)?.is_some() {
                    return Err(outcome_unknown(&key));
                }
            }
            Mutation::DeleteRange { cf, range } => {
                let (data, searched) = (view.uncounted().clone(), range.clone());
                let has_keys = move || {
                    let (start, end) = bounds(&searched);
                    let mut pairs = data.iter_uncached(cf, start, end);
                    pairs.seek_to_first();
                    Ok(pairs.valid()?)
                };
                if storage.read_long(target.region, has_keys).await? {
                    return Err(outcome_unknown(range.start()));
                }
            }
            Mutation::CompareAndSwap(swap) => match &swap.then {
                // Swapping a value for itself renews a lease, which is safe to do twice.
                Swap::Put { value, .. } if swap.expected.as_ref() == Some(value) => {
                    new.push(Mutation::CompareAndSwap(swap));
                }
                _ => return Err(outcome_unknown(&swap.key)),
            },
            Mutation::Collected { .. } => unreachable!("it is no raw write"),
        }
    }
    drop(view);
    for (swap, expires_at) in renewals {
        write(storage, target, vec![Mutation::CompareAndSwap(swap)], None, expires_at).await?;
    }
    Ok(new)
}

impl Storage {
    /// Periodically forgets untagged writes that are too old to be retried. Never completes.
    pub(crate) async fn forget_untagged_writes(&self) {
        loop {
            sleep(GENERATION).await;
            self.store().delegates().untagged_writes().age();
        }
    }
}
