//! Intervals and limits of one store. Every queue and batch in this crate is bounded by one of these.

use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_model::{ClusterVersion, FeatureGate, QUIESCENT_REPORT_TTL_MS};

use crate::store::failure::FailureLatch;
pub use crate::worker::campaigns::{INITIAL_CAMPAIGN_WINDOW, MAX_MINORITY_CAMPAIGNS};

/// The Raft log of a region starts behind this index, in this term, on every
/// first replica: what bootstrap and split create is "a snapshot at 5".
pub const INITIAL_INDEX: u64 = 5;
/// See [`INITIAL_INDEX`].
pub const INITIAL_TERM: u64 = 5;

/// Commands of one region that wait together become one entry up to this size.
pub const MAX_BATCHED_ENTRY_BYTES: usize = 1 << 20;

/// So many writes fill a round, however small they are. The number grows with the writes in flight.
pub const MIN_FULL_ROUND_WRITES: usize = 128;
/// See [`MIN_FULL_ROUND_WRITES`].
pub const MAX_FULL_ROUND_WRITES: usize = 1 << 10;
/// After a slow round, a linger lasts for up to so many times [`StoreConfig::round_linger`].
pub const MAX_ROUND_LINGERS: u32 = 3;
/// On a slow disk, a write waits for a round for up to so many times [`StoreConfig::round_timeout`].
pub const MAX_ROUND_TIMEOUTS: u32 = 4;
/// A region counts in no round while it has waited for an entry for so many times
/// [`StoreConfig::round_timeout`].
pub const LATE_AFTER_ROUND_TIMEOUTS: u32 = 8;
/// The periodic timers of leaders fire at multiples of this time, so that the heartbeats of many
/// regions share a turn and a frame.
pub const LEADER_TIMER_GRANULARITY: Duration = Duration::from_millis(10);
/// Written log batches whose memory is kept for later ones, and the largest of them.
pub const MAX_SPARE_LOG_BATCHES: usize = 4;
/// See [`MAX_SPARE_LOG_BATCHES`].
pub const MAX_SPARE_LOG_BATCH_BYTES: usize = 256 << 10;

/// Requests that wait for one worker, and messages of other stores that do. Past it callers are told
/// that the store is busy, and messages are dropped.
pub const MAX_INBOX_MESSAGES: usize = 8 << 10;
/// Requests that a worker takes in one turn before it lets its outputs go; as many messages of
/// other stores; and as many events of the store's own parts.
pub const MAX_INPUTS_PER_TURN: usize = 2 << 10;
/// Timers of regions that a worker acts on in one turn. Each may bring several messages. If it sent more
/// than it reads, queues would grow until leaders and store liveness time out, which wakes more regions.
pub const MAX_TIMERS_PER_TURN: usize = MAX_INPUTS_PER_TURN / 16;
/// How long a request is held and tried again before its client is told that the store is busy, or
/// that nobody leads the region. There are clients that take the first as final, and most queues
/// are emptied sooner; and clients that ask ten times within a second and a half whoever leads, so
/// that an election on slow disks would be an error to them.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two such attempts, at first and at most.
pub const REQUEST_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(5), Duration::from_millis(50));
/// Requests that are held so at the same time because the store is busy; past it callers are told
/// at once.
pub const MAX_BUSY_RETRIES: usize = 4 << 10;
/// The same for regions without a leader. Of their own, and fewer than one stream may have: a store
/// that is cut off, or a region that has lost its majority, must not use up what the others need.
pub const MAX_LEADERLESS_RETRIES: usize = 1 << 10;
/// A deposed leader waits for the outcome of its proposals for so many times
/// [`StoreConfig::election_timeout`]. Then it responds that the outcome is unknown.
pub const PROPOSAL_ELECTION_TIMEOUTS: u32 = 5;
/// Tasks an apply worker merges into one write of the key-value engine.
pub const MAX_APPLY_TASKS_PER_TURN: usize = 512;
/// Bytes after which an apply worker writes its batch even in the middle of a turn.
pub const APPLY_BATCH_BYTES: usize = 4 << 20;
/// A follower applies its committed entries at the latest when there are so many: see `apply::deferral`.
pub const MAX_DEFERRED_ENTRIES: u64 = 16;
/// It does not defer the entries of a larger append, whose cost is mostly in their bytes.
pub const MAX_DEFERRED_APPEND_BYTES: usize = 8 << 10;
/// Requests for confirmed reads that may wait in one region.
pub const MAX_WAITING_READS: usize = 4 << 10;
/// A follower is waited for with so many bytes of the log where the logs have no more quota: about
/// twice what may be on its way to it. But never more than an eighth of what the logs may take.
pub const MAX_LAG_BYTES: u64 = 32 << 20;
/// So many entries that have been in a log for long are worth the entry that shortens it.
pub const MIN_AGED_ENTRIES: u64 = 64;
/// How long a region waits between two entries of writes while its log takes the quota of others,
/// at first.
pub const MIN_THROTTLE_DELAY: Duration = Duration::from_millis(100);
/// Bytes of writes that may wait in a region which waits so. They count in [`StoreConfig::write_quota`], and
/// the other regions of the store need that, too.
pub const MAX_SLOWED_BYTES: usize = 16 << 20;
/// How often a store checks what its log takes on the disk.
pub const RECLAIM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Snapshots that a store receives at the same time. Others are refused, and come again.
pub const MAX_RECEIVED_SNAPSHOTS: usize = 4;
/// Proposals that may wait for their outcome in one region.
pub const MAX_WAITING_PROPOSALS: usize = 16 << 10;
/// Regions for which messages are kept that came before the split which creates them, and how many of each.
pub const MAX_EARLY_REGIONS: usize = 256;
/// See [`MAX_EARLY_REGIONS`].
pub const MAX_EARLY_MESSAGES: usize = 8;
/// What all of them together hold in memory, at most. What is kept of a message has no part whose
/// size its sender decides, so that the compiler can check this.
pub const MAX_EARLY_BYTES: usize = 2 << 20;
/// Tagged writes in the region's deduplication table, so that each takes effect once (see
/// `apply::dedup`). A client repeats a write after two seconds without a response: up to thirty
/// thousand writes a second in one region the repetition is still recognised.
///
/// Another number, here or in [`DEDUP_TTL_SECONDS`], is another format of entries: replicas that
/// forget at different places decide differently what is a repetition.
pub const MAX_DEDUP_WRITES: usize = 64 << 10;
/// They are forgotten after this long, so that the size of a store's tables follows from the writes
/// of so many seconds and not from how many regions it has. Longer than a client's deadline.
pub const DEDUP_TTL_SECONDS: u64 = 30;
/// What the deduplication tables of one apply worker take in memory: `docs/retries.md` says for how
/// many writes that is enough. The regions whose last write is longest ago are read again when they need
/// it. Where the tables in use do not fit, that takes most of the apply worker's time.
pub const MAX_DEDUP_CACHE_BYTES: usize = 128 << 20;
/// Peers of one worker that wait for their region's data: more are created when those have it.
pub const MAX_EMPTY_PEERS: usize = 4 << 10;
/// Tombstones that one worker has in memory. Past it those of the peers with the lowest ids are
/// forgotten, and no peer with such an id is let in any more.
pub const MAX_TOMBSTONES: usize = 64 << 10;

/// Entries that were read back from the log, by the batch of at most a mebibyte or one entry, and
/// that their workers have not taken yet.
pub const MAX_FETCHED_BATCHES: usize = 16;

/// Regions whose size is to be found for their next report. Past it a later report has it.
pub const MAX_PENDING_SIZE_SCANS: usize = 16 << 10;
/// How often a store checks how many requests each of its regions has.
pub const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The same after so many checks in a row at which none had any.
pub const IDLE_LOAD_SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// See [`IDLE_LOAD_SAMPLE_INTERVAL`].
pub const IDLE_AFTER_SAMPLES: u32 = 5;
/// Of a region that has most of them, some requests are kept for so long, to see where they
/// balance.
pub const KEY_SAMPLING_TIME: Duration = Duration::from_secs(6);
/// How many, at most. No other region's are kept at the same time.
pub const MAX_SAMPLED_REQUESTS: usize = 512;
/// A request counts for one more with each so many bytes that it reads or writes.
pub const LARGE_REQUEST_BYTES: u64 = 16 << 10;
/// How long no region is split because of its load when one was.
pub const LOAD_SPLIT_COOLDOWN: Duration = Duration::from_secs(20);
/// The same for a region whose requests had no balanced split key.
pub const SKIPPED_SPLIT_COOLDOWN: Duration = Duration::from_secs(60);

/// Within this time a worker reports all regions that it leads to a new leader of placement, which
/// knows nothing of them. It does so in steps, so that heartbeats come in between.
pub const REPORT_ALL_WITHIN: Duration = Duration::from_secs(2);
/// The most steps of that.
pub const MAX_REPORT_STEPS: u32 = 40;
/// Reports in one step, where that takes no more steps.
pub const MIN_REPORTS_PER_STEP: usize = 64;

/// When a store is lost, the quiescent regions that it led begin their elections within about this
/// time, in steps, so that the requests of other regions come in between.
pub const ELECTION_SPREAD_TIME: Duration = Duration::from_millis(1_400);
/// Between two such steps.
pub const ELECTION_STEP_INTERVAL: Duration = Duration::from_millis(10);
/// Regions of one worker that wait for no step.
pub const MAX_UNPACED_ELECTIONS: usize = 64;
/// Regions of one worker in one step, where that takes no longer than [`ELECTION_SPREAD_TIME`].
pub const MIN_ELECTIONS_PER_STEP: usize = 4;

/// When a store is back, the leaders of regions with a replica there check what has changed for
/// placement after so long: then they have heard of it.
pub const REPORT_DELAY_AFTER_RETURN: Duration = Duration::from_secs(1);
/// How long a replica is silent before its region's leader tells placement that it is down.
pub const DOWN_AFTER: Duration = Duration::from_secs(10);
/// A quiescent region is reported once in this time, because nothing changes. Much longer than the
/// others' interval: there may be many thousands of them.
pub const QUIESCENT_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// How often a replica that applies a removal tells the removed replica, one election timeout apart.
pub const REMOVAL_NOTICE_REPEATS: u8 = 3;
/// Removed replicas that one worker is still to tell. Further ones find out by their own membership questions.
pub const MAX_REMOVAL_NOTICES: usize = 4096;

/// Messages of other stores up to this size do not count in the quota for messages. They are
/// bounded by [`MAX_INBOX_MESSAGES`]. Those that keep leases and elect leaders are smaller.
pub const SMALL_MESSAGE_BYTES: usize = 1 << 10;

/// Writes of the log that take at least so long on average keep a slow disk from being well again.
pub const HEALTHY_DISK_LATENCY: Duration = Duration::from_millis(50);
/// How long they may not have done so until a store that shed its leaders seeks to lead again, the
/// first time and at most.
pub const DISK_RECOVERY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// Over how long a disk is judged.
pub const DISK_LATENCY_WINDOW: Duration = Duration::from_millis(2_500);
/// How often a store that shed its leaders writes its log for no other reason than to see how long
/// it takes.
pub const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a store that shed its leaders waits before it tries again to transfer leaders that
/// nobody took, at first and at most.
pub const SHED_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_secs(1), Duration::from_secs(32));
/// Leaders that one worker transfers at once. The next follow a little later.
pub const MAX_TRANSFERS_PER_BATCH: usize = 1_024;
/// See [`MAX_TRANSFERS_PER_BATCH`].
pub const TRANSFER_BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// How long the leader of a region that is to be merged waits for its followers before it gives up.
pub const MERGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often it checks what is due.
pub const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long it waits for the effect of what it asked for.
pub const MERGE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a leader tells placement of a region that it took over: longer than placement holds an
/// old report against it, also one of a region that was quiescent.
pub const MERGE_REPORT_TTL: Duration = Duration::from_millis(QUIESCENT_REPORT_TTL_MS + 60_000);
/// How many of them at most.
pub const MAX_REPORTED_MERGES: usize = 256;

/// How long the consistency check of a region waits for the checksums of replicas that live.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
/// How often its leader checks whether they still do.
pub const CHECK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How fast a store reads regions for their checksums.
pub const CHECKED_BYTES_PER_SECOND: u64 = 32 << 20;
/// Regions that wait for that. Each holds a snapshot of the engine. Past it a replica counts as one
/// that did not respond.
pub const MAX_WAITING_CHECKSUMS: usize = 8;
/// How often a store checks which of its regions are due for a check.
pub const CHECK_SCHEDULE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the flusher checks whether there is need for a flush.
pub const FLUSH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same as [`StoreConfig::flush_after`] while the disk is full: what was deleted gives its space back
/// when it is flushed and compacted, and so does the log of what is durable.
pub const FLUSH_FULL_AFTER: Duration = Duration::from_secs(10);
/// A store to whose data nothing was written for so long flushes it, and gets the memory back.
pub const FLUSH_QUIET_AFTER: Duration = Duration::from_secs(20);
/// But only where its memtables hold so many bytes, so that seldom writes make no small files.
pub const FLUSH_QUIET_BYTES: u64 = 4 << 20;
/// Watermarks whose writes may wait for a flush: past it, the next writes count with the last of
/// them.
pub const MAX_PENDING_WATERMARKS: usize = 4 << 10;

/// What an operator may tune.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// What the cluster version allows. The default allows everything, which suits only a store whose
    /// peers all run this release: a node passes a gate that follows placement.
    pub features: FeatureGate,
    /// Where the store records that it must not go on, and learns that another part of its node must not.
    pub failure: FailureLatch,
    /// Threads that run the regions' Raft groups.
    pub workers: usize,
    /// Threads that apply committed entries.
    pub apply_workers: usize,
    /// A worker moves regions when it had so much more to do in a second than another, counted in
    /// requests, messages and turns.
    pub worker_excess: usize,
    /// A follower that hears nothing for this long, to one and a half times as long, campaigns.
    pub election_timeout: Duration,
    /// The longest time for which a lease read relies on a follower's promise. It must be the same on all
    /// stores, whose election timeouts may differ: one with a shorter timeout states it in its replies, and
    /// every store keeps a promise of this length after a restart.
    pub max_lease: Duration,
    /// Whether reads rely on leases alone, until placement says otherwise.
    pub lease_reads: bool,
    pub heartbeat_interval: Duration,
    /// Regions with nothing to do send no heartbeats: see `docs/design/quiescence.md`.
    pub quiesce_idle_regions: bool,
    /// Bound on how much faster one store's clock may run than another's, as a fraction.
    pub max_clock_drift: f64,
    /// Bytes of committed entries that a worker applies itself when their apply worker has nothing to
    /// do; zero where it never does.
    pub inline_apply: usize,
    /// While a worker has so many writes in flight, new ones wait for its next round: see
    /// `worker::rounds`.
    pub round_writes: usize,
    /// Writes of so many bytes fill a round, and wait no longer.
    pub round_bytes: usize,
    /// A write waits for a round for at most so long, besides two syncs of the log and a linger; zero
    /// where none ever waits.
    pub round_timeout: Duration,
    /// How long the next round waits for the writes that follow the responses of the last, if that
    /// was quick. A sleeping worker may end that up to a millisecond late.
    pub round_linger: Duration,
    /// How often a leader reports its region to placement when nothing changes.
    pub region_report_interval: Duration,
    /// How long a round takes in which the replicas of each region that is led here are compared once.
    /// Zero where nobody but an operator asks for that. At most 49 days.
    pub check_round: Duration,
    /// How large regions get.
    pub region_sizes: RegionSizes,
    /// Which regions are split because of their load.
    pub load_limits: LoadLimits,
    /// How often a region checks whether its log may be shortened.
    pub log_gc_interval: Duration,
    /// Entries kept behind the slowest useful follower before the log is shortened. It also sets a bound on
    /// their bytes: 64 for each entry, and at least 256 KiB.
    pub log_gc_threshold: u64,
    /// A follower this many entries behind is no longer waited for; it will need a snapshot.
    pub log_gc_max_lag: u64,
    /// Entries that have been in a log for so long are dropped when all useful followers have them, however
    /// few they are.
    pub log_gc_age: Duration,
    /// Bytes that the logs of all regions together may take on the disk. Past a half of it they are
    /// shortened although followers that are away need them, which will get snapshots. See `log::quota`.
    pub log_bytes: u64,
    /// How long a leader keeps the log for a follower that gets a snapshot, from when it was taken until the
    /// follower has caught up.
    pub log_kept_for_snapshot: Duration,
    /// See [`MAX_INBOX_MESSAGES`]. Not to be tuned: tests make it small.
    pub inbox: usize,
    /// Bytes of writes that are not completed yet. Past it clients are told that the store is busy. Those of a
    /// deposed leader leave memory and the quota after an election timeout.
    pub write_quota: usize,
    /// Bytes of refused writes that are held for another attempt. They are in no other quota meanwhile. Half is
    /// for a busy store, and half for regions without a leader.
    pub retry_quota: usize,
    /// Bytes of messages that may wait for other stores.
    pub send_queue: usize,
    /// Bytes of changes to watched keys that may wait for the change feed. Past it they are reported as lost.
    pub tap_queue: usize,
    /// Bytes of other stores' messages that no worker has taken yet. Past it those that are not
    /// small are dropped: see [`SMALL_MESSAGE_BYTES`].
    pub message_quota: usize,
    /// Bytes that may wait for the disk, or be on their way to it. Past it entries of other stores
    /// are dropped, which send them again. Past three quarters of it no region proposes writes.
    pub log_backlog: usize,
    /// Bytes of one region in that, past which this region proposes no writes.
    pub region_log_backlog: usize,
    /// Bytes of committed entries that may wait for one apply worker. Past it the regions keep them
    /// in their logs.
    pub apply_backlog: usize,
    /// Bytes of the regions' logs that stay in memory, besides what is not durable or committed. Past
    /// it older entries are read back from the disk where they are needed.
    pub log_cache: usize,
    /// A store sheds its leaders (see `health::slow_disk`) when its writes of the log take so long on average,
    /// and come later than those of the other stores.
    pub slow_disk: Duration,
    /// And when one has not completed for so long that the others have.
    pub stalled_disk: Duration,
    /// Bytes of the disk that are kept for what must go on when the rest is full (see `health::disk_full`). Zero
    /// is a share of the disk.
    pub reserve_space: u64,
    /// Data that was applied so long ago is flushed, so that the log need not bring it back.
    pub flush_after: Duration,
    /// The same for a snapshot that was installed, whose files stay until then.
    pub flush_files_after: Duration,
    /// When so many bytes were written to the log since the oldest data that is not flushed, that
    /// is flushed, too. It counts as at most a quarter of `log_bytes`.
    pub flush_log_bytes: u64,
    /// See [`MAX_DEDUP_WRITES`]. Not to be tuned: tests set it, for all stores alike.
    pub dedup_capacity: usize,
    /// See [`MAX_DEDUP_CACHE_BYTES`].
    pub dedup_cache_bytes: usize,
    /// Tombstones that stay on the disk when the store starts, for each worker. Those of the peers with the
    /// lowest ids are collected. Only tests may lower it: a split that is not applied yet makes no peer with
    /// such an id.
    pub kept_tombstones: usize,
    /// Seed of election timeouts; the simulator sets it, production draws one.
    pub seed: u64,
}

/// How large regions get, in bytes of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionSizes {
    /// What a region is split into has about this size.
    pub target: u64,
    /// A region with at least so much is split.
    pub max: u64,
}

impl RegionSizes {
    /// A region's size is checked again after so many bytes were written to it.
    pub(crate) fn growth(&self) -> u64 {
        self.target / 8
    }
}

impl Default for RegionSizes {
    fn default() -> Self {
        RegionSizes { target: 96 << 20, max: 144 << 20 }
    }
}

/// A region with so many requests is split where they balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadLimits {
    /// In a second. See [`LARGE_REQUEST_BYTES`].
    pub requests: u64,
    /// What part of the store's requests they must be, too.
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
            // Nobody waits for a follower to apply a write.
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
