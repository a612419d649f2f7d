//! The checks of a request that need no data, in etcd's order.

use std::collections::BTreeSet;

use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::error::{Error, Result};
use crate::layout::MAX_KEY_BYTES;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{RequestOp, TxnRequest};
use crate::span::Span;

/// The maximum number of comparisons in a transaction, and of operations in each branch. Nested
/// transactions share the limit.
const MAX_TXN_OPS: usize = 128;

/// The maximum number of comparisons and operations in all nested transactions together. An element
/// takes two bytes on the wire, and a hundred times as many in memory.
const MAX_TXN_ELEMENTS: usize = 1 << 14;

/// The maximum nesting depth below the outermost transaction. Each level uses two of the decoder's
/// 100 levels, and so does the innermost operation.
const MAX_TXN_DEPTH: usize = 49;

/// The maximum size of a request that writes.
const MAX_WRITE_BYTES: usize = 3 << 19;

/// The overhead that etcd adds to a request's size before comparing it with that limit.
const WRITE_ENVELOPE_BYTES: usize = 16;

/// Refuses an encoded transaction that has too many elements or levels to decode. Malformed input
/// is left to the decoder.
pub fn check_txn_elements(txn: &[u8]) -> Result<()> {
    let (mut txns, mut elements) = (vec![(txn, 0)], 0);
    while let Some((txn, depth)) = txns.pop() {
        if depth > MAX_TXN_DEPTH {
            return Err(Error::Limit(format!("transactions nest at most {MAX_TXN_DEPTH} deep")));
        }
        for (field, element) in embedded(txn) {
            // Fields 2 and 3 are the branches, and field 4 of an operation is a transaction.
            let nested = embedded(element).filter(|(inner, _)| field != 1 && *inner == 4);
            let before = txns.len();
            txns.extend(nested.map(|(_, nested)| (nested, depth + 1)).take(MAX_TXN_ELEMENTS));
            elements += (txns.len() - before).max(1);
            if elements > MAX_TXN_ELEMENTS {
                return Err(Error::TooManyOps);
            }
        }
    }
    Ok(())
}

/// The length-delimited fields of an encoded message, with their numbers.
fn embedded(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (field, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return message.split_off(..length).map(|content| (field, content));
            }
            skip_field(wire_type, field, &mut message, DecodeContext::default()).ok()?;
        }
    })
}

pub fn validate(request: &Request) -> Result<()> {
    validate_nested(request, MAX_TXN_OPS)?;
    let bytes = match request {
        Request::RequestRange(_) => 0,
        Request::RequestPut(put) => put.encoded_len(),
        Request::RequestDeleteRange(delete) => delete.encoded_len(),
        Request::RequestTxn(txn) => {
            overlaps(&txn.success)?;
            overlaps(&txn.failure)?;
            if is_read_only(request) { 0 } else { txn.encoded_len() }
        }
    };
    if bytes + WRITE_ENVELOPE_BYTES > MAX_WRITE_BYTES {
        Err(Error::RequestTooLarge)
    } else {
        Ok(())
    }
}

fn validate_nested(request: &Request, max_ops: usize) -> Result<()> {
    let require = |holds: bool, error: Error| if holds { Ok(()) } else { Err(error) };
    match request {
        Request::RequestRange(range) => {
            require(!range.key.is_empty(), Error::EmptyKey)?;
            let is_known = SortOrder::try_from(range.sort_order).is_ok()
                && SortTarget::try_from(range.sort_target).is_ok();
            require(is_known, Error::InvalidSortOption)
        }
        Request::RequestPut(put) => {
            require(!put.key.is_empty(), Error::EmptyKey)?;
            require(!put.ignore_value || put.value.is_empty(), Error::ValueProvided)?;
            require(!put.ignore_lease || put.lease == 0, Error::LeaseProvided)?;
            require(put.key.len() <= MAX_KEY_BYTES, Error::KeyTooLong(put.key.len()))
        }
        Request::RequestDeleteRange(delete) => require(!delete.key.is_empty(), Error::EmptyKey),
        Request::RequestTxn(txn) => {
            let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
            require(ops <= max_ops, Error::TooManyOps)?;
            require(txn.compare.iter().all(|compare| !compare.key.is_empty()), Error::EmptyKey)?;
            txn.success.iter().chain(&txn.failure).try_for_each(|op| {
                validate_nested(op.request.as_ref().ok_or(Error::KeyNotFound)?, max_ops - ops)
            })
        }
    }
}

/// The keys that a branch may put, and the spans that it may delete.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<Span>,
}

impl<'a> Written<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<()> {
        let is_deleted = self.deletes.iter().any(|span| span.contains(key));
        if is_deleted || !self.puts.insert(key) { Err(Error::DuplicateKey) } else { Ok(()) }
    }
}

/// Refuses a branch that puts a key twice, or both puts and deletes it. Like etcd, it overlooks an
/// unbounded deletion, and a deletion in a nested transaction that follows the put's.
fn overlaps(branch: &[RequestOp]) -> Result<Written<'_>> {
    let mut written = Written::default();
    for request in requests(branch) {
        if let Request::RequestDeleteRange(delete) = request
            && delete.range_end[..] != [0]
        {
            written.deletes.push(Span::new(&delete.key, &delete.range_end));
        }
    }
    for request in requests(branch) {
        if let Request::RequestTxn(txn) = request {
            let (success, failure) = (overlaps(&txn.success)?, overlaps(&txn.failure)?);
            success.puts.union(&failure.puts).try_for_each(|key| written.put(key))?;
            written.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
        }
    }
    for request in requests(branch) {
        if let Request::RequestPut(put) = request {
            written.put(&put.key)?;
        }
    }
    Ok(written)
}

pub fn requests(branch: &[RequestOp]) -> impl Iterator<Item = &Request> {
    branch.iter().filter_map(|op| op.request.as_ref())
}

fn both_branches(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    requests(&txn.success).chain(requests(&txn.failure))
}

pub fn is_read_only(request: &Request) -> bool {
    match request {
        Request::RequestRange(_) => true,
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => false,
        Request::RequestTxn(txn) => both_branches(txn).all(is_read_only),
    }
}

/// Calls `visit` with every `key` and `range_end` that a request names, in either branch.
pub fn visit_keys(request: &Request, visit: &mut impl FnMut(&[u8], &[u8])) {
    match request {
        Request::RequestRange(range) => visit(&range.key, &range.range_end),
        Request::RequestPut(put) => visit(&put.key, b""),
        Request::RequestDeleteRange(delete) => visit(&delete.key, &delete.range_end),
        Request::RequestTxn(txn) => {
            txn.compare.iter().for_each(|compare| visit(&compare.key, &compare.range_end));
            both_branches(txn).for_each(|nested| visit_keys(nested, visit));
        }
    }
}
