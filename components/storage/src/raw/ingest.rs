//! `RawIngest`: many raw writes in one log entry, with stored keys and absolute expiries.
//!
//! It is applied like any other raw write, and its tag makes it safe to retry. A pair that has
//! already expired is written as a deletion. Unlike a batch put, it checks all of its keys against
//! transactional keys.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::limits::MAX_KEY_BYTES;
use esker_model::{KeyRange, memcomparable};
use esker_raftstore::Mutation;
use esker_raftstore::raw_value::RawValue;
use esker_rpc::proto::bulkpb::{Entry, Family, RawIngestRequest, RawIngestResponse};

use super::export::family_of;
use super::write_tagged;
use crate::keys::KeyLayout;
use crate::target::Target;
use crate::txn::holds_records;
use crate::txn::raw_writes::{MAX_KEYS_LOOKED_UP, RawWrite};
use crate::{Storage, StorageError};

pub(crate) async fn ingest(
    storage: &Storage,
    request: RawIngestRequest,
) -> Result<RawIngestResponse, StorageError> {
    let RawIngestRequest { context, entries, family, ignores_key_modes } = request;
    let target = Target { layout: KeyLayout::Plain, ..storage.target(context.as_ref())? };
    let cf = match family_of(family)? {
        Family::Default => Cf::Default,
        Family::Lock => Cf::RawLock,
        Family::Write => Cf::RawWrite,
    };
    let now_s = storage.now_s();
    let (mut mutations, mut put_keys) = (Vec::with_capacity(entries.len()), Vec::new());
    let mut first_expiry = None;
    for Entry { key, value, is_deleted, expires_at_s, .. } in entries {
        check_key_size(&key)?;
        let value = RawValue::new(value, Some(expires_at_s).filter(|at_s| *at_s != 0));
        if is_deleted || !value.is_live(now_s) {
            mutations.push(Mutation::Delete { cf, key });
            continue;
        }
        first_expiry = first_expiry.into_iter().chain(value.expires_at).min();
        if cf == Cf::Default && !ignores_key_modes {
            put_keys.push(key.clone());
        }
        mutations.push(Mutation::Put { cf, key, value: value.encode() });
    }
    if mutations.is_empty() {
        return Ok(RawIngestResponse::default());
    }
    let registration = check_key_modes(storage, target, put_keys).await?;
    let applied_index =
        write_tagged(storage, &target, mutations, registration, first_expiry).await?;
    Ok(RawIngestResponse { applied_index, ..Default::default() })
}

/// Checks the key's size in the client's form, because the stored form of a keyspace's key is
/// longer.
fn check_key_size(stored: &Bytes) -> Result<(), StorageError> {
    let decoded = (stored.len() > MAX_KEY_BYTES).then(|| memcomparable::decode(stored)).flatten();
    KeyLayout::Plain.stored(&decoded.map_or_else(|| stored.clone(), Bytes::from))?;
    Ok(())
}

/// Checks that none of these keys is a transactional key. Usually their whole span has no
/// transactional records, so no key needs a lookup.
async fn check_key_modes(
    storage: &Storage,
    target: Target,
    keys: Vec<Bytes>,
) -> Result<Option<RawWrite>, StorageError> {
    let (Some(first), Some(last)) = (keys.iter().min(), keys.iter().max()) else { return Ok(None) };
    let above = memcomparable::encode(&[&last[..], &[0]].concat());
    let span = KeyRange::new(memcomparable::encode(first), Some(above))
        .expect("encoding keeps the order of keys");
    let registration = storage.begin_raw_write(Cf::Default, &target, &keys).await?;
    if holds_records(&storage.store().engine().snapshot(), &span) {
        let checker = storage.clone();
        let check = move || {
            keys.chunks(MAX_KEYS_LOOKED_UP).try_for_each(|keys| {
                checker.check_raw_keys(Cf::Default, KeyLayout::Plain, keys.iter())
            })
        };
        storage.read_long(target.region, check).await?;
    }
    Ok(registration)
}
