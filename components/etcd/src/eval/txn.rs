//! `Put`, `DeleteRange` and `Txn`.
//!
//! A transaction is evaluated in three passes, as in etcd. First, all comparisons, including nested
//! ones, see the keys as they were before the transaction. Then the chosen operations are checked.
//! Then they run, and each sees the writes of those before it.

use std::cmp::Ordering;

use futures_util::future::BoxFuture;

use super::batch::Batch;
use super::range::{check_revision, header, range};
use super::validate::{requests, visit_keys};
use crate::error::{Error, Result};
use crate::log::pair_bytes;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseOp,
    TxnRequest, TxnResponse,
};
use crate::proto::mvccpb::KeyValue;
use crate::quotas::Budget;
use crate::span::Span;

/// The branch that a transaction's comparisons have chosen.
struct Branch<'r> {
    succeeded: bool,
    steps: Vec<Step<'r>>,
}

enum Step<'r> {
    Single(&'r Request),
    Nested(Branch<'r>),
}

impl Batch<'_> {
    pub async fn kv(
        &mut self,
        request: &Request,
        prefix: &[u8],
        budget: &mut Budget<'_>,
    ) -> Result<Response> {
        let mut unfenced = Ok(());
        visit_keys(request, &mut |key, range_end| {
            if unfenced.is_ok() {
                unfenced = self.view.restores.check_unfenced(key, range_end);
            }
        });
        unfenced?;
        let Request::RequestTxn(txn) = request else {
            if let Request::RequestPut(put) = request {
                self.check_put(put, prefix).await?;
            }
            return self.single(request, budget).await;
        };
        let branch = self.choose(txn, prefix).await?;
        let response = self.run(&branch, budget).await?;
        Ok(Response::ResponseTxn(TxnResponse { header: header(self.revision()), ..response }))
    }

    /// Runs the first two passes. Neither writes, so they share one traversal.
    fn choose<'s, 'r: 's>(
        &'s self,
        txn: &'r TxnRequest,
        prefix: &'s [u8],
    ) -> BoxFuture<'s, Result<Branch<'r>>> {
        Box::pin(async move {
            let mut succeeded = true;
            for compare in &txn.compare {
                succeeded = succeeded && self.holds(compare).await?;
            }
            let chosen: Vec<&Request> =
                requests(if succeeded { &txn.success } else { &txn.failure }).collect();
            let mut steps = Vec::with_capacity(chosen.len());
            for request in chosen {
                match request {
                    Request::RequestRange(range) => {
                        check_revision(&self.view, range, range.revision)?
                    }
                    Request::RequestPut(put) => self.check_put(put, prefix).await?,
                    Request::RequestDeleteRange(_) => {}
                    Request::RequestTxn(nested) => {
                        steps.push(Step::Nested(self.choose(nested, prefix).await?));
                        continue;
                    }
                }
                steps.push(Step::Single(request));
            }
            Ok(Branch { succeeded, steps })
        })
    }

    fn run<'s>(
        &'s mut self,
        branch: &'s Branch<'s>,
        budget: &'s mut Budget<'_>,
    ) -> BoxFuture<'s, Result<TxnResponse>> {
        Box::pin(async move {
            let mut responses = Vec::with_capacity(branch.steps.len());
            for step in &branch.steps {
                let response = match step {
                    Step::Single(request) => self.single(request, budget).await?,
                    Step::Nested(nested) => Response::ResponseTxn(self.run(nested, budget).await?),
                };
                responses.push(ResponseOp { response: Some(response) });
            }
            Ok(TxnResponse { header: header(0), succeeded: branch.succeeded, responses })
        })
    }

    async fn single(&mut self, request: &Request, budget: &mut Budget<'_>) -> Result<Response> {
        Ok(match request {
            Request::RequestRange(request) if self.is_writing => {
                Response::ResponseRange(Box::pin(self.range_or_defer(request, budget)).await?)
            }
            Request::RequestRange(request) => {
                let response = range(&self.view, self.committed_state(), request, budget);
                Response::ResponseRange(Box::pin(response).await?)
            }
            Request::RequestPut(put) => Response::ResponsePut(self.run_put(put, budget).await?),
            Request::RequestDeleteRange(delete) => {
                Response::ResponseDeleteRange(self.run_delete(delete, budget).await?)
            }
            Request::RequestTxn(_) => unreachable!("a transaction is a branch of its own"),
        })
    }

    /// Whether a comparison holds for every key of its span.
    async fn holds(&self, compare: &Compare) -> Result<bool> {
        let span = Span::new(&compare.key, &compare.range_end);
        let (mut pairs, mut is_empty) = (self.view.pairs(&span, self.revision(), usize::MAX), true);
        while let Some(pair) = pairs.next().await? {
            if !holds_for(compare, &pair) {
                return Ok(false);
            }
            is_empty = false;
        }
        // An absent key has zeros for its numbers, and no value that could be compared.
        let is_by_value = compare.target == i32::from(CompareTarget::Value);
        Ok(!is_empty || !is_by_value && holds_for(compare, &KeyValue::default()))
    }

    async fn check_put(&self, put: &PutRequest, prefix: &[u8]) -> Result<()> {
        if put.lease != 0 {
            self.live_lease(put.lease, prefix)?;
        }
        if (put.ignore_value || put.ignore_lease) && self.view.pair(&put.key).await?.is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    async fn run_put(&mut self, put: &PutRequest, budget: &mut Budget<'_>) -> Result<PutResponse> {
        let previous = self.view.pair(&put.key).await?;
        let kept = |is_kept: bool| {
            is_kept.then(|| previous.as_ref().ok_or(Error::KeyNotFound)).transpose()
        };
        let value = kept(put.ignore_value)?.map_or(&put.value, |kept| &kept.value).clone();
        let lease = kept(put.ignore_lease)?.map_or(put.lease, |kept| kept.lease);
        let prev_kv = previous.as_ref().filter(|_| put.prev_kv).cloned();
        budget.charge(prev_kv.as_ref().map_or(0, pair_bytes))?;
        self.put(&put.key, &value, lease, previous)?;
        Ok(PutResponse { header: header(self.revision()), prev_kv })
    }

    async fn run_delete(
        &mut self,
        delete: &DeleteRangeRequest,
        budget: &mut Budget<'_>,
    ) -> Result<DeleteRangeResponse> {
        let span = Span::new(&delete.key, &delete.range_end);
        let mut pairs = self.view.pairs(&span, self.revision(), usize::MAX);
        let (mut found, mut bytes) = (Vec::new(), 0);
        while let Some(pair) = pairs.next().await? {
            bytes += pair_bytes(&pair);
            self.check_capacity(bytes)?;
            found.push(pair);
        }
        drop(pairs);
        budget.charge(if delete.prev_kv { bytes } else { 0 })?;
        let (deleted, prev_kvs) =
            (found.len() as i64, if delete.prev_kv { found.clone() } else { Vec::new() });
        found.into_iter().try_for_each(|pair| self.delete(pair))?;
        Ok(DeleteRangeResponse { header: header(self.revision()), deleted, prev_kvs })
    }
}

/// Whether a comparison holds for one pair. An operand of a different kind than the target counts
/// as zero, and an unknown target compares as equal.
fn holds_for(compare: &Compare, pair: &KeyValue) -> bool {
    use CompareTarget as Target;
    let ordering = match (Target::try_from(compare.target).ok(), &compare.target_union) {
        (Some(Target::Value), Some(TargetUnion::Value(value))) => pair.value.cmp(value),
        (Some(Target::Value), _) => pair.value.len().cmp(&0),
        (Some(Target::Version), Some(TargetUnion::Version(number))) => pair.version.cmp(number),
        (Some(Target::Version), _) => pair.version.cmp(&0),
        (Some(Target::Create), Some(TargetUnion::CreateRevision(number))) => {
            pair.create_revision.cmp(number)
        }
        (Some(Target::Create), _) => pair.create_revision.cmp(&0),
        (Some(Target::Mod), Some(TargetUnion::ModRevision(number))) => {
            pair.mod_revision.cmp(number)
        }
        (Some(Target::Mod), _) => pair.mod_revision.cmp(&0),
        (Some(Target::Lease), Some(TargetUnion::Lease(number))) => pair.lease.cmp(number),
        (Some(Target::Lease), _) => pair.lease.cmp(&0),
        (None, _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
