//! Intervals and limits of one store. Every queue and batch in this crate is bounded by one of these.

use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_model::{ClusterVersion, FeatureGate, QUIESCENT_REPORT_TTL_MS};

use crate::store::failure::FailureLatch;
pub use crate::worker::campaigns::{INITIAL_CAMPAIGN_WINDOW, MAX_MINORITY_CAMPAIGNS};

/// The index at which the log of a new region's first replicas starts. Bootstrap and split create a
/// region as if from a snapshot at this index and at [`INITIAL_TERM`].
pub const INITIAL_INDEX: u64 = 5;
/// See [`INITIAL_INDEX`].
pub const INITIAL_TERM: u64 = 5;

/// A region's waiting commands are batched into one entry of up to this size.
pub const MAX_BATCHED_ENTRY_BYTES: usize = 1 << 20;

/// This many writes fill a round, however small they are. The number grows with the writes in
/// flight.
pub const MIN_FULL_ROUND_WRITES: usize = 128;
/// The upper bound to which [`MIN_FULL_ROUND_WRITES`] grows.
pub const MAX_FULL_ROUND_WRITES: usize = 1 << 10;
/// After a slow round, a linger lasts for up to this many times [`StoreConfig::round_linger`].
pub const MAX_ROUND_LINGERS: u32 = 3;
/// On a slow disk, a write waits for a round for up to this many times
/// [`StoreConfig::round_timeout`].
pub const MAX_ROUND_TIMEOUTS: u32 = 4;
/// A region stops counting in rounds once it has waited for an entry for this many times
/// [`StoreConfig::round_timeout`].
pub const LATE_AFTER_ROUND_TIMEOUTS: u32 = 8;
/// The periodic timers of leaders fire at multiples of this time, so that the heartbeats of many
/// regions share a turn and a frame.
pub const LEADER_TIMER_GRANULARITY: Duration = Duration::from_millis(10);
/// How many written log batches are kept for reuse.
pub const MAX_SPARE_LOG_BATCHES: usize = 4;
/// The largest log batch that is kept for reuse.
pub const MAX_SPARE_LOG_BATCH_BYTES: usize = 256 << 10;

/// The capacity of each of a worker's two inboxes, for requests and for other stores' messages.
/// When one is full, callers are told that the store is busy, or messages are dropped.
pub const MAX_INBOX_MESSAGES: usize = 8 << 10;
/// How many requests a worker handles in one turn before it sends its outputs. The same limit
/// applies separately to other stores' messages, and to events.
pub const MAX_INPUTS_PER_TURN: usize = 2 << 10;
/// How many region timers a worker runs in one turn. Each may produce several messages. If a worker
/// sent more than it reads, queues would grow until leaders and store liveness timed out, which
/// would wake even more regions.
pub const MAX_TIMERS_PER_TURN: usize = MAX_INPUTS_PER_TURN / 16;
/// How long a request is held and retried before its client is told that the store is busy, or that
/// the region has no leader. Some clients treat "busy" as final, although most queues drain sooner
/// than this. Others give up after ten attempts to find a leader within a second and a half, so an
/// election on slow disks would be an error to them.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// The backoff between the retries of a held request.
pub const REQUEST_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(50));
/// How many requests may be held at once because the store is busy. Further callers get the error
/// at once.
pub const MAX_BUSY_RETRIES: usize = 4 << 10;
/// How many requests may be held at once for regions without a leader. They have their own limit,
/// lower than what one stream may send, so that a partitioned store or a region without a majority
/// cannot use up the slots that others need.
pub const MAX_LEADERLESS_RETRIES: usize = 1 << 10;
/// A deposed leader waits for the outcome of its proposals for this many times
/// [`StoreConfig::election_timeout`]. It then responds that the outcome is unknown.
pub const PROPOSAL_ELECTION_TIMEOUTS: u32 = 5;
/// How many tasks an apply worker merges into one write of the key-value engine.
pub const MAX_APPLY_TASKS_PER_TURN: usize = 512;
/// The size at which an apply worker writes its batch, even in the middle of a turn.
pub const APPLY_BATCH_BYTES: usize = 4 << 20;
/// A follower applies its deferred entries once it has this many: see `apply::deferral`.
pub const MAX_DEFERRED_ENTRIES: u64 = 16;
/// The entries of a larger append are never deferred, because their cost is mostly in their bytes.
pub const MAX_DEFERRED_APPEND_BYTES: usize = 8 << 10;
/// How many ReadIndex reads may wait in one region.
pub const MAX_WAITING_READS: usize = 4 << 10;
/// The lag up to which the log is kept for a follower even when the log quota is full. It is about
/// twice what may be in flight to the follower, and is capped at an eighth of the quota.
pub const MAX_LAG_BYTES: u64 = 32 << 20;
/// The smallest number of aged entries that is worth a truncation.
pub const MIN_AGED_ENTRIES: u64 = 64;
/// The initial delay between two write entries of a region whose log is using up the quota of
/// others.
pub const MIN_THROTTLE_DELAY: Duration = Duration::from_millis(100);
/// The bytes of writes that may wait in a throttled region. They count against
/// [`StoreConfig::write_quota`], which the store's other regions need too.
pub const MAX_SLOWED_BYTES: usize = 16 << 20;
/// How often a store checks its log's size on disk.
pub const RECLAIM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many snapshots a store receives at once. Further ones are refused, and resent later.
pub const MAX_RECEIVED_SNAPSHOTS: usize = 4;
/// How many proposals may wait for their outcome in one region.
pub const MAX_WAITING_PROPOSALS: usize = 16 << 10;
/// For how many regions messages are kept that arrived before the split that creates the region.
pub const MAX_EARLY_REGIONS: usize = 256;
/// How many such early messages are kept for each region.
pub const MAX_EARLY_MESSAGES: usize = 8;
/// The maximum memory for all early messages. The kept part of a message has a fixed size, so the
/// compiler can check this bound.
pub const MAX_EARLY_BYTES: usize = 2 << 20;
/// The capacity of a region's deduplication table, in tagged writes (see `apply::dedup`). A client
/// retries a write after two seconds without a response, so the retry is recognised at up to thirty
/// thousand writes per second in one region.
///
/// Changing this number or [`DEDUP_TTL_SECONDS`] requires a new format of entries, because replicas
/// that forget at different points would disagree on which writes are duplicates.
pub const MAX_DEDUP_WRITES: usize = 64 << 10;
/// Tagged writes are forgotten after this long, so that the size of a store's tables depends on its
/// write rate, and not on its number of regions. It is longer than a client's deadline.
pub const DEDUP_TTL_SECONDS: u64 = 30;
/// The memory for one apply worker's deduplication tables. `docs/retries.md` says for how many
/// writes that is enough. The least recently used tables are evicted, and reloaded when needed. If
/// the tables in use do not fit, reloading takes most of the apply worker's time.
pub const MAX_DEDUP_CACHE_BYTES: usize = 128 << 20;
/// How many of one worker's peers may be waiting for their region's data. No more are created until
/// some have it.
pub const MAX_EMPTY_PEERS: usize = 4 << 10;
/// How many tombstones one worker keeps in memory. Beyond that, those with the lowest peer ids are
/// evicted, and no peer with such an id is admitted any more.
pub const MAX_TOMBSTONES: usize = 64 << 10;

/// How many batches of fetched entries may be queued for the workers. A batch has at most one
/// mebibyte, or a single entry.
pub const MAX_FETCHED_BATCHES: usize = 16;

/// How many regions may be queued for a size estimate. A region that does not fit asks again at a
/// later report.
pub const MAX_PENDING_SIZE_SCANS: usize = 16 << 10;
/// How often a store checks the request rate of each of its regions.
pub const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval of that check on an idle store.
pub const IDLE_LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// A store counts as idle after this many consecutive checks in which no region had requests.
pub const IDLE_AFTER_SAMPLES: u32 = 5;
/// How long the requests of a hot region are sampled to find a split key.
pub const KEY_SAMPLING_TIME: Duration = Duration::from_secs(6);
/// The maximum size of that sample. Only one region is sampled at a time.
pub const MAX_SAMPLED_REQUESTS: usize = 512;
/// A request counts once more for each multiple of this size that it reads or writes.
pub const LARGE_REQUEST_BYTES: u64 = 16 << 10;
/// How long a store waits after a split by load before it samples another region.
pub const LOAD_SPLIT_COOLDOWN: Duration = Duration::from_secs(20);
/// How long a region is left alone after its sample had no balanced split key.
pub const SKIPPED_SPLIT_COOLDOWN: Duration = Duration::from_secs(60);

/// The time within which a worker reports all regions that it leads to a new placement leader,
/// which knows none of them. It reports in steps, so that Raft heartbeats are not delayed.
pub const REPORT_ALL_WITHIN: Duration = Duration::from_secs(2);
/// The maximum number of those steps.
pub const MAX_REPORT_STEPS: u32 = 40;
/// The number of reports in one step, unless that would need too many steps.
pub const MIN_REPORTS_PER_STEP: usize = 64;

/// When a store is lost, the quiescent regions that it led begin their elections within about this
/// time. They do so in steps, so that other regions' requests are not delayed.
pub const ELECTION_SPREAD_TIME: Duration = Duration::from_millis(1_400);
/// The interval between those steps.
pub const ELECTION_STEP_INTERVAL: Duration = Duration::from_millis(10);
/// How many of one worker's regions begin their elections at once, without pacing.
pub const MAX_UNPACED_ELECTIONS: usize = 64;
/// The number of one worker's regions in each step, unless that would take longer than
/// [`ELECTION_SPREAD_TIME`].
pub const MIN_ELECTIONS_PER_STEP: usize = 4;

/// How long after a store returns the leaders of its regions check for changes to report to
/// placement. By then they have heard from it.
pub const REPORT_DELAY_AFTER_RETURN: Duration = Duration::from_secs(1);
/// How long a replica is silent before its region's leader tells placement that it is down.
pub const DOWN_AFTER: Duration = Duration::from_secs(10);
/// The report interval of a quiescent region. It is much longer than that of an active one, because
/// nothing changes, and there may be many thousands of them.
pub const QUIESCENT_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// How many times a replica that applies a removal notifies the removed replica, one election
/// timeout apart.
pub const REMOVAL_NOTICE_REPEATS: u8 = 3;
/// How long a removal notice waits for a silent store. A store that is lost would otherwise fill the
/// queue of notices for good.
pub const MAX_REMOVAL_NOTICE_WAIT: Duration = Duration::from_secs(60);
/// How many removal notices one worker may have pending. Further removed replicas find out by their
/// own membership questions.
pub const MAX_REMOVAL_NOTICES: usize = 4096;

/// Other stores' messages of up to this size do not count against the message quota, and are
/// bounded only by [`MAX_INBOX_MESSAGES`]. The messages that maintain leases and elect leaders are
/// smaller.
pub const SMALL_MESSAGE_BYTES: usize = 1 << 10;

/// A slow disk recovers only once its average log write is faster than this.
pub const HEALTHY_DISK_LATENCY: Duration = Duration::from_millis(50);
/// How long a disk must stay healthy before a store that shed its leaders seeks leadership again.
/// It grows with each relapse.
pub const DISK_RECOVERY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// The period over which a disk's latency is averaged.
pub const DISK_LATENCY_WINDOW: Duration = Duration::from_millis(2_500);
/// How often a store that has shed its leaders writes to its log just to measure the latency.
pub const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The backoff before a shedding store tries again to transfer the leaders that no other replica
/// took.
pub const SHED_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(1), Duration::from_secs(32));
/// How many leaders one worker transfers in a batch.
pub const MAX_TRANSFERS_PER_BATCH: usize = 1_024;
/// The delay between two batches of leader transfers.
pub const TRANSFER_BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// How long the leader of a merge source waits for its followers before it gives up.
pub const MERGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often that leader checks the progress of the merge.
pub const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long that leader waits for the effect of a merge step before it retries.
pub const MERGE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a leader keeps telling placement about a region that it has absorbed. It must exceed
/// the time for which placement trusts that region's last report, even a quiescent region's.
pub const MERGE_REPORT_TTL: Duration = Duration::from_millis(QUIESCENT_REPORT_TTL_MS + 60_000);
/// The maximum number of absorbed regions in a report.
pub const MAX_REPORTED_MERGES: usize = 256;

/// How long a region's consistency check waits for the checksums of live replicas.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
/// How often the leader checks whether those replicas are still live.
pub const CHECK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How fast a store reads regions for their checksums.
pub const CHECKED_BYTES_PER_SECOND: u64 = 32 << 20;
/// How many regions may be queued for a checksum. Each holds a snapshot of the engine. Beyond that,
/// a replica counts as one that did not respond.
pub const MAX_WAITING_CHECKSUMS: usize = 8;
/// How often a store looks for regions that are due for a consistency check.
pub const CHECK_SCHEDULE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the flusher checks whether a flush is needed.
pub const FLUSH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`StoreConfig::flush_after`] while the disk is full. Deleted data frees its space only
/// once it is flushed and compacted, and the log can be truncated only behind flushed data.
pub const FLUSH_FULL_AFTER: Duration = Duration::from_secs(10);
/// A store whose data has not been written to for this long flushes it, to free the memory.
pub const FLUSH_QUIET_AFTER: Duration = Duration::from_secs(20);
/// An idle store flushes only if its memtables hold this much, so that occasional writes do not
/// create small files.
pub const FLUSH_QUIET_BYTES: u64 = 4 << 20;
/// How many watermarks may wait for a flush. Beyond that, no new one is set until some are durable.
pub const MAX_PENDING_WATERMARKS: usize = 4 << 10;

/// The tunable settings of a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The features that the cluster version allows. The default allows everything, which suits
    /// only a store whose peers all run this release. A node passes a gate that follows placement.
    pub features: FeatureGate,
    /// The latch in which the store records a fatal error, and learns of one elsewhere in its node.
    pub failure: FailureLatch,
    /// Threads that run the regions' Raft groups.
    pub workers: usize,
    /// Threads that apply committed entries.
    pub apply_workers: usize,
    /// A worker moves regions if its load per second exceeds another worker's by this much, counted
    /// in requests, messages and turns.
    pub worker_excess: usize,
    /// A follower campaigns after hearing nothing for a random time between this and one and a half
    /// times this.
    pub election_timeout: Duration,
    /// The longest time for which a lease read relies on a follower's promise. It must be the same on all
    /// stores, whose election timeouts may differ: one with a shorter timeout states it in its replies, and
    /// every store keeps a promise of this length after a restart.
    pub max_lease: Duration,
    /// Whether reads rely on leases alone, until placement says otherwise.
    pub lease_reads: bool,
    pub heartbeat_interval: Duration,
    /// Whether idle regions stop sending heartbeats: see `docs/design/quiescence.md`.
    pub quiesce_idle_regions: bool,
    /// Bound on how much faster one store's clock may run than another's, as a fraction.
    pub max_clock_drift: f64,
    /// The bytes of committed entries that a worker may apply itself while their apply worker is
    /// idle. Zero disables inline apply.
    pub inline_apply: usize,
    /// While a worker has this many writes in flight, new ones wait for its next round: see
    /// `worker::rounds`.
    pub round_writes: usize,
    /// Writes of this total size fill a round, and wait no longer.
    pub round_bytes: usize,
    /// The longest that a write waits for a round, in addition to two syncs of the log and a
    /// linger. Zero disables rounds.
    pub round_timeout: Duration,
    /// How long the next round waits for the writes that follow the last round's responses, if that
    /// round was quick. A sleeping worker may end the wait up to a millisecond late.
    pub round_linger: Duration,
    /// How often a leader reports its region to placement when nothing changes.
    pub region_report_interval: Duration,
    /// The period in which the replicas of each region led here are compared once. With zero, they
    /// are compared only at a user's request. At most 49 days.
    pub check_round: Duration,
    /// The sizes at which regions are split.
    pub region_sizes: RegionSizes,
    /// The load at which regions are split.
    pub load_limits: LoadLimits,
    /// How often a region checks whether its log can be truncated.
    pub log_gc_interval: Duration,
    /// How many entries must be truncatable, behind the slowest useful follower, before the log is
    /// truncated. It also sets a threshold in bytes: 64 for each entry, and at least 256 KiB.
    pub log_gc_threshold: u64,
    /// The log is not kept for a follower that lags by more than this many entries. It will need a
    /// snapshot.
    pub log_gc_max_lag: u64,
    /// Entries of this age are truncated once all useful followers have them, even if they are too
    /// few for `log_gc_threshold`.
    pub log_gc_age: Duration,
    /// The disk quota for all regions' logs, in bytes. Beyond half of it, logs are truncated even
    /// if unreachable followers need them, and those followers will get snapshots. See
    /// `log::quota`.
    pub log_bytes: u64,
    /// How long a leader retains the log for a follower that is sent a snapshot, from when the
    /// snapshot is taken until the follower has caught up.
    pub log_kept_for_snapshot: Duration,
    /// See [`MAX_INBOX_MESSAGES`]. This is not for tuning; tests make it small.
    pub inbox: usize,
    /// The memory quota for unfinished writes, in bytes. Beyond it, clients are told that the store
    /// is busy. A deposed leader's writes release their memory and quota after an election timeout.
    pub write_quota: usize,
    /// The memory quota for refused writes that are held for a retry, in bytes. They count against
    /// no other quota meanwhile. Half is for a busy store, and half for regions without a leader.
    pub retry_quota: usize,
    /// The bytes of outgoing messages that may be queued for other stores.
    pub send_queue: usize,
    /// The bytes of changes to watched keys that may be queued for the change feed. Beyond that,
    /// they are reported as lost.
    pub tap_queue: usize,
    /// The memory quota for other stores' messages that no worker has handled yet, in bytes. Beyond
    /// it, all but small messages are dropped: see [`SMALL_MESSAGE_BYTES`].
    pub message_quota: usize,
    /// The bytes that may be queued for the log writer or being written. Beyond that, other stores'
    /// entries are dropped, and are resent later. Beyond three quarters of it, no region proposes
    /// writes.
    pub log_backlog: usize,
    /// One region's limit within `log_backlog`, beyond which that region proposes no writes.
    pub region_log_backlog: usize,
    /// The bytes of committed entries that may be queued for one apply worker. Beyond that, regions
    /// leave them in their logs.
    pub apply_backlog: usize,
    /// The bytes of log entries that are cached in memory, in addition to those that are not yet
    /// durable or committed. Older entries are read back from disk when needed.
    pub log_cache: usize,
    /// A store sheds its leaders (see `health::slow_disk`) if its log writes take this long on
    /// average, and finish later than those of the other stores.
    pub slow_disk: Duration,
    /// A store also sheds its leaders if a log write has been pending for this long, while the
    /// other stores have completed it.
    pub stalled_disk: Duration,
    /// The bytes of disk space reserved for work that must continue when the rest is full (see
    /// `health::disk_full`). Zero selects a share of the disk's size.
    pub reserve_space: u64,
    /// Data is flushed this long after it was applied, so that the log is no longer needed to
    /// restore it.
    pub flush_after: Duration,
    /// An installed snapshot is flushed after this long. Its files are kept until then.
    pub flush_files_after: Duration,
    /// Data is also flushed once the log has grown by this many bytes since the oldest unflushed
    /// write. It is capped at a quarter of `log_bytes`.
    pub flush_log_bytes: u64,
    /// See [`MAX_DEDUP_WRITES`]. This is not for tuning; tests set it, to the same value on all
    /// stores.
    pub dedup_capacity: usize,
    /// See [`MAX_DEDUP_CACHE_BYTES`].
    pub dedup_cache_bytes: usize,
    /// How many tombstones per worker stay on disk when the store starts. Those with the lowest
    /// peer ids are collected. Only tests may lower it, because a split that is still unapplied
    /// creates no peer with such an id.
    pub kept_tombstones: usize,
    /// The seed for election timeouts. The simulator sets it, and production draws a random one.
    pub seed: u64,
}

/// The target and maximum size of regions, in bytes of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionSizes {
    /// The approximate size of the parts of a split.
    pub target: u64,
    /// A region of at least this size is split.
    pub max: u64,
}

impl RegionSizes {
    /// The bytes that may be written to a region before its size is checked again.
    pub(crate) fn growth(&self) -> u64 {
        self.target / 8
    }
}

impl Default for RegionSizes {
    fn default() -> Self {
        RegionSizes { target: 96 << 20, max: 144 << 20 }
    }
}

/// The load at which a region is split, at a key that balances its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadLimits {
    /// The minimum requests per second. See [`LARGE_REQUEST_BYTES`].
    pub requests: u64,
    /// The minimum share of the store's requests.
    pub percent: u64,
}

impl Default for LoadLimits {
    fn default() -> Self {
        LoadLimits { requests: 5_000, percent: 60 }
    }
}

impl StoreConfig {
    /// The settings of every region's Raft group.
    pub(crate) fn raft(&self) -> esker_raft::Config {
        esker_raft::Config {
            election_timeout: self.election_timeout,
            restart_promise: self.max_lease,
            heartbeat_interval: self.heartbeat_interval,
            max_clock_drift: self.max_clock_drift,
            // No client waits for a follower to apply a write.
            prompt_commits: false,
            seed: self.seed,
            ..esker_raft::Config::default()
        }
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        StoreConfig {
            features: FeatureGate::new(ClusterVersion::LATEST),
            failure: FailureLatch::default(),
            workers: 2,
            apply_workers: 2,
            worker_excess: 2_000,
            election_timeout: Duration::from_millis(1000),
            max_lease: Duration::from_millis(1000),
            lease_reads: false,
            heartbeat_interval: Duration::from_millis(200),
            quiesce_idle_regions: true,
            max_clock_drift: 0.05,
            inline_apply: 256 << 10,
            round_writes: 4,
            round_bytes: 128 << 10,
            round_timeout: Duration::from_millis(4),
            round_linger: Duration::from_millis(1),
            region_report_interval: Duration::from_secs(10),
            check_round: Duration::ZERO,
            region_sizes: RegionSizes::default(),
            load_limits: LoadLimits::default(),
            log_gc_interval: Duration::from_secs(3),
            log_gc_threshold: 4096,
            log_gc_max_lag: 100_000,
            log_gc_age: Duration::from_secs(3600),
            log_bytes: 2 << 30,
            log_kept_for_snapshot: Duration::from_secs(3600),
            inbox: MAX_INBOX_MESSAGES,
            write_quota: 256 << 20,
            retry_quota: 32 << 20,
            send_queue: 128 << 20,
            tap_queue: 32 << 20,
            message_quota: 64 << 20,
            log_backlog: 64 << 20,
            region_log_backlog: 16 << 20,
            apply_backlog: 64 << 20,
            log_cache: 96 << 20,
            slow_disk: Duration::from_millis(100),
            stalled_disk: Duration::from_secs(1),
            reserve_space: 0,
            flush_after: Duration::from_secs(300),
            flush_files_after: Duration::from_secs(10),
            flush_log_bytes: 256 << 20,
            dedup_capacity: MAX_DEDUP_WRITES,
            dedup_cache_bytes: MAX_DEDUP_CACHE_BYTES,
            kept_tombstones: MAX_TOMBSTONES,
            seed: rand::random(),
        }
    }
}
