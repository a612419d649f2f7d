//! Copies the slices of a plan from the cluster into parts.
//!
//! A slice is copied whole or again, so a region's raw keys always come from one view. A part's index
//! is its checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use esker_client::bulk::{Entry, RawCut, Versions};
use esker_model::{KeyRange, Timestamp};
use tokio::time::Instant;

use crate::chain::Chain;
use crate::format::{DATA, INDEX, Index, Part, Plan, Section, read_document};
use crate::scan::{Comparison, Difference, Scan, Session};
use crate::tasks::{Attempts, run_all};
use crate::writer::PartWriter;
use crate::{KeyKind, Location, Result};

/// A slice without records gets a checkpoint only if it took this long.
const MIN_CHECKPOINT_TIME: Duration = Duration::from_secs(1);

/// Slices by their position in the plan, each with its part if it has records.
type Parts = BTreeMap<usize, Option<Part>>;

#[derive(Clone)]
struct Copier {
    session: Session,
    plan: Arc<Plan>,
    /// What the backup builds on.
    parent: Chain,
    cut: Option<Arc<RawCut>>,
}

/// Copies what earlier runs have not, and returns all parts with records.
pub(super) async fn copy(
    session: &Session,
    location: &Location,
    plan: &Arc<Plan>,
    is_resumed: bool,
) -> Result<Vec<Part>> {
    let header = &plan.header;
    let parent = match &header.parent {
        Some(parent) => Chain::load(location, &parent.id).await?,
        None => Chain::empty(location),
    };
    let copier = Copier { session: session.clone(), plan: Arc::clone(plan), parent, cut: None };
    let mut parts = if is_resumed { checkpoints(location, plan).await? } else { Parts::new() };
    let cut_range = header.scope.range(KeyKind::Raw).filter(|_| header.raw_consistent);
    let mut raw: Vec<usize> = (0..plan.slices.len()).collect();
    raw.retain(|number| plan.slices[*number].kind == KeyKind::Raw);
    if cut_range.is_some() {
        // A cut does not outlive its run.
        parts.retain(|number, _| !raw.contains(number));
    }
    let mut attempts = Attempts::default();
    loop {
        session.progress.begin("copying", Some(plan.slices.len() as u64));
        session.progress.skip(parts.len() as u64);
        let Some(range) = cut_range else { break };
        // First, because the stores keep the cut's data until it is dropped.
        if let Some(copied) = attempts.settle(copier.copy_cut(range, &raw).await).await? {
            parts.extend(copied);
            break;
        }
    }
    let mut remaining: Vec<usize> = (0..plan.slices.len()).collect();
    remaining.retain(|number| !parts.contains_key(number));
    parts.extend(copier.copy_all(&remaining).await?);
    Ok(parts.into_values().flatten().collect())
}

/// The slices that earlier runs have finished. One with a faulty file is copied again.
async fn checkpoints(location: &Location, plan: &Plan) -> Result<Parts> {
    let (header, mut parts) = (&plan.header, Parts::new());
    for folder in location.list(&format!("{}/{DATA}", header.id)).await?.folders {
        let (index, sha256) =
            match read_document::<Index>(location, &header.path(&folder, INDEX)).await {
                Ok(found) => found,
                Err(error) if error.is_about_a_file() => continue,
                Err(error) => return Err(error),
            };
        let part = Part::new(folder, sha256, &index);
        if plan.slices.get(index.slice).is_some_and(|slice| slice.range == index.range)
            && part.check_sizes(location, header, &index.files).await?.is_empty()
        {
            parts.insert(index.slice, (!index.files.is_empty()).then_some(part));
        }
    }
    Ok(parts)
}

impl Copier {
    async fn copy_cut(&self, range: &KeyRange, slices: &[usize]) -> Result<Parts> {
        let cut = self.session.client.raw_cut(range.clone()).await?;
        Copier { cut: Some(Arc::new(cut)), ..self.clone() }.copy_all(slices).await
    }

    async fn copy_all(&self, slices: &[usize]) -> Result<Parts> {
        let task = |at: usize| self.clone().copy_with_retries(slices[at]);
        let parts = run_all(self.parent.workers(), slices.len(), task).await?;
        Ok(slices.iter().copied().zip(parts).collect())
    }

    async fn copy_with_retries(self, slice: usize) -> Result<Option<Part>> {
        let mut attempts = Attempts::default();
        loop {
            let copied = self.copy_slice(slice).await;
            // A lost view of a cut cannot be had again.
            if self.cut.is_some() && copied.is_err() {
                return copied;
            }
            if let Some(part) = attempts.settle(copied).await? {
                self.session.progress.advance(1);
                return Ok(part);
            }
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
                drain(self.session.scan_txn(&range, base), Section::Base, writer).await?;
            }
        }
        if let Some(after) = header.since() {
            let versions = Versions::Between { after, until: header.timestamp };
            drain(self.session.scan_txn(range, versions), Section::Versions, writer).await?;
        }
        Ok(())
    }

    /// Raw keys have no versions, so their changes are found by a comparison with the parent.
    async fn copy_raw(&self, range: &KeyRange, writer: &mut PartWriter<'_>) -> Result<()> {
        let scan = self.session.scan_raw(range, self.cut.clone());
        let mut changes = Comparison::new(scan, &self.parent, KeyKind::Raw, range, Timestamp::MAX);
        while let Some((space, difference)) = changes.next().await? {
            let record = match difference {
                Difference::Live(record) => record,
                Difference::Stored(record) => Entry::delete(record.key),
            };
            writer.push(Section::of_space(space), &record).await?;
        }
        Ok(())
    }
}

async fn drain(mut scan: Scan, section: Section, writer: &mut PartWriter<'_>) -> Result<()> {
    while let Some((_, entries)) = scan.next().await? {
        for mut entry in entries {
            if section == Section::Base {
                // Every timestamp that the chain restores to sees these values.
                entry.commit_ts = Timestamp::ZERO;
            }
            writer.push(section, &entry).await?;
        }
    }
    Ok(())
}
