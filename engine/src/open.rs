//! The opening and stamping of a data directory's two engines. They open only if they belong
//! together.

use std::path::PathBuf;

use crate::directory::{DataDir, DirError};
use crate::kv::KvEngine;
use crate::log::LogEngine;
use crate::options::EngineOptions;
use crate::stamp::{Ident, Stamp, check};
use crate::watermark::{Slot, Watermark};

/// The engines of one data directory.
#[derive(Clone)]
pub struct Engines {
    pub kv: KvEngine,
    pub log: LogEngine,
}

impl DataDir {
    /// Opens both engines. In a directory that was used, both engines must carry its stamp. In a
    /// new directory, both must be blank.
    ///
    /// # Errors
    /// When an engine does not open, when a part is new, older than the others, or another
    /// store's, or when the log has [lost synced writes](Self::log_loss).
    pub fn open_engines(&self, options: &EngineOptions) -> Result<Engines, DirError> {
        let kv = KvEngine::open(&self.kv(), options)?;
        let log = self.open_log(options)?;
        match self.stamp() {
            Some(ident) => {
                let (kv_stamp, log_stamp) = (kv.stamp()?, log.stamp()?);
                let whole = check(&ident, kv_stamp.as_ref(), log_stamp.as_ref(), log.sequence());
                whole.map_err(|(part, mismatch)| self.incomplete(ident.owner, part, mismatch))?;
            }
            None => {
                // A crash during the first use may have left a stamp of generation 0.
                let used = |stamp: Option<Stamp>| stamp.is_some_and(|stamp| stamp.generation > 0);
                let parts: [(PathBuf, bool); 2] = [
                    (self.kv(), used(kv.stamp()?) || !kv.is_blank()?),
                    (self.log(), used(log.stamp()?) || !log.is_blank()?),
                ];
                if let Some((part, _)) = parts.into_iter().find(|(_, holds)| *holds) {
                    return Err(self.no_ident(part));
                }
            }
        }
        Ok(Engines { kv, log })
    }

    /// Makes `owner` the directory's owner, permanently. `lineage` is drawn at random.
    ///
    /// # Errors
    /// When the disk fails, or the directory is another owner's.
    pub fn bootstrap(
        &mut self,
        owner: Ident,
        lineage: u64,
        engines: &Engines,
    ) -> Result<(), DirError> {
        let stamp = Stamp { owner, lineage, generation: 0, log_sequence: 0 };
        self.stamp_all(stamp, engines)
    }

    /// Begins the next generation of a directory that has an owner. After this the store may send
    /// messages.
    ///
    /// # Errors
    /// When the disk fails.
    ///
    /// # Panics
    /// When the directory has no owner.
    pub fn begin(&mut self, engines: &Engines) -> Result<Stamp, DirError> {
        let Some(ident) = self.stamp() else {
            panic!("the directory {} is started before it has an owner", self.path().display());
        };
        // A start that was interrupted has sent nothing, so its generation is used again. A new
        // generation for each attempt would leave a part further behind than one crash can.
        let left = [engines.kv.stamp()?, engines.log.stamp()?];
        let begun = left.iter().flatten().map(|stamp| stamp.generation).max().unwrap_or(0);
        let generation = begun.max(ident.generation + 1);
        let next = Stamp { generation, log_sequence: engines.log.sequence(), ..ident };
        self.stamp_all(next, engines)?;
        Ok(next)
    }

    /// Writes the stamps in the order that [`crate::stamp`] requires.
    fn stamp_all(&mut self, stamp: Stamp, engines: &Engines) -> Result<(), DirError> {
        let Stamp { lineage, generation, .. } = stamp;
        let slot = Slot { lineage, generation, sequence: engines.log.sequence() };
        let watermark = Watermark::create(self.path(), slot);
        engines.log.set_watermark(watermark.map_err(self.io_error("writing WATERMARK"))?);
        engines.log.put_stamp(&stamp)?;
        engines.kv.put_stamp(&stamp)?;
        engines.kv.persist()?;
        self.write_stamp(stamp)
    }
}

impl KvEngine {
    /// Records the log's sequence number, so that an older copy of the log is detected. The record is
    /// durable with the next [`persist`](Self::persist). Engines without a directory have no stamp and
    /// need none. Returns whether there was anything to record.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn record_log_sequence(&self, sequence: u64) -> Result<bool, crate::EngineError> {
        match self.stamp()? {
            Some(stamp) if stamp.log_sequence < sequence => {
                self.put_stamp(&Stamp { log_sequence: sequence, ..stamp })?;
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}
