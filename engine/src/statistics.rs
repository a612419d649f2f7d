//! An engine's statistics, for metrics and for the store's heartbeat.

use std::time::Duration;

use rocksdb::{AsColumnFamilyRef, DB, properties};

use crate::error::EngineError;
use crate::location::Location;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStatistics {
    pub memtable_bytes: u64,
    pub sst_bytes: u64,
    /// The bytes that compactions still have to rewrite. Writes slow down when this is large.
    pub pending_compaction_bytes: u64,
    /// Bytes in the cache that all engines with the same options share.
    pub block_cache_bytes: u64,
    /// Whether RocksDB delays or stops writes now.
    pub is_stalled: bool,
    /// The total time for which writes have stalled since the engine was opened.
    pub stalled: Duration,
}

impl EngineStatistics {
    pub(crate) fn read<F: AsColumnFamilyRef>(
        db: &DB,
        at: &Location,
        families: &[&F],
    ) -> Result<EngineStatistics, EngineError> {
        let property = |family: &F, name| {
            db.property_int_value_cf(family, name)
                .map(Option::unwrap_or_default)
                .map_err(at.error("a query of its statistics"))
        };
        let mut statistics = EngineStatistics::default();
        for &family in families {
            statistics.memtable_bytes += property(family, properties::SIZE_ALL_MEM_TABLES)?;
            statistics.sst_bytes += property(family, properties::TOTAL_SST_FILES_SIZE)?;
            statistics.pending_compaction_bytes +=
                property(family, properties::ESTIMATE_PENDING_COMPACTION_BYTES)?;
            statistics.block_cache_bytes = property(family, properties::BLOCK_CACHE_USAGE)?;
        }
        for name in [properties::IS_WRITE_STOPPED, properties::ACTUAL_DELAYED_WRITE_RATE] {
            let value = db.property_int_value(name).map_err(at.error("a query of its stalls"))?;
            statistics.is_stalled |= value.is_some_and(|value| value > 0);
        }
        let report =
            db.property_value(properties::DBSTATS).map_err(at.error("a query of its stalls"))?;
        statistics.stalled = report.as_deref().and_then(cumulative_stall).unwrap_or_default();
        Ok(statistics)
    }
}

/// RocksDB has this figure only in the text of a report, unless all its statistics are collected.
fn cumulative_stall(report: &str) -> Option<Duration> {
    let time = report.split_once("Cumulative stall: ")?.1.split_once(" H:M:S")?.0;
    let add = |sum: f64, part: &str| Some(sum * 60.0 + part.parse::<f64>().ok()?);
    Duration::try_from_secs_f64(time.split(':').try_fold(0.0, add)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stall_time_is_found_in_the_report_of_this_rocksdb() {
        let folder = tempfile::tempdir().unwrap();
        let db = DB::open_default(folder.path()).unwrap();
        let report = db.property_value(properties::DBSTATS).unwrap().unwrap();
        assert_eq!(cumulative_stall(&report), Some(Duration::ZERO), "{report}");
        let stalled = cumulative_stall("Cumulative stall: 01:02:3.500 H:M:S, 9.9 percent");
        assert_eq!(stalled, Some(Duration::from_millis(3_723_500)));
    }
}
