//! The settings of a group: timeouts, size limits and protocol options. They are validated when a
//! group is created.

use std::time::Duration;

use esker_mutants::bug;

use crate::configuration::ConfigError;

/// The number of extra election timeouts that the lowest-priority peer waits before its usual
/// randomized timeout.
pub const MAX_PRIORITY_DELAY_TIMEOUTS: u32 = 4;

/// The minimum number of extra election timeouts that a witness waits, so that a peer with data
/// campaigns first.
pub const WITNESS_DELAY_TIMEOUTS: u32 = 1;

/// The settings that all groups on a node share. All peers of a group should agree on the timeouts
/// and on `check_quorum`. Leases rely on that agreement, even while a new value is being rolled
/// out.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    /// A follower campaigns when it has not heard from a leader for a random time between 1 and 1.5
    /// times this timeout.
    pub election_timeout: Duration,
    /// After a restart, a peer withholds its vote for this long, or for one election timeout if
    /// that is longer. This covers a promise that the peer made to a leader before the restart,
    /// when its election timeout may have been longer.
    pub restart_promise: Duration,
    /// How often a leader sends heartbeats, unless every follower has replied to a newer message.
    pub heartbeat_interval: Duration,
    /// The maximum difference in speed between the clocks of two peers, as a fraction. While one
    /// clock advances by a second, every other clock advances by at least `1 - max_clock_drift`
    /// seconds. Leases are shortened by this fraction.
    pub max_clock_drift: f64,
    /// The maximum size of one proposal, including its header. See [`crate::Payload::bytes`].
    pub max_entry_bytes: usize,
    /// The maximum size of the entries in one append. A single larger entry is still sent.
    pub max_append_bytes: usize,
    /// The maximum number of unacknowledged appends to one follower.
    pub max_inflight_messages: usize,
    /// The maximum total size of the entries in unacknowledged appends to one follower.
    pub max_inflight_bytes: usize,
    /// The maximum total size of uncommitted proposals. A single proposal is accepted even if it is
    /// larger.
    pub max_uncommitted_bytes: usize,
    /// The maximum size of the entries that stay cached after they are persisted and applied. The
    /// cache serves followers that lag slightly.
    pub max_entry_cache_bytes: usize,
    /// Whether a peer checks that it could win an election before it increments its term.
    pub pre_vote: bool,
    /// Whether a leader steps down when it does not hear from a quorum, and the followers of a live
    /// leader refuse to vote for another peer. Leases require this setting.
    pub check_quorum: bool,
    /// Whether a leader notifies its followers of every commit immediately. Otherwise they learn of
    /// most commits from the next append or heartbeat, which saves one message per follower for
    /// each batch of entries. See [`crate::Group::announce_commit`].
    pub prompt_commits: bool,
    /// The random seed. Together with the peer's identity it determines all of the peer's random
    /// choices.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            election_timeout: Duration::from_millis(1000),
            restart_promise: Duration::ZERO,
            heartbeat_interval: Duration::from_millis(100),
            max_clock_drift: 0.1,
            max_entry_bytes: 64 << 20,
            max_append_bytes: 1 << 20,
            max_inflight_messages: 256,
            max_inflight_bytes: 16 << 20,
            max_uncommitted_bytes: 64 << 20,
            max_entry_cache_bytes: 1 << 20,
            pre_vote: true,
            check_quorum: true,
            prompt_commits: true,
            seed: 0,
        }
    }
}

impl Config {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let refuse = |name, reason| Err(ConfigError::Setting { name, reason });
        if self.heartbeat_interval.is_zero() {
            return refuse("heartbeat_interval", "it must not be zero");
        }
        if self.election_timeout <= self.heartbeat_interval {
            return refuse("election_timeout", "it must be longer than heartbeat_interval");
        }
        if self.election_timeout > Duration::from_secs(24 * 60 * 60) {
            return refuse("election_timeout", "it must be at most a day");
        }
        if !(0.0..1.0).contains(&self.max_clock_drift) {
            return refuse("max_clock_drift", "it must be at least 0 and below 1");
        }
        // With a limit of zero, nothing could ever be sent.
        let sizes = [
            ("max_entry_bytes", self.max_entry_bytes),
            ("max_append_bytes", self.max_append_bytes),
            ("max_inflight_messages", self.max_inflight_messages),
            ("max_inflight_bytes", self.max_inflight_bytes),
        ];
        for (name, size) in sizes {
            if size == 0 {
                return refuse(name, "it must not be zero");
            }
        }
        Ok(())
    }

    /// The duration of a lease, counted from when the acknowledged message was sent.
    pub(crate) fn lease(&self) -> Duration {
        if bug!(IgnoreClockDrift) {
            return self.election_timeout;
        }
        self.election_timeout.mul_f64(1.0 - self.max_clock_drift)
    }
}
