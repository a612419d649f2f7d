//! One piece of a restore, which is written and then verified against the cluster.
//!
//! The verification compares a checksum of what was written with one of what the cluster returns. If
//! they differ, the two are compared key by key, because values may simply have expired, and so that
//! an error can name the key.

use std::sync::Arc;

use esker_client::bulk::{Entry, KeyModes, Space, Versions};
use esker_client::{ErrorKind, Snapshot};
use esker_common::text::display_key;
use esker_model::KeyRange;

use super::choose::Target;
use crate::format::Section;
use crate::scan::{Comparison, Difference, Scan, Session, bytes_of, expiry_s};
use crate::tasks::Attempts;
use crate::{Error, KeyKind, Result, Totals};

/// How far a store's clock, by which pairs expire, may be ahead of placement's.
const MAX_CLOCK_SKEW_SECONDS: u64 = 30;

#[derive(Clone, Debug)]
pub(super) struct Piece {
    pub kind: KeyKind,
    pub range: KeyRange,
    /// The estimated size of its keys and values.
    pub bytes: u64,
}

/// A checksum of a set of records, in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest {
    pub totals: Totals,
    sum: u64,
}

impl Digest {
    fn add(&mut self, space: Space, entries: &[Entry]) {
        let section = Section::of_space(space);
        for entry in entries {
            let shape = ((entry.key.len() as u64) << 8) | section as u64;
            let mut digest = crc64fast::Digest::new();
            digest.write(&shape.to_le_bytes());
            digest.write(&entry.expires_at_s.or(entry.expires_at_ms).unwrap_or(0).to_le_bytes());
            digest.write(&entry.key);
            digest.write(entry.value.as_deref().unwrap_or_default());
            self.sum = self.sum.wrapping_add(digest.sum64());
        }
        self.totals =
            self.totals + Totals::of(section.kind(), entries.len() as u64, bytes_of(entries));
    }
}

impl Piece {
    /// Its share of the progress.
    pub fn weight(&self) -> u64 {
        self.bytes.max(1)
    }

    /// Writes the piece, unless an earlier run has. Returns its checksum.
    pub async fn write(
        self,
        session: Session,
        target: Arc<Target>,
        is_resumed: bool,
    ) -> Result<Digest> {
        let (mut attempts, mut counted) = (Attempts::default(), 0);
        loop {
            let written = self.write_once(&session, &target, is_resumed, &mut counted).await;
            if let Some(digest) = attempts.settle(written).await? {
                session.progress.advance(self.weight() - counted);
                return Ok(digest);
            }
        }
    }

    async fn write_once(
        &self,
        session: &Session,
        target: &Target,
        is_resumed: bool,
        counted: &mut u64,
    ) -> Result<Digest> {
        let is_written = is_resumed && self.compare(session, target).await?.is_none();
        let mut digest = Digest::default();
        for &space in self.kind.spaces() {
            let mut values = target.chain.read(space, &self.range, target.at);
            let mut next = values.next_batch().await?;
            while let Some(batch) = next {
                digest.add(space, &batch);
                let write = async {
                    if !is_written && !batch.is_empty() {
                        let bytes = session.charge(&batch).await;
                        session.client.ingest(space, batch, KeyModes::Ignore).await?;
                        self.count(session, bytes, counted);
                    }
                    Result::Ok(())
                };
                let (written, following) = tokio::join!(biased; write, values.next_batch());
                next = written.and(following)?;
            }
        }
        Ok(digest)
    }

    /// Advances the progress, by no more than the piece's weight in all.
    fn count(&self, session: &Session, bytes: u64, counted: &mut u64) {
        let units = bytes.min(self.weight() - *counted);
        session.progress.advance(units);
        *counted += units;
    }

    pub async fn verify(
        self,
        session: Session,
        target: Arc<Target>,
        written: Digest,
    ) -> Result<()> {
        let (mut attempts, mut counted) = (Attempts::default(), 0);
        loop {
            let verified = self.verify_once(&session, &target, written, &mut counted).await;
            if attempts.settle(verified).await?.is_some() {
                session.progress.advance(self.weight() - counted);
                return Ok(());
            }
        }
    }

    async fn verify_once(
        &self,
        session: &Session,
        target: &Target,
        written: Digest,
        counted: &mut u64,
    ) -> Result<()> {
        let ((mut scan, _snapshot), mut found) = (self.scan(session).await?, Digest::default());
        while let Some((space, entries)) = scan.next().await? {
            found.add(space, &entries);
            self.count(session, bytes_of(&entries), counted);
        }
        if found == written {
            return Ok(());
        }
        let Some(missing) = self.compare(session, target).await? else { return Ok(()) };
        let now_s = session.now().await?.physical() / 1_000;
        if expiry_s(&missing).is_some_and(|expiry| expiry <= now_s + MAX_CLOCK_SKEW_SECONDS) {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Corruption,
            format!(
                "the restored cluster lacks the {} key `{}`: keep clients out, and run the restore again",
                self.kind,
                display_key(&missing.key)
            ),
        ))
    }

    /// Scans the cluster's current keys. The snapshot holds garbage collection back during the scan.
    async fn scan(&self, session: &Session) -> Result<(Scan, Option<Snapshot>)> {
        if self.kind == KeyKind::Raw {
            return Ok((session.scan_raw(&self.range, None), None));
        }
        let now = session.now().await?;
        let snapshot = session.client.txn().snapshot(now);
        Ok((session.scan_txn(&self.range, Versions::At(now)), Some(snapshot)))
    }

    /// Compares the cluster with the backup. Among the records that the cluster lacks, returns the one
    /// that expires last. A record that the backup does not have is an error.
    async fn compare(&self, session: &Session, target: &Target) -> Result<Option<Entry>> {
        let (scan, _snapshot) = self.scan(session).await?;
        let mut differences =
            Comparison::new(scan, &target.chain, self.kind, &self.range, target.at);
        let expiry = |entry: &Entry| expiry_s(entry).unwrap_or(u64::MAX);
        let mut missing: Option<Entry> = None;
        while let Some((_, difference)) = differences.next().await? {
            match difference {
                Difference::Stored(entry) => {
                    if missing.as_ref().is_none_or(|known| expiry(&entry) > expiry(known)) {
                        missing = Some(entry);
                    }
                }
                Difference::Live(entry) => {
                    return Err(Error::new(
                        ErrorKind::AlreadyExists,
                        format!(
                            "the cluster's {} key `{}` is not as in the backup, so a client may have \
                             written it: delete it and run the restore again, or give the restore up \
                             with --abort",
                            self.kind,
                            display_key(&entry.key)
                        ),
                    ));
                }
            }
        }
        Ok(missing)
    }

    /// Deletes all keys of the piece from the cluster.
    pub async fn delete(self, session: &Session) -> Result<Totals> {
        let ((mut scan, _snapshot), mut totals) = (self.scan(session).await?, Totals::default());
        while let Some((space, entries)) = scan.next().await? {
            totals = totals + Totals::of(self.kind, entries.len() as u64, bytes_of(&entries));
            let deletions: Vec<Entry> =
                entries.into_iter().map(|it| Entry::delete(it.key)).collect();
            session.client.ingest(space, deletions, KeyModes::Ignore).await?;
        }
        Ok(totals)
    }
}
