//! Prefaulted memory, so that a measurement does not depend on what ran before it.
//!
//! With free page reporting, a virtual machine returns its free memory to the host within seconds. The next
//! write to such a page waits for the host, and takes some fifty times as long. New servers fill gigabytes
//! of memtables and page cache. So those that start quickly would get the pages of the last measurement,
//! and all others would measure the host.
//!
//! A thread holds touched memory instead, and frees it as fast as others allocate. Linux hands out the
//! pages that were freed last. The thread takes them back when the servers have ended.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use memmap2::MmapMut;

use crate::driver::Outcome;
use crate::meter::memory_mib;

const CHUNK_MIB: u64 = 8;
const PAGE_BYTES: usize = 4 << 10;
/// The number of chunks that stay free for allocations between two polls.
const SLACK_CHUNKS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Twice the memory that the servers use in a measurement of 1,000-byte values.
const MAX_DEFAULT_MIB: u64 = 6 << 10;
/// The position of `VIRTIO_BALLOON_F_REPORTING` in a device's feature bits.
const REPORTING_BIT: usize = 5;

/// Zero unless the machine has a virtio balloon with free page reporting.
pub fn default_mib() -> u64 {
    let reports = |device: std::fs::DirEntry| {
        std::fs::read(device.path().join("features"))
            .is_ok_and(|bits| bits.get(REPORTING_BIT) == Some(&b'1'))
    };
    let devices = std::fs::read_dir("/sys/bus/virtio/drivers/virtio_balloon");
    let is_needed = devices.is_ok_and(|devices| devices.flatten().any(reports));
    free_mib().filter(|_| is_needed).map_or(0, |free| (free / 2).min(MAX_DEFAULT_MIB))
}

/// Runs a measurement while holding `mib` of prefaulted memory.
pub async fn around<T>(mib: u64, measurement: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    if mib == 0 {
        return measurement.await;
    }
    let available = memory_mib("MemAvailable:").ok_or("--prefault needs Linux's /proc/meminfo")?;
    if mib > available {
        return Err(format!("--prefault {mib}: only {available} MiB are available").into());
    }
    eprintln!("prefaulting {mib} MiB");
    let chunks = (0..mib / CHUNK_MIB).map(|_| touched_chunk()).collect::<io::Result<_>>()?;
    let (stop, stopped) = mpsc::sync_channel(0);
    let thread = thread::Builder::new().name("prefault".into()).spawn(|| hold(chunks, stopped))?;
    let outcome = measurement.await;
    drop(stop);
    thread.join().expect("it does not panic").map_err(|error| format!("--prefault: {error}"))?;
    outcome
}

/// Frees and takes back chunks so that the machine's free memory stays the same, until the sender is dropped.
fn hold(mut chunks: Vec<MmapMut>, stopped: Receiver<()>) -> io::Result<()> {
    let max_chunks = chunks.len();
    let free_chunks = || free_mib().map_or(0, |mib| (mib / CHUNK_MIB) as usize);
    let mut floor = free_chunks() + SLACK_CHUNKS;
    while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let mut free = free_chunks();
        while free < floor && chunks.pop().is_some() {
            free += 1;
        }
        while free > floor + SLACK_CHUNKS && chunks.len() < max_chunks {
            chunks.push(touched_chunk()?);
            free -= 1;
        }
        // If the chunks could not compensate for a change, accept the new level of free memory.
        floor = floor.clamp(free.saturating_sub(SLACK_CHUNKS), free);
    }
    Ok(())
}

/// The free memory, not counting the page cache.
fn free_mib() -> Option<u64> {
    memory_mib("MemFree:")
}

fn touched_chunk() -> io::Result<MmapMut> {
    let mut chunk = MmapMut::map_anon((CHUNK_MIB << 20) as usize)?;
    // Memtables use huge pages. A kernel without them rejects the advice, which is harmless.
    #[cfg(target_os = "linux")]
    let _ = chunk.advise(memmap2::Advice::HugePage);
    chunk.iter_mut().step_by(PAGE_BYTES).for_each(|byte| *byte = 1);
    Ok(chunk)
}
