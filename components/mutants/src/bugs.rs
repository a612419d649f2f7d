//! The list of deliberate bugs.

macro_rules! bugs {
    ($($(#[$doc:meta])+ $bug:ident,)+ ; $($(#[$other_doc:meta])+ $other:ident,)+) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])+ $bug,)+
            $($(#[$other_doc])+ $other,)+
        }

        impl Bug {
            /// The bugs that the Raft simulator finds.
            pub const IN_RAFT: &[Bug] = &[$(Bug::$bug,)+];
            /// The bugs that the cluster simulator finds.
            pub const IN_CLUSTER: &[Bug] = &[$(Bug::$other,)+];

            /// The bug with this name, as `Debug` writes it.
            #[must_use]
            pub fn named(name: &str) -> Option<Bug> {
                match name {
                    $(stringify!($bug) => Some(Bug::$bug),)+
                    $(stringify!($other) => Some(Bug::$other),)+
                    _ => None,
                }
            }
        }
    };
}

bugs! {
    // In the Raft core.
    /// A peer votes for every candidate that asks in a term.
    VoteTwiceInTerm,
    /// A peer that restarts has forgotten its vote.
    ForgetVoteOnRestart,
    /// Votes are sent before they are durable.
    SendVoteBeforeSync,
    /// A candidate asks for votes, and counts its own, before its term, vote and log are durable.
    CampaignBeforeSync,
    /// A vote is given to a candidate with a log behind the voter's own.
    VoteForStaleLog,
    /// Two candidates whose requests for pre-votes cross each other go on, and take the votes from
    /// each other.
    SplitVoteOnCrossedPreVotes,
    /// Entries of older terms are committed by counting (figure 8).
    CommitOlderTermByCount,
    /// An append is taken without a check of the entry before it.
    SkipLogMatchCheck,
    /// Every append truncates the log behind it, also where the logs agree.
    TruncateOnEveryAppend,
    /// A follower commits entries that this leader has not verified.
    CommitUnverifiedEntries,
    /// Heartbeats make followers commit entries that they may not share with the leader.
    CommitPastMatchIndex,
    /// Peers learn from elections what later terms have committed.
    LearnCommitFromLaterTerm,
    /// Acknowledgements are sent before the entries are durable.
    AcknowledgeBeforeSync,
    /// A leader counts itself for entries that its disk does not hold.
    CountUnsyncedLeaderLog,
    /// The end of a write proves the durability of entries that have replaced the written ones.
    KeepPersistedAfterTruncate,
    /// Committed entries are applied before they are durable on this peer.
    ApplyBeforeSync,
    /// Replies of older terms are taken for replies of the current term.
    AcceptStaleTermResponse,
    /// A snapshot is acknowledged before it is installed.
    AcknowledgeSnapshotBeforeInstall,
    /// In a joint configuration the new majority decides alone.
    IgnoreOutgoingVoters,
    /// A change of many voters takes effect at once.
    SkipJointConsensus,
    /// A change is proposed before the one before it is applied.
    OverlapConfChanges,
    /// A new leader assumes that its tail contains no change.
    IgnoreConfChangeInTail,
    /// A peer campaigns with a committed change that it has not applied.
    CampaignBeforeConfChangeApplied,
    /// ReadIndex completes without asking whether this peer still leads.
    ReadIndexWithoutQuorum,
    /// ReadIndex completes before the term's first entry is committed.
    ReadIndexBeforeTermCommit,
    /// Reads join a round that was sent before they came.
    ReadIndexJoinsSentRound,
    /// A lease lasts as long as if all clocks ran alike.
    IgnoreClockDrift,
    /// A lease counts from the time of the reply, not of the request.
    LeaseFromResponseTime,
    /// A lease goes on after another peer was sent a TimeoutNow.
    KeepLeaseAfterTransfer,
    /// A leader has a lease while a change of members is not applied on it.
    KeepLeaseDuringConfChange,
    /// A peer promises before there is any record that it ever ran.
    RespondBeforeFirstSync,
    /// A voter forgets its promise to a live leader by restarting.
    ForgetLeaseOnRestart,
    /// A voter forgets its promise to a live leader.
    VoteInLease,
    /// A voter that restarts takes itself for the only one although an entry that it has not
    /// applied may have added another.
    AssumeSoleVoterBeforeApply,
    /// A follower that agreed to quiesce elects another leader as if it had not.
    QuiesceWithoutSupport,
    /// A leader that has woken goes on to count liveness heartbeats.
    KeepSupportAfterWake,
    /// A message from before a leader quiesced ends the support for it.
    EndSupportOnOldMessage,
    /// The support for a node that was silent for an election timeout, or has restarted, keeps its
    /// epoch.
    KeepSupportEpochAfterSilence,
    /// A node that restarts uses support epochs that it has used before.
    ReuseSupportEpochAfterRestart,
    /// Support in another epoch renews the leases that rely on an earlier one.
    RenewLeaseAcrossSupportEpochs,
    /// The acknowledgement of a snapshot, which may have been on its way for long, proves like a
    /// heartbeat's that the follower was in lease just now.
    RenewLeaseOnUnstampedAck,
    ;
    // In the engine, the stores, placement and the client.
    /// The log is written and not synced. A loss of power takes back votes and entries that were
    /// acknowledged.
    SkipLogSync,
    /// Votes and acknowledgements leave before the write that they promise.
    SendBeforeLogSync,
    /// A term and a vote are not stored when no entry comes with them.
    DropVoteWithoutEntries,
    /// A write of the log that failed counts as done.
    IgnoreLogWriteError,
    /// The log is truncated behind what is applied, and not behind what of that would survive a
    /// crash.
    TruncateLogBeforeFlush,
    /// A leader whose disk is slow or hangs keeps its regions.
    KeepLeadersOnSlowDisk,
    /// A leader takes data although its disk is full, or too many others are.
    AcceptDataOnFullDisk,
    /// A leader on a full disk refuses deletes, too, which would free space.
    RefuseDeletesOnFullDisk,
    /// A store whose disk was full takes no data any more, although there is free space.
    StayFullForever,
    /// A leader sends its entries to followers whose disks are full, although it does not need
    /// them.
    ReplicateToFullDisk,
    /// A peer whose apply backlog is full waits for it to shrink, and sends no heartbeats
    /// meanwhile.
    StallOnApplyBacklog,
    /// Messages of other stores wait among the requests of clients, and are refused when there are
    /// many.
    ShareInboxWithClients,
    /// A compare-and-swap shares its entry with other writes.
    BatchCompareAndSwap,
    /// A worker applies small entries itself although others wait for the apply worker.
    ApplyInlineOutOfOrder,
    /// The delete of a range goes on behind the range's end.
    DeleteRangePastEnd,
    /// A restarted store has forgotten which tagged writes it applied.
    ForgetDedupOnRestart,
    /// A snapshot is installed without the tagged writes that are in its data.
    OmitDedupFromSnapshot,
    /// A split or a change of members is acted on before it is in the journal.
    SkipAdminJournal,
    /// That a snapshot is being installed is not in the journal.
    SkipInstallJournal,
    /// The journal is dropped before what it speaks of is durable.
    DropJournalBeforeFlush,
    /// The files of a snapshot are removed before what came from them is durable.
    DropSnapshotFilesBeforeFlush,
    /// The part of a split that keeps the region's id keeps its range, too.
    KeepParentRangeOnSplit,
    /// A leader takes writes that were made for the region as it was before a split.
    AcceptStaleEpoch,
    /// The data of a removed peer is left on the disk.
    KeepRemovedPeerData,
    /// A peer that was removed while it was away gets no removal notice.
    NeverNotifyRemovedPeer,
    /// A region is split because of its load although one part keeps all of it, as where the
    /// requests are for one key. That part is split again, for as long as the load lasts.
    SplitOnHotKey,
    /// The files of a snapshot stay in `snap/` when it is installed.
    LeakSnapshotFiles,
    /// A store takes a snapshot of keys that another of its regions holds.
    AcceptOverlappingRange,
    /// A read is served before the index that was confirmed for it is applied.
    ReadBeforeApply,
    /// A leader serves reads under its lease alone, although its clock may have stood still.
    TrustLeaseAcrossPause,
    /// A replica whose data was found corrupt goes on to serve.
    ServeCorruptReplica,
    /// A time to live is not stored.
    DropTtl,
    /// A value that has expired is still read.
    ReadExpiredValue,
    /// A scan goes on behind the bound of a region, and misses the key that equals it.
    ScanSkipsBoundaryKey,
    /// A scan backwards misses the first key of each region.
    ReverseScanSkipsBoundaryKey,
    /// The delete of a range misses the first key of each further region.
    DeleteRangeSkipsBoundaryKey,
    /// Each further page of a scan lacks its first key.
    ScanSkipsFirstKeyOfPage,
    /// A batch of which a part was written fails as if nothing was.
    ReportPartialBatchAsFailed,
    /// A write that may have happened ends as if it had not.
    ReportUnknownWriteAsFailed,
    /// A compare-and-swap whose outcome is unknown is sent again.
    RetryCompareAndSwap,
    /// A request that got no response in time counts as not sent.
    TreatTimeoutAsNotSent,
    /// A new leader hands out the ids again that the one before may have given.
    ReuseIdWindow,
    /// Timestamps follow the wall clock, also back.
    FollowClockBackwards,
    /// A new replica is placed where the region has one already.
    PlaceTwoReplicasOnOneStore,
    /// Replicas on lost stores are not replaced.
    KeepReplicasOnLostStore,
    /// A survivor drops what it had not heard to be committed.
    DropUncommittedOnRecovery,
    /// A store starts although its WAL ends before what it had synced.
    AcceptShortenedWal,
    /// The safe point advances past locks that nobody has resolved.
    CollectWithoutResolvingLocks,
    /// A safe point in the future is accepted.
    AcceptFutureSafePoint,
    /// Transactional clients are shown region boundaries that they cannot decode.
    ShowUndecodableBoundaries,
    /// A change feed resolves a timestamp although a lock may still commit before it.
    ResolvePastLocks,
    /// A watch that subscribes again does not catch up on what it has missed.
    ResumeWatchWithoutScan,
    /// A client leaves the ranges that a transaction has scanned out of its read set.
    OmitRangesFromReadSet,
    /// A client validates its reads, and then lets the stores choose a later commit timestamp.
    CommitAboveValidation,
    /// A client commits in two phases without validating its reads.
    CommitInTwoPhasesWithoutValidation,
    /// A client's validation passes the lock of a transaction that has committed since its snapshot.
    ValidatePastCommittedLocks,
    /// A client commits versionstamped keys whose timestamp passed before they were locked.
    KeepOvertakenStamps,
    /// An export passes over locks, and so misses commits whose second phase is not done.
    ExportPastLocks,
    /// A split leaves a range lock or a range tombstone in the region of its first key.
    SplitKeepsFragmentsWhole,
    /// A read ignores the lock of a range that is being deleted.
    ReadPastRangeLocks,
    /// A writer ignores another transaction's range lock.
    WritePastRangeLocks,
    /// A scan skips a deleted range although keys in it were written again.
    SkipRewrittenRange,
    /// Garbage collection removes a range tombstone before the rows that it hides.
    DropTombstonesBeforeRows,
    /// A validation checks the keys that were read, and not the ranges.
    ValidateWithoutRanges,
    /// A validation passes over locks that may commit before its timestamp.
    ValidatePastLocks,
    /// Reads leave no mark in the timestamp cache, so a commit can be granted a timestamp below them.
    SkipTimestampCache,
    /// A one-phase commit that moves to a later timestamp ignores the validation there.
    MoveCommitWithoutValidation,
    /// A repeated prewrite does not look for its own commit, and so applies its operands again.
    RepeatOperand,
    /// Committed operands become versions although undecided ones may still commit before them.
    FoldPastUndecided,
    /// A read misses committed operands that have not become versions yet.
    ReadPastOperands,
}
