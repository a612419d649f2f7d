//! Integers as values, and the operands that change them without a read.

use bytes::Bytes;
use esker_model::operand::{Operand, parse_integer};
use esker_rpc::proto::kvrpcpb::{self, Mutation, Op};

use super::Snapshot;
use crate::error::ClientError;

/// The value that replaces `value` after at least one operand.
pub(super) fn apply(
    operands: &[Operand],
    key: &Bytes,
    value: Option<&Bytes>,
) -> Result<Bytes, ClientError> {
    let mut value = parse(key, value)?;
    for operand in operands {
        let overflow = || ClientError::Overflow { key: key.clone() };
        value = Some(operand.apply(value).ok_or_else(overflow)?);
    }
    Ok(value.expect("an operand gives a value").to_string().into())
}

pub(super) fn mutation(key: Bytes, first: Operand, later: &[Operand]) -> Mutation {
    let op = |operand: Operand| {
        i32::from(match operand {
            Operand::Add(_) => Op::Add,
            Operand::Min(_) => Op::Min,
            Operand::Max(_) => Op::Max,
        })
    };
    let later = later.iter().map(|it| kvrpcpb::Operand { op: op(*it), value: it.number() });
    let value = first.number().to_string().into();
    Mutation { op: op(first), key, value, later_operands: later.collect(), ..Default::default() }
}

pub(super) fn is_operand(op: Op) -> bool {
    matches!(op, Op::Add | Op::Min | Op::Max)
}

pub(super) fn parse(key: &[u8], value: Option<&Bytes>) -> Result<Option<i64>, ClientError> {
    let refusal = || ClientError::NotAnInteger { key: Bytes::copy_from_slice(key) };
    value.map(|value| parse_integer(value).ok_or_else(refusal)).transpose()
}

impl Snapshot {
    /// A key's value as an integer, as [`Transaction::add`](super::Transaction::add) stores it.
    ///
    /// # Errors
    /// [`ClientError::NotAnInteger`] if the value is not a decimal 64-bit integer.
    pub async fn get_int(&self, key: impl AsRef<[u8]>) -> Result<Option<i64>, ClientError> {
        let key = crate::range::owned(key);
        parse(&key, self.get(&key).await?.as_ref())
    }
}
