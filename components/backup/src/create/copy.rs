//! Copies the slices of a plan from the cluster into parts.
//!
//! An interrupted slice is copied again from its start, so a region's raw keys always come from one
//! view. A part's index is its checkpoint. The slices of a cut come first, so a lost cut wastes no
//! transactional slice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use esker_client::ErrorKind;
use esker_client::bulk::{BulkError, Entry, RawCut, Versions};
use esker_model::{KeyRange, Timestamp};
use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::plan::Prepared;
use crate::chain::Chain;
use crate::format::{DATA, INDEX, Index, Part, Plan, Section, encode_document, read_document};
use crate::scan::{Comparison, Difference, Scan, Session};
use crate::tasks::{Attempts, WORKERS, run_all};
use crate::verify::is_sound;
use crate::writer::PartWriter;
use crate::{Error, KeyKind, Location, Result};

/// The document under [`DATA`] that marks a cut as completely copied. It lists the cut's slices without
/// records.
const CUT_FOLDER: &str = "cut";
const EMPTY_SLICES: &str = "empty.json";

/// A slice without records gets a checkpoint only if it took this long.
const MIN_CHECKPOINT_TIME: Duration = Duration::from_secs(1);

/// Slices by their position in the plan, each with its part if it has records.
type Parts = BTreeMap<usize, Option<Part>>;

#[derive(Clone)]
struct Copier {
    session: Session,
    plan: Arc<Plan>,
    /// The chain that the backup builds on.
    parent: Chain,
    cut: Option<Arc<RawCut>>,
    /// Set by the first slice that fails.
    has_failed: Arc<SetOnce<()>>,
}

/// Copies what earlier runs have not, and returns all parts with records.
pub(super) async fn copy(
    session: &Session,
    parent: &Chain,
    prepared: &Prepared,
) -> Result<Vec<Part>> {
    let (location, plan) = (&parent.location, &prepared.plan);
    let copier = Copier {
        session: session.clone(),
        plan: Arc::clone(plan),
        parent: parent.clone(),
        cut: prepared.cut.clone().map(Arc::new),
        has_failed: Arc::default(),
    };
    let mut parts =
        if prepared.is_resumed { checkpoints(location, plan).await? } else { Parts::new() };
    session.progress.begin("copying", Some(plan.slices.len() as u64));
    session.progress.skip(parts.len() as u64);
    if let Some(cut) = &prepared.cut {
        match copier.copy_cut(cut, &mut parts).await {
            // Another run may have copied the cut, and released it.
            Err(error @ Error::Bulk(BulkError::ViewLost { .. })) => {
                if empty_slices(location, plan).await?.is_some() {
                    parts = checkpoints(location, plan).await?;
                }
                if remaining(plan, &parts).any(|number| is_raw(plan, number)) {
                    return Err(error);
                }
            }
            copied => copied?,
        }
        // The stores keep overwritten data for as long as the cut lasts.
        cut.release().await;
    }
    let slices: Vec<usize> = remaining(plan, &parts).collect();
    parts.extend(copier.copy_all(&slices).await?);
    Ok(parts.into_values().flatten().collect())
}

fn remaining(plan: &Plan, parts: &Parts) -> impl Iterator<Item = usize> {
    (0..plan.slices.len()).filter(|number| !parts.contains_key(number))
}

fn is_raw(plan: &Plan, slice: usize) -> bool {
    plan.slices[slice].kind == KeyKind::Raw
}

/// The slices of the cut that have no records. `None` until a run has copied all of the cut.
async fn empty_slices(location: &Location, plan: &Plan) -> Result<Option<Vec<usize>>> {
    match read_document(location, &plan.header.path(CUT_FOLDER, EMPTY_SLICES)).await {
        Ok((slices, _)) => Ok(Some(slices)),
        Err(error) if error.is_about_a_file() => Ok(None),
        Err(error) => Err(error),
    }
}

/// The slices that earlier runs have finished. One with a faulty file is copied again.
async fn checkpoints(location: &Location, plan: &Arc<Plan>) -> Result<Parts> {
    let empty = empty_slices(location, plan).await?.unwrap_or_default();
    let folders = location.list(&format!("{}/{DATA}", plan.header.id)).await?.folders;
    let task = |at: usize| checkpoint(location.clone(), Arc::clone(plan), folders[at].clone());
    let found = run_all(WORKERS, folders.len(), task).await?.into_iter().flatten();
    Ok(empty.into_iter().map(|slice| (slice, None)).chain(found).collect())
}

async fn checkpoint(
    location: Location,
    plan: Arc<Plan>,
    folder: String,
) -> Result<Option<(usize, Option<Part>)>> {
    let (index, sha256) =
        match read_document::<Index>(&location, &plan.header.path(&folder, INDEX)).await {
            Ok(found) => found,
            Err(error) if error.is_about_a_file() => return Ok(None),
            Err(error) => return Err(error),
        };
    let part = Part::new(folder, sha256, &index);
    let is_usable = plan.slices.get(index.slice).is_some_and(|slice| slice.range == index.range)
        && is_sound(&location, &plan.header, &part).await?;
    Ok(is_usable.then(|| (index.slice, (!index.files.is_empty()).then_some(part))))
}

impl Copier {
    /// Adds the remaining raw slices to `parts`.
    async fn copy_cut(&self, cut: &RawCut, parts: &mut Parts) -> Result<()> {
        let plan = &self.plan;
        let slices: Vec<usize> = remaining(plan, parts).filter(|it| is_raw(plan, *it)).collect();
        if !slices.iter().all(|number| cut.covers(&plan.slices[*number].range.0)) {
            let reason = "a store was restarted, or let it expire".to_owned();
            return Err(BulkError::ViewLost { reason }.into());
        }
        parts.extend(self.copy_all(&slices).await?);
        let empty = parts.iter().filter(|(_, part)| part.is_none()).map(|(number, _)| *number);
        let document = encode_document(&empty.collect::<Vec<usize>>());
        self.parent.location.write(&plan.header.path(CUT_FOLDER, EMPTY_SLICES), document).await
    }

    /// Copies slices in parallel. After an error it waits for the writes in flight, because one that
    /// arrived after the backup's removal would leave a folder that is listed as unreadable.
    async fn copy_all(&self, slices: &[usize]) -> Result<Parts> {
        let copier = Copier { has_failed: Arc::default(), ..self.clone() };
        let task = |at: usize| {
            let (copier, slice) = (copier.clone(), slices[at]);
            async move {
                Ok(match copier.copy_with_retries(slice).await {
                    // Only the first error is the cause.
                    Err(_) if copier.has_failed.set(()).is_err() => Ok(None),
                    copied => copied,
                })
            }
        };
        let copied = run_all(self.parent.workers(), slices.len(), task).await?;
        slices.iter().zip(copied).map(|(slice, part)| Ok((*slice, part?))).collect()
    }

    async fn copy_with_retries(&self, slice: usize) -> Result<Option<Part>> {
        let mut attempts = Attempts::default();
        while !self.has_failed.initialized() {
            let copied = self.copy_slice(slice).await;
            // Do not retry a slice of a cut: once lost, its view cannot be recreated.
            if self.cut.is_some() && is_raw(&self.plan, slice) && copied.is_err() {
                return copied;
            }
            if let Some(part) = attempts.settle(copied).await? {
                self.session.progress.advance(1);
                return Ok(part);
            }
        }
        Err(stopped())
    }

    /// Awaits a read, unless another slice fails first.
    async fn read<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            done = read => done,
            _ = self.has_failed.wait() => Err(stopped()),
        }
    }

    async fn copy_slice(&self, number: usize) -> Result<Option<Part>> {
        let (slice, began) = (&self.plan.slices[number], Instant::now());
        let (location, range) = (&self.parent.location, &slice.range.0);
        let mut writer = PartWriter::new(location, &self.plan.header, number, slice.range.clone());
        match slice.kind {
            KeyKind::Txn => self.copy_txn(range, &mut writer).await?,
            KeyKind::Raw => self.copy_raw(range, &mut writer).await?,
        }
        if writer.is_empty() && began.elapsed() < MIN_CHECKPOINT_TIME {
            return Ok(None);
        }
        Ok(Some(writer.finish().await?).filter(|part| !part.sections.is_empty()))
    }

    async fn copy_txn(&self, range: &KeyRange, writer: &mut PartWriter<'_>) -> Result<()> {
        let header = &self.plan.header;
        let base = Versions::At(header.since().unwrap_or(header.timestamp));
        for rebased in &header.rebased {
            if let Some(range) = rebased.0.intersection(range) {
                self.drain(self.session.scan_txn(&range, base), Section::Base, writer).await?;
            }
        }
        if let Some(after) = header.since() {
            let versions = Versions::Between { after, until: header.timestamp };
            self.drain(self.session.scan_txn(range, versions), Section::Versions, writer).await?;
        }
        Ok(())
    }

    /// Raw keys have no versions, so their changes are found by a comparison with the parent.
    async fn copy_raw(&self, range: &KeyRange, writer: &mut PartWriter<'_>) -> Result<()> {
        let scan = self.session.scan_raw(range, self.cut.clone());
        let mut changes = Comparison::new(scan, &self.parent, KeyKind::Raw, range, Timestamp::MAX);
        while let Some((space, difference)) = self.read(changes.next()).await? {
            let record = match difference {
                Difference::Live(record) => record,
                Difference::Stored(record) => Entry::delete(record.key),
            };
            writer.push(Section::of_space(space), &record).await?;
        }
        Ok(())
    }

    async fn drain(
        &self,
        mut scan: Scan,
        section: Section,
        writer: &mut PartWriter<'_>,
    ) -> Result<()> {
        while let Some((_, entries)) = self.read(scan.next()).await? {
            for entry in entries {
                let mut entry = self.plan.header.scope.narrow(entry)?;
                if section == Section::Base {
                    // Every timestamp that the chain restores to sees these values.
                    entry.commit_ts = Timestamp::ZERO;
                }
                writer.push(section, &entry).await?;
            }
        }
        Ok(())
    }
}

fn stopped() -> Error {
    Error::new(ErrorKind::Closed, "another slice has failed")
}
