//! The log's durability check: the one place that decides whether a log has lost synced writes.
//!
//! A replica that has lost a suffix of its synced log has forgotten votes and acknowledgements, and
//! must never send a message again. Stores and placement members get their engines only from
//! [`DataDir::open_engines`], which refuses such a log.
//!
//! In: the [watermark](crate::watermark) and a [scan](crate::wal) of the WAL files. Out: a
//! [`LogLoss`], or a log without its torn tail. A log with a loss is not changed, so every later
//! start finds the same loss.

use std::fmt;
use std::io;

use esker_mutants::bug;

use crate::directory::{DataDir, DirError};
use crate::log::{LogEngine, flushed_state};
use crate::options::EngineOptions;
use crate::wal::{self, Position, Scan, Tail};
use crate::watermark::Slot;

/// Evidence that a log has lost writes that it had synced. It displays as a predicate: "has lost…".
#[derive(Debug)]
pub struct LogLoss(Evidence);

#[derive(Debug)]
enum Evidence {
    BehindWatermark { end: u64, synced: u64 },
    Corrupt(Position),
}

impl fmt::Display for LogLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("has lost synced writes: ")?;
        match &self.0 {
            Evidence::BehindWatermark { end, synced } => write!(
                f,
                "it ends at change {end} of at least {synced}, so its WAL is truncated, corrupt, \
                 missing or an older copy"
            ),
            Evidence::Corrupt(Position { file, offset }) => {
                write!(
                    f,
                    "its WAL is corrupt or has a gap before byte {offset} of {}",
                    file.display()
                )
            }
        }
    }
}

enum Verdict {
    /// The log has every write that is known to have been synced, and perhaps a torn tail.
    Intact {
        scan: Scan,
        synced: u64,
    },
    Lost(LogLoss),
    NoLog,
    /// This is not the log of the last start. The check of the [stamps](crate::stamp) reports why.
    OtherLog,
}

impl DataDir {
    /// Whether the log has lost synced writes. Changes nothing. The engines must not be open.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn log_loss(&self, options: &EngineOptions) -> Result<Option<LogLoss>, DirError> {
        Ok(match self.judge_log(options)? {
            Verdict::Lost(loss) => Some(loss),
            Verdict::Intact { .. } | Verdict::NoLog | Verdict::OtherLog => None,
        })
    }

    /// Refuses a log that has lost synced writes, and opens any other without its torn tail.
    pub(crate) fn open_log(&self, options: &EngineOptions) -> Result<LogEngine, DirError> {
        let loss = match self.judge_log(options)? {
            Verdict::Intact { scan, synced } => {
                scan.truncate().map_err(self.io_error("dropping the torn tail of the WAL"))?;
                LogEngine::recover(&self.log(), options)?;
                let log = LogEngine::open_recycling(&self.log(), options)?;
                // In case RocksDB has recovered less than the scan found.
                if log.sequence() >= synced {
                    return Ok(log);
                }
                LogLoss(Evidence::BehindWatermark { end: log.sequence(), synced })
            }
            Verdict::Lost(loss) => loss,
            Verdict::NoLog => return Ok(LogEngine::open_recycling(&self.log(), options)?),
            Verdict::OtherLog => return Ok(LogEngine::open(&self.log(), options)?),
        };
        let Some(owner) = self.ident() else { return Err(self.no_ident(self.log())) };
        Err(DirError::NotWhole {
            kind: self.kind(),
            owner,
            part: self.log(),
            what: loss.to_string(),
        })
    }

    fn judge_log(&self, options: &EngineOptions) -> Result<Verdict, DirError> {
        if !self.holds_log() {
            return Ok(Verdict::NoLog);
        }
        let flushed = flushed_state(&self.log(), &self.snap(), options)?;
        let scan = wal::scan(&self.log(), flushed.first_wal, flushed.sequence)
            .map_err(self.io_error("reading the WAL"))?;
        let watermark = Slot::read(self.path()).map_err(self.io_error("reading WATERMARK"))?;
        let ident = self.stamp();
        let watermark = watermark.filter(|slot| ident.is_none_or(|it| it.lineage == slot.lineage));
        // Without a watermark from the last run, there is no proof that a bad last record was never
        // acknowledged.
        let is_current =
            watermark.is_some_and(|slot| ident.is_none_or(|it| slot.generation >= it.generation));
        let scan = match scan.tail {
            Tail::Corrupt(at) => return Ok(Verdict::Lost(LogLoss(Evidence::Corrupt(at)))),
            Tail::Ambiguous(at) if !is_current => {
                return Ok(Verdict::Lost(LogLoss(Evidence::Corrupt(at))));
            }
            Tail::Ambiguous(_) | Tail::Torn => scan,
        };
        let Some(ident) = ident else { return Ok(Verdict::Intact { scan, synced: 0 }) };
        // A start flushes the log before it writes its stamp, which may be lost with the WAL.
        let is_of_last_start = scan.stamp.or(flushed.stamp).is_some_and(|stamp| {
            (stamp.owner, stamp.lineage) == (ident.owner, ident.lineage)
                && (stamp.generation >= ident.generation || flushed.sequence >= ident.log_sequence)
        });
        bug!(AcceptShortenedWal, watermark = None);
        let synced = watermark.map_or(0, |slot| slot.sequence);
        Ok(if !is_of_last_start && scan.has_files {
            Verdict::OtherLog
        } else if scan.end < synced {
            Verdict::Lost(LogLoss(Evidence::BehindWatermark { end: scan.end, synced }))
        } else {
            Verdict::Intact { scan, synced }
        })
    }

    pub(crate) fn io_error(&self, what: &'static str) -> impl Fn(io::Error) -> DirError + '_ {
        move |source| DirError::Io { path: self.path().to_owned(), what, source }
    }
}
