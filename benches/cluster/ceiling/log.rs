//! The ceiling's log, and the frames in it.

use bytes::{Buf, BufMut};
use esker_engine::{Cf, EngineError, KvBatch, KvEngine, LogBatch, LogEngine};

use crate::driver::Outcome;

/// All frames of a process are in the log of one group.
const GROUP: u64 = 1;
/// Where the KV engine has the index of the last frame in it.
const APPLIED_KEY: &[u8] = b"applied";
/// Frames between two truncations of the log.
const TRUNCATION_INTERVAL_FRAMES: u64 = 1_024;
/// Frames, keys and values each begin with their length.
const LENGTH_BYTES: usize = 4;

/// The log of one process, and the KV engine that it is applied to.
pub struct Log {
    engine: LogEngine,
    kv: KvEngine,
    batch: LogBatch,
    first: u64,
    last: u64,
    next_truncation: u64,
}

impl Log {
    pub fn new(engine: LogEngine, kv: KvEngine) -> Log {
        let (batch, next_truncation) = (LogBatch::new(), TRUNCATION_INTERVAL_FRAMES);
        Log { engine, kv, batch, first: 1, last: 0, next_truncation }
    }

    /// The log begins anew with every start.
    pub fn reset_applied(&self) -> Result<(), EngineError> {
        let mut batch = KvBatch::new();
        batch.put(Cf::Meta, APPLIED_KEY, &0_u64.to_be_bytes());
        self.kv.write(&batch)?;
        self.kv.persist()
    }

    /// Makes the frames durable with one sync.
    pub fn append<'a>(&mut self, frames: impl IntoIterator<Item = &'a [u8]>) -> Outcome<()> {
        self.batch.clear();
        for frame in frames {
            self.last += 1;
            self.batch.append(GROUP, self.last, frame);
        }
        self.engine.write(&self.batch)?;
        if self.last >= self.next_truncation {
            self.next_truncation = self.last + TRUNCATION_INTERVAL_FRAMES;
            let flushed = self.kv.get_durable(Cf::Meta, APPLIED_KEY)?;
            let flushed = flushed.map_or(0, |index| index.as_slice().get_u64());
            if flushed > self.first {
                self.engine.compact(GROUP, self.first, flushed)?;
                self.first = flushed;
            }
        }
        Ok(())
    }

    /// Adds the writes of the frames that were appended last to `batch`.
    pub fn decode<'a>(&self, frames: impl IntoIterator<Item = &'a [u8]>, batch: &mut KvBatch) {
        for mut frame in frames {
            while let Some((key, value)) = take_field(&mut frame).zip(take_field(&mut frame)) {
                batch.put(Cf::Default, key, value);
            }
        }
        batch.put(Cf::Meta, APPLIED_KEY, &self.last.to_be_bytes());
    }
}

pub fn put_field(buffer: &mut Vec<u8>, field: &[u8]) {
    buffer.put_u32(field.len() as u32);
    buffer.put_slice(field);
}

/// Takes the next field, if all of it is there.
pub fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, tail) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let (field, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *bytes = tail;
    Some(field)
}
