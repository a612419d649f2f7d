//! The steps of a restore, as commands of a batch. [`crate::restores`] says what they guarantee to clients.
//!
//! Every step is idempotent. It makes all its checks before its first change, because a failed
//! command undoes only its rows.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use esker_common::text::display_key;
use prost::Message as _;

use super::batch::Batch;
use crate::error::{Error, Result};
use crate::layout::{self, MAX_KEY_BYTES};
use crate::log::{Change, pair_bytes};
use crate::proto::etcdrestorepb::step_request::Step;
use crate::proto::etcdrestorepb::{Keys, Lease, Page, StepRequest, StepResponse};
use crate::proto::mvccpb::KeyValue;
use crate::restores::{Restore, Restores};
use crate::span::Span;
use crate::state::leases::{MAX_TTL_SECONDS, MIN_TTL_SECONDS};
use crate::storage::Scan;
use crate::view::View;

/// A restore raises the revision to this number times the milliseconds since 1970. No sequencer
/// issues revisions that fast, so the result exceeds every revision of every cluster, even one that
/// was itself restored.
const REVISIONS_PER_MS: u64 = 1_000;

/// The maximum number of restores whose spans are kept. Beyond it, a compaction of all keys
/// replaces the oldest.
pub const MAX_RESTORES: usize = 64;

/// The maximum number of pairs or leases in one page, and of keys that one step deletes.
pub const MAX_PAGE_ITEMS: usize = 2_048;

/// A page accepts no further pair at this size. It is one commit, which other clients' writes wait
/// for.
pub const PAGE_BYTES: usize = 256 << 10;

/// The first current key of a restore's keys.
pub async fn first_key(view: &View, keys: &Keys) -> Result<Option<Bytes>> {
    let row = view.rows(layout::pair_rows(&span_of(keys)), Scan::Keys, 1).next().await?;
    Ok(row.map(|(row, _)| Bytes::copy_from_slice(layout::pair_key(&row))))
}

fn span_of(keys: &Keys) -> Span {
    let copy = |bound: &Bytes| Bytes::copy_from_slice(layout::shortened(bound));
    Span { start: copy(&keys.start), end: keys.end.as_ref().map(copy) }
}

impl Batch<'_> {
    pub(super) async fn restore(&mut self, request: &StepRequest) -> Result<StepResponse> {
        let known = self.view.restores.get(request.restore).cloned();
        match (&request.step, known) {
            (Some(Step::Begin(keys)), None) => return self.begin(request.restore, keys).await,
            // The command that aborted this restore was interrupted before it removed the cluster's
            // mark.
            (Some(Step::Begin(keys)), Some(restore)) if restore.is_given_up => {
                return self.begin(request.restore, keys).await;
            }
            (Some(Step::Begin(_)), Some(restore)) => {
                let is_finished = restore.finished.is_some();
                return Ok(StepResponse { is_finished, ..StepResponse::default() });
            }
            (Some(Step::Load(page)), Some(restore)) if restore.finished.is_none() => {
                self.load(&restore, page).await?;
            }
            (Some(Step::Load(_)), _) => {
                let why = "the restore of etcd's keys has been ended by another command";
                return Err(Error::Precondition(format!("{why}: see `esker status`")));
            }
            (Some(Step::Clear(_)), Some(restore)) if restore.finished.is_none() => {
                return self.clear(restore).await;
            }
            // Once the fence is lifted, clients may have written these keys, so none is deleted.
            (Some(Step::Clear(_)), Some(restore)) if !restore.is_given_up => {
                let why =
                    "the restore has written all its keys, and etcd's clients may be using them";
                return Err(Error::Precondition(format!(
                    "{why}: run it again without --abort to end it"
                )));
            }
            (Some(Step::Finish(finish)), Some(restore)) if restore.finished.is_none() => {
                // A watch that has seen the current revision resumes from the next one, which must
                // be compacted too.
                self.view.head.revision += 2;
                let (finished, is_given_up) = (Some(self.revision()), finish.is_given_up);
                self.replace_restore(Restore { finished, is_given_up, ..restore });
            }
            _ => {}
        }
        Ok(StepResponse::default())
    }

    async fn begin(&mut self, id: u64, keys: &Keys) -> Result<StepResponse> {
        if let existing_key @ Some(_) = first_key(&self.view, keys).await? {
            return Ok(StepResponse { existing_key, ..StepResponse::default() });
        }
        let span = span_of(keys);
        let keeps_mod_revisions =
            self.view.rows(layout::version_rows(&span), Scan::Keys, 1).next().await?.is_none();

        let (head, mut all) = (&mut self.view.head, self.view.restores.all.clone());
        all.retain(|other| {
            !span.covers(&other.span()) && other.finished.is_none_or(|at| at > head.compacted)
        });
        if all.len() >= MAX_RESTORES {
            let oldest = all.iter().filter_map(|other| other.finished).min().ok_or_else(|| {
                Error::Limit(format!("{MAX_RESTORES} restores are unfinished: abort one"))
            })?;
            head.compacted = oldest;
            all.retain(|other| other.finished != Some(oldest));
        }
        head.revision = (head.revision + 1).max((self.now.1 * REVISIONS_PER_MS) as i64);
        let Span { start, end } = span;
        all.push(Restore {
            id,
            start,
            end,
            finished: None,
            keeps_mod_revisions,
            is_given_up: false,
        });
        self.set_restores(Restores { all });
        Ok(StepResponse::default())
    }

    async fn load(&mut self, restore: &Restore, page: &Page) -> Result<()> {
        self.check_page(&restore.span(), page)?;
        let keys: Vec<Bytes> = page.pairs.iter().map(|pair| pair.key.clone()).collect();
        self.prefetch(&keys).await?;
        for Lease { id, ttl, owner } in &page.leases {
            if self.lease(*id, b"").is_err() {
                self.grant(*id, *ttl, &Bytes::copy_from_slice(owner))?;
            }
        }
        let revision = self.revision() + 1;
        for pair in &page.pairs {
            // Under the fence, only an earlier attempt of this step can have written the key.
            if self.view.pair(&pair.key).await?.is_some() {
                continue;
            }
            // Copy the bytes, because the pair outlives the request.
            let (key, value) =
                (Bytes::copy_from_slice(&pair.key), Bytes::copy_from_slice(&pair.value));
            let pair = KeyValue { key, value, ..*pair };
            if restore.keeps_mod_revisions {
                self.put_unlogged(pair);
            } else {
                let pair = KeyValue { mod_revision: revision, ..pair };
                self.change(Change { pair, previous: None })?;
            }
        }
        Ok(())
    }

    fn check_page(&self, span: &Span, Page { pairs, leases }: &Page) -> Result<()> {
        if pairs.len().max(leases.len()) > MAX_PAGE_ITEMS {
            return Err(Error::Malformed(format!("a page has over {MAX_PAGE_ITEMS} items")));
        }
        for Lease { id, ttl, owner } in leases {
            if *id == 0 || !(MIN_TTL_SECONDS..=MAX_TTL_SECONDS).contains(ttl) {
                return Err(Error::Malformed(format!("the lease {id:x} cannot be granted")));
            }
            match self.lease(*id, b"") {
                // The lease's remaining keys will be deleted within moments, so the client should
                // retry.
                Ok(live) if live.is_revoked => return Err(Error::Timeout),
                Ok(live) if (live.ttl, &live.owner) != (*ttl, owner) => {
                    return Err(Error::Precondition(format!(
                        "the cluster's etcd lease {id:x} has another TTL or owner than the backup's \
                         lease with that id: revoke it, and run the restore again"
                    )));
                }
                _ => {}
            }
        }
        let leases: HashSet<i64> = leases.iter().map(|lease| lease.id).chain([0]).collect();
        let is_valid = |pair: &KeyValue| {
            (1..=MAX_KEY_BYTES).contains(&pair.key.len())
                && span.contains(&pair.key)
                && leases.contains(&pair.lease)
                && (1..=pair.mod_revision).contains(&pair.create_revision)
                && (1..=self.revision()).contains(&pair.version)
                && pair.mod_revision <= self.revision()
        };
        match pairs.iter().find(|pair| !is_valid(pair)) {
            Some(pair) => Err(Error::Malformed(format!(
                "the etcd key `{}` does not fit its restore",
                display_key(&pair.key)
            ))),
            None => Ok(()),
        }
    }

    async fn clear(&mut self, restore: Restore) -> Result<StepResponse> {
        let mut pairs = self.view.pairs(&restore.span(), self.revision(), MAX_PAGE_ITEMS);
        let (mut found, mut bytes) = (Vec::new(), 0);
        while found.len() < MAX_PAGE_ITEMS
            && bytes < PAGE_BYTES
            && let Some(pair) = pairs.next().await?
        {
            bytes += pair_bytes(&pair);
            found.push(pair);
        }
        drop(pairs);
        let response = StepResponse {
            deleted_keys: found.len() as u64,
            deleted_bytes: found
                .iter()
                .map(|pair| (pair.key.len() + pair.value.len()) as u64)
                .sum(),
            ..StepResponse::default()
        };
        found.into_iter().try_for_each(|pair| self.delete(pair))?;
        // The keys now have a history. If the abort is interrupted, they stay fenced for a resumed
        // restore.
        let cleared = Restore { keeps_mod_revisions: false, ..restore.clone() };
        if cleared != restore {
            self.replace_restore(cleared);
        }
        Ok(response)
    }

    fn replace_restore(&mut self, restore: Restore) {
        let mut all = self.view.restores.all.clone();
        all.retain(|other| other.id != restore.id);
        all.push(restore);
        self.set_restores(Restores { all });
    }

    fn set_restores(&mut self, restores: Restores) {
        self.write(layout::restores_row(), Some(restores.encode_to_vec().into()));
        self.view.restores = Arc::new(restores);
    }

    /// Refuses to revoke a lease that has a fenced key, so that its keys are restored together.
    pub(super) async fn check_lease_unfenced(&self, lease: i64) -> Result<()> {
        let fenced: Vec<Span> = self.view.restores.fenced().collect();
        for span in fenced {
            let rows = layout::attachment_rows_within(lease, &span);
            if self.view.rows(rows, Scan::Keys, 1).next().await?.is_some() {
                return Err(Error::Restoring);
            }
        }
        Ok(())
    }
}
