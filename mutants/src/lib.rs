//! Rules that a test may break, one at a time, in everything around the consensus core.
//!
//! A simulator that finds no fault proves something only if it would find a fault that is there.
//! `broken!(Rule)` in the code of the engine, the stores, their requests, placement and the client
//! marks for the reader a rule that a promise rests on. It is the constant `false`, and the code
//! around it keeps the rule. With the feature `switch`, which nothing but the simulator turns on,
//! it is true on a thread that has called `break_with` for this rule, and on every thread of a
//! process that was started with `ESKER_BROKEN_RULE` set to the rule's name.
//!
//! `simulator/tests/mutants.rs` names for each bug how it is found. The rules of the core itself
//! are in `raft/src/rules.rs`.
//!
//! ```
//! fn sync_follows_every_write() -> bool {
//!     !esker_mutants::broken!(LogIsSynced)
//! }
//! assert!(sync_follows_every_write());
//! ```

#[cfg(feature = "switch")]
pub use switch::{Bug, VARIABLE, break_with, is_broken};

/// `true` if this thread has this bug, which no product build can.
#[cfg(not(feature = "switch"))]
#[macro_export]
macro_rules! broken {
    ($bug:ident) => {
        false
    };
}

/// `true` if this thread has this bug.
#[cfg(feature = "switch")]
#[macro_export]
macro_rules! broken {
    ($bug:ident) => {
        $crate::is_broken($crate::Bug::$bug)
    };
}

#[cfg(feature = "switch")]
mod switch {
    use std::cell::Cell;
    use std::sync::OnceLock;

    macro_rules! bugs {
        ($($(#[$doc:meta])+ $bug:ident,)+) => {
            /// A deliberate bug, by the rule that it breaks.
            #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub enum Bug {
                $($(#[$doc])+ $bug,)+
            }

            impl Bug {
                /// Every bug there is.
                pub const ALL: &[Bug] = &[$(Bug::$bug,)+];

                /// The name of the rule.
                #[must_use]
                pub const fn name(self) -> &'static str {
                    match self {
                        $(Bug::$bug => stringify!($bug),)+
                    }
                }
            }
        };
    }

    bugs! {
        // The engine, and what is on disk of the log.
        /// Broken: the log is written and not synced. A loss of power takes back votes and entries
        /// that were acknowledged.
        LogIsSynced,
        /// Broken: a store opens with an engine that is an older copy of what it had.
        OldPartIsRefused,
        /// Broken: votes and acknowledgements leave before the write that they promise.
        PromiseAfterSync,
        /// Broken: a term and a vote are not stored when no entry comes with them.
        VoteIsStoredAlone,
        /// Broken: a restart forgets what was committed and not applied, and so that a change of
        /// members in the log follows one that is committed.
        CommitIsStored,
        /// Broken: where another leader replaced the end of a log by less, the rest of the old end
        /// stays on the disk.
        ReplacedTailIsCut,
        /// Broken: a write of the log that failed counts as done.
        FailedWriteStopsStore,
        /// Broken: the log is cut off behind what is applied, and not behind what of that would
        /// survive a crash.
        LogIsCutBehindDurableData,
        /// Broken: a log is kept for followers that are away however large all logs together are.
        LogsAreBounded,
        /// Broken: the writes that wait in a region which is slowed use up what all regions of the store have.
        SlowedRegionLeavesOthersTheirRoom,
        /// Broken: what was dropped of the logs stays in RocksDB's files for as long as RocksDB likes.
        DroppedEntriesLeaveTheDisk,
        /// Broken: the log of a region that left the store stays in the log engine.
        RetiredLogIsRemoved,
        /// Broken: a peer that has no data yet forgets its vote in a restart.
        EmptyPeerKeepsItsVote,
        /// Broken: a peer that restarts votes at once, although it may have promised its leader not
        /// to.
        PromiseOutlivesRestart,

        /// Broken: a leader whose disk is slow or does not answer keeps its regions.
        SlowDiskGivesWay,
        /// Broken: a store whose disk is slow campaigns like any other.
        SlowStoreIsNotChosen,
        /// Broken: a store that stood still, and lost its regions for that, is given them back at once.
        StalledStoreGivesWay,
        /// Broken: a store whose disk is slow hands its regions over without a look at who leads how
        /// many.
        SuccessorsAreSpread,
        /// Broken: a leader takes data although its disk is full, or too many others are.
        FullDiskTakesNoData,
        /// Broken: a leader on a full disk refuses deletes, too, which would give it room.
        FullDiskTakesDeletes,
        /// Broken: a store whose disk was full takes no data any more, although there is room.
        RoomIsSeen,
        /// Broken: a leader sends its entries to followers whose disks are full, although it does not
        /// need them.
        FullDiskIsSpared,
        /// Broken: a peer whose entries find no room to be applied waits for it, and sends no
        /// heartbeats meanwhile.
        FullQueueStopsNoPeer,
        /// Broken: messages of other stores wait among the requests of clients, and find no room when
        /// there are many.
        MessagesHaveTheirInbox,

        // What a write came to.
        /// Broken: a proposal that a snapshot skips over is said to have had no effect.
        SkippedProposalIsUnknown,
        /// Broken: a proposal of a peer that leaves the store is said to have had no effect.
        RemovedPeersProposalIsUnknown,
        /// Broken: clients are told of an unknown outcome as of a write without effect.
        UnknownIsToldAsUnknown,
        /// Broken: a proposal is answered by whatever entry is committed in its place.
        ProposalIsAnsweredByItsEntry,

        // What an entry does when it is applied.
        /// Broken: a compare-and-swap shares its entry with other writes.
        SwapIsAlone,
        /// Broken: the applied index counts a compare-and-swap before its effect is in the batch.
        SwapCountsWithItsEffect,
        /// Broken: a worker applies small entries itself although others wait for the apply worker.
        InlineWaitsItsTurn,
        /// Broken: a compare-and-swap sees a value that has expired.
        SwapSeesNoExpiredValue,
        /// Broken: a write that was proposed before a split is applied after it.
        EpochIsCheckedAtApply,
        /// Broken: the delete of a range goes on behind the range's end.
        RangeEndsAtItsEnd,
        /// Broken: a tagged write that arrives twice takes effect twice.
        DuplicateChangesNothing,
        /// Broken: a leader is moved to a store that has got slow since that was planned.
        SlowStoreGetsNoLeaders,
        /// Broken: what would let a log go that leaves the others no room is flushed when the logs have grown.
        SlowedLogIsFlushedFor,
        /// Broken: a write may name a horizon that the log does not have yet.
        HorizonIsOfThisLog,
        /// Broken: a restarted store has forgotten which tagged writes it applied.
        TagsOutliveRestart,
        /// Broken: a snapshot is installed without the tagged writes that are in its data.
        TagsTravelInSnapshots,
        /// Broken: a region that was split has forgotten which tagged writes it applied.
        TagsOutliveSplit,
        /// Broken: a snapshot lacks entries up to its own index, which are not written yet.
        SnapshotHasWhatItSays,

        // The shape of regions.
        /// Broken: a split or a change of members is acted on before it is in the journal.
        ShapeIsDurable,
        /// Broken: that a snapshot is being installed is not in the journal.
        InstallationIsNoted,
        /// Broken: that a peer left the store is not in the journal.
        RemovalIsNoted,
        /// Broken: the journal is dropped before what it speaks of is durable.
        NotesWaitForFlush,
        /// Broken: the files of a snapshot are removed before what came from them is durable.
        FilesWaitForFlush,
        /// Broken: a note is dropped by a flush that began before the note was carried out.
        OpenNoteIsKept,
        /// Broken: the log of a region goes while regions that were split off it are not durable.
        SplitsOutliveTheirLog,
        /// Broken: the part of a split that keeps the region's id keeps its range, too.
        PartsOfSplitAreDisjoint,
        /// Broken: a leader takes writes that were made for the region as it was before a split.
        StaleRequestIsRefused,
        /// Broken: a write that waited for room while its region was split is proposed for what
        /// is left of the region.
        HeldWriteIsCheckedAgain,
        /// Broken: a region goes to another worker while its entries are being applied.
        MovesAtRest,
        /// Broken: workers hand over however much there is already.
        BacklogIsBounded,
        /// Broken: each region keeps in memory what it likes of its log.
        LogCacheIsBounded,
        /// Broken: writes that were refused are held however large they are.
        HeldBytesAreBounded,
        /// Broken: a message that was long under way brings a removed peer back.
        TombstoneIsHeeded,
        /// Broken: a worker does not know of peers that left while it ran.
        TombstoneIsRemembered,
        /// Broken: a store that starts does not know which peers have left.
        TombstonesOutliveRestart,
        /// Broken: a tombstone is collected, and nothing keeps its peer from coming back.
        CollectedTombstoneLeavesItsBound,
        /// Broken: a new leader of placement gets the reports of all regions at once.
        ReportsAreSpread,
        /// Broken: messages for a region that a split is yet to create are dropped.
        EarlyMessagesAreKept,
        /// Broken: such a message holds the whole buffer that it came in.
        EarlyMessagesAreSmall,
        /// Broken: the data of a removed peer is left on the disk.
        RemovedDataIsDeleted,
        /// Broken: a peer that was removed while it was away is not told so.
        RemovedPeerIsTold,
        /// Broken: whoever holds the delegate of a removed peer still sees its region.
        RemovedPeerIsUnseen,
        /// Broken: a leader whose split was refused waits for it for ever, and answers no read
        /// under its lease.
        RefusedSplitIsOver,
        /// Broken: a region is cut because of its load although one part keeps all of it, as where
        /// the requests are for one key. That part is cut again, for as long as the load lasts.
        HotKeyIsLeftAlone,

        // Snapshots.
        /// Broken: a snapshot is put over the old data, of which keys remain.
        InstallReplacesOldData,
        /// Broken: the files of a snapshot stay in `snap/` when it is installed.
        InstalledFilesAreRemoved,
        /// Broken: it is not recorded that data came by a snapshot. If a crash comes before the log
        /// knows, the store takes its log for damaged.
        InstallationIsRecorded,
        /// Broken: a store takes a snapshot of keys that another of its regions holds.
        SnapshotNeedsFreeRange,
        /// Broken: the log is not kept for a follower that gets a snapshot. A region that is written to
        /// all the time sends one snapshot after another.
        LogWaitsForRecipients,
        /// Broken: a follower whose snapshot comes to nothing gets the next one at once.
        FailedSnapshotPauses,
        /// Broken: what comes for a region is done at once, although the installer has the region.
        RegionWaitsForInstaller,
        /// Broken: the files of a region that leaves its store go although somebody reads them.
        ReadersKeepTheirFiles,
        /// Broken: a snapshot that arrived counts as lost, so that another is sent with every
        /// heartbeat while it is being installed.
        DeliveredSnapshotIsAwaited,

        // Reads and leases.
        /// Broken: a leader goes on to read under its lease while it hands its leadership over.
        LeaseEndsWithTransfer,
        /// Broken: a leader goes on to read under its lease after it has proposed a split.
        LeaseEndsWithSplit,
        /// Broken: a follower's view is taken to be as far as the follower was told that it is.
        ViewTellsHowFarItIs,
        /// Broken: a read is answered before the index that was confirmed for it is applied.
        ConfirmedReadWaits,
        /// Broken: a follower shows what its leader has not applied yet.
        FollowerReadsNoFurtherThanLeader,
        /// Broken: a read under a lease does not look again at the region's range when it has its
        /// view.
        LeaseReadLooksTwice,

        // The consistency check.
        /// Broken: a checksum lacks the entries that are not written yet, which are others on each
        /// store.
        ChecksumIsOfItsEntry,
        /// Broken: a replica whose data was found damaged goes on to serve.
        DamagedReplicaServesNobody,

        // Regions at rest.
        /// Broken: a reader does not look again whether the leader still rests, and so whether what the
        /// stores say to each other counted for its lease.
        RestIsSeenTwice,
        /// Broken: a store says that its leaders live although one of its workers hangs.
        BeatsPassAllWorkers,
        /// Broken: when a store dies, the regions that it only followed wake up, too.
        FollowedRegionsSleepOn,

        // Answers that are large, and reads that take long.
        /// Broken: an answer is made although there is no room for it.
        AnswerWaitsForRoom,
        /// Broken: the room of an answer is free when the answer is made, and not when its client
        /// has it.
        RoomGoesWithAnswer,
        /// Broken: a read that takes long goes on where it began, on a thread that serves others.
        LongReadMovesAway,

        // What requests mean.
        /// Broken: a time to live is not stored.
        TimeToLiveIsStored,
        /// Broken: a value that has expired is still read.
        ExpiredValueIsGone,

        // The client.
        /// Broken: a scan goes on behind the bound of a region, and misses the key that equals it.
        ScanGoesOnAtTheBound,
        /// Broken: a scan backwards misses the first key of each region.
        ReverseScanReachesTheBound,
        /// Broken: the delete of a range misses the first key of each further region.
        DeleteRangeGoesOnAtTheBound,
        /// Broken: each further page of a scan lacks its first key.
        PagesLeaveNoGap,
        /// Broken: a batch of which a part was written fails as if nothing was.
        PartOfBatchIsUnknown,
        /// Broken: the delete of a range of which a part is gone fails as if nothing was.
        PartOfRangeIsUnknown,
        /// Broken: a write whose outcome is unknown is sent again under another tag.
        AttemptsShareOneTag,
        /// Broken: a write that may have happened ends as if it had not.
        UnknownWriteEndsAsUnknown,
        /// Broken: a compare-and-swap whose outcome is unknown is sent again.
        SwapIsSentOnce,
        /// Broken: a request that was not answered in time counts as not sent.
        LateAnswerIsUnknown,
        /// Broken: the client keeps its view of a region when a store says that it is outdated.
        EpochErrorCorrectsCache,
        /// Broken: requests wait for a store that is down, and for placement to say where it is.
        LostStoreIsNotAwaited,
        /// Broken: the client asks placement for the leader of a region that is electing one.
        PeersKnowWhoIsElected,

        // The placement driver.
        /// Broken: ids of a window are handed out before the window is durable.
        IdsAfterTheirWindow,
        /// Broken: timestamps of a window are handed out before the window is durable.
        TimestampsAfterTheirWindow,
        /// Broken: a new leader hands out the ids again that the one before may have given.
        IdsGoOnBehindTheWindow,
        /// Broken: timestamps follow the wall clock, also back.
        TimestampsGoForward,
        /// Broken: timestamps follow the clock of their leader, however far it leaps ahead of all others.
        WildClockIsNotFollowed,
        /// Broken: when a millisecond has no timestamps left, it begins again.
        FullMillisecondIsOver,
        /// Broken: clients that ask for very many timestamps take the time of all others along.
        UsedUpTimeIsAwaited,
        /// Broken: a placement member goes on to lead when it has no lease any more.
        LeaderWithoutLeaseGivesWay,
        /// Broken: a member of the placement driver is removed although the others could not decide.
        MajorityOfMembersStays,
        /// Broken: ids and timestamps are handed out without a look at the lease.
        HandedOutUnderLease,
        /// Broken: a write of placement's state succeeds in another term than its leader's.
        StateIsWrittenInItsTerm,
        /// Broken: a new replica is placed where the region has one already.
        OneReplicaOnAStore,
        /// Broken: replicas on lost stores are not replaced.
        LostStoreIsLeft,
        /// Broken: a voter is removed before its successor votes.
        SuccessorVotesFirst,
        /// Broken: an older report of a region takes the place of a newer one.
        NewerEpochWins,
        /// Broken: the same, where the region rests, and the newer one was long ago.
        RestingRegionsKeepTheirKeys,
        /// Broken: the report of a leader that was deposed takes the place of its successor's.
        NewerTermWins,
        /// Broken: what an earlier leader of placement knew is told to clients although a region's leader has
        /// reported for the same keys.
        ReportsReplaceMemory,
        /// Broken: clients are told for ever what an earlier leader of placement knew.
        MemoryEndsSoon,
        /// Broken: a new leader of placement sends clients to stores that it has not heard of.
        SilentStoresAreNotNamed,
        /// Broken: a leader hands over to a replica that does not answer.
        SilentPeerIsNoSuccessor,
        /// Broken: a region is taken over although its neighbour has changed since the merge was
        /// prepared.
        FirstChangeDecides,
        /// Broken: a region is taken over before all its replicas have everything.
        MergeWaitsForAll,
        /// Broken: a region that waits to be merged serves its clients.
        MergingRegionServesNobody,
        /// Broken: a replica of a merged region goes, although the neighbour on its store has yet to take
        /// its data over.
        MergedDataIsKept,
        /// Broken: a replica that is removed after a neighbour has taken its region over takes the data
        /// along.
        AbsorbedDataIsTheNeighbours,
        /// Broken: a store whose replica got past the merge by a snapshot says that it was refused.
        SkippedMergeIsUnknown,
        /// Broken: the log of a merged region goes, although a crash may take its data back.
        AbsorbedLogWaitsForFlush,
        /// Broken: a report takes every region off the map of which it has the whole range, although
        /// nobody says that they were merged.
        MergedRegionsAreNamed,
        /// Broken: an operator goes on when somebody else has changed the region's members.
        OperatorKnowsItsMembers,
        /// Broken: an order that was lost is not sent again.
        OrderIsSentAgain,
        /// Broken: placement brings a region back to the usual number of replicas, although somebody
        /// has chosen another.
        ChosenReplicasStay,
        /// Broken: the next leader of placement does not know what somebody has chosen.
        ChoiceIsDurable,
        /// Broken: the next leader of placement does not know a rule that somebody has set.
        RuleIsDurable,
        /// Broken: a replica is placed on a store that does not have the labels that its rule wants.
        RulesAreKept,
        /// Broken: a region is given as few replicas as a rule wants that is for a part of its keys.
        RuleKeepsToItsKeys,
        /// Broken: replicas are placed without regard to where stores are, and share a zone, a rack or a host.
        ReplicasAreApart,
        /// Broken: a replica that could lie better is moved to where it lies as badly, again and again.
        ReplicasComeToRest,
        /// Broken: a store leaves the cluster while it has replicas.
        OccupiedStoreStays,
        /// Broken: a store whose disk is said to be gone leaves although a region has no majority without it.
        MajoritiesOutliveStore,
        /// Broken: a change of replicas is begun although a majority of the voters would not answer.
        MajorityAnswers,
        /// Broken: balance moves what upsets more than it evens out.
        MovesAreWorthIt,
        /// Broken: a store that has a little more than another one has a little less afterwards.
        MovesDoNotTurnDifferencesAround,
        /// Broken: replicas are copied away from a busy store while leaders still leave it.
        CopiesWaitForLeaders,
        /// Broken: a store with a large disk gets no more data than one with a small one.
        DiskSizeCounts,
        /// Broken: a store that was found to be slow keeps its leaders.
        SlowStoresLeadNothing,
        /// Broken: balance takes all places, and a region that lacks a replica waits.
        RepairsFindRoom,
        /// Broken: a region that loses a replica while balance moves another one is not repaired until that
        /// is done.
        RepairsComeFirst,
        /// Broken: more is copied to a store, and from it, than its limits allow.
        CopiesKeepTheirRate,
        /// Broken: a scheduler goes on that a person has paused.
        PausedSchedulersRest,
        /// Broken: the next leader of placement does not know what a person has decided of the schedulers.
        DecisionIsDurable,
        /// Broken: a leader whose replica goes loses its vote while it leads.
        LeaderHandsOverFirst,
        /// Broken: a store starts with an older copy of its directory.
        OlderCopyIsRefused,

        // Witnesses.
        /// Broken: a witness applies writes, and so has a part of the data.
        WitnessHoldsNoData,
        /// Broken: the logs of a region with a witness are cut as far as those of any other, although a
        /// replica that is behind may have nobody left but the witness.
        WitnessesKeepTheLog,
        /// Broken: the log of a new witness begins with its snapshot, and not where its leader's does.
        WitnessGetsTheWholeLog,
        /// Broken: members are changed although a majority of the new ones would be a witness and a replica
        /// that lacks what the witness's log does not have.
        WitnessesHaveDataBesideThem,
        /// Broken: a replica gets a snapshot that skips a split. It takes away the data with which the replica
        /// would have begun the new region.
        SnapshotSkipsNoSplit,
        /// Broken: a replica that has missed a split is removed, with the data that the new region has on no
        /// other store but its leader's.
        PartsKeepTheirOldestData,
        /// Broken: the other regions of a witness's store pay for the log that it has to keep.
        WitnessesLeaveOthersTheirRoom,
        /// Broken: a replica with data installs a snapshot that is for a witness, and is empty then.
        BareSnapshotFillsNoReplica,
        /// Broken: a region is merged into one that has a witness where the region has data.
        MergedKindsMatch,
        /// Broken: a lost witness is replaced by a replica with data.
        WitnessIsReplacedByWitness,

        // Recovery when a majority is lost for good.
        /// Broken: of a region's survivors the one with the shortest log goes on.
        MostCompleteLogGoesOn,
        /// Broken: a survivor drops what it had not heard to be committed.
        RecoveredLogIsWhole,
        /// Broken: a store can be given up while it lives.
        LivingStoreIsNotGivenUp,
        /// Broken: a placement member that goes on alone gives ids again that the lost ones gave.
        LostIdsAreSkipped,
        /// Broken: a leader of placement answers from memory although its lease is gone.
        AnswersAreCurrent,
        /// Broken: the safe point of the transactions passes a barrier that keeps older versions.
        BarrierHolds,
        /// Broken: a key space that was archived can be enabled again.
        ArchivedKeyspaceStays,
        /// Broken: a new leader of placement counts on as if it remembered all changes of the settings.
        WatchersMissNothing,

        /// Broken: a command takes no latches, so two decide on the same view of a key.
        CommandsTakeLatches,
        /// Broken: what was decided in one term is written in a later one.
        WriteDemandsTermOfView,
        /// Broken: a prewrite overlooks a commit after its start.
        PrewriteSeesConflict,
        /// Broken: a prewrite that comes after its rollback succeeds.
        PrewriteSeesOwnRollback,
        /// Broken: a prewrite that comes after its commit is told of a conflict.
        PrewriteFindsOwnCommit,
        /// Broken: a retried prewrite of a key without a pessimistic lock commits again.
        RetriedPrewriteCommitsOnce,
        /// Broken: the duplicate of a prewrite that fell back to two phases reports an async commit.
        FallbackIsRemembered,
        /// Broken: a transaction prewrites a key whose pessimistic lock it has lost.
        LostLockAborts,
        /// Broken: a pessimistic lock that is left over stands for a check of uniqueness.
        LeftoverLockChecksNothing,
        /// Broken: a pessimistic lock overlooks a commit after its statement.
        LockSeesConflict,
        /// Broken: a forced lock is taken after its transaction has committed.
        StaleForceLockIsRefused,
        /// Broken: a late request takes a pessimistic lock back to an earlier statement.
        OlderLockIsIgnored,
        /// Broken: a pessimistic rollback releases the lock of a later statement.
        LaterLockIsNotReleased,
        /// Broken: a pessimistic lock is committed, in the place of another's version.
        PessimisticLockIsNotCommitted,
        /// Broken: a transaction commits below a reader that has passed its lock.
        CommitHeedsPush,
        /// Broken: a commit overwrites the rollback that has its timestamp.
        CommitKeepsRollback,
        /// Broken: a rollback overwrites the commit that has its timestamp.
        RollbackKeepsCommit,
        /// Broken: the rollback of a key without a lock leaves no record.
        MissingLockLeavesRollback,
        /// Broken: a protected rollback is collapsed.
        ProtectedRollbackStays,
        /// Broken: the rollback of a primary is not protected.
        PrimaryRollbackIsProtected,
        /// Broken: a key that is no longer the primary decides its transaction.
        PrimaryIsVerified,
        /// Broken: an async commit is rolled back by its primary's time to live.
        AsyncCommitDoesNotExpire,
        /// Broken: a secondary that was found missing can still be prewritten.
        MissingSecondaryIsRolledBack,
        /// Broken: a cleanup rolls back an async commit that may have been acknowledged.
        CleanupKeepsAsyncCommit,
        /// Broken: an expired async commit is left to a client that cannot end it.
        StoreEndsAsyncCommit,
        /// Broken: a read passes a lock whose transaction may commit below it.
        ReadHeedsLock,
        /// Broken: a read of the newest version passes the primary of an async commit.
        NewestReadHeedsAsyncLock,
        /// Broken: a read of the newest version on a follower passes a primary.
        NewestReadOnReplicaHeedsLock,
        /// Broken: a read does not raise the largest timestamp that was read.
        ReadRaisesMaxTs,
        /// Broken: a read does not look at the locks that are not applied yet.
        ReadAwaitsMemoryLocks,
        /// Broken: a read on a follower skips the leader's memory locks and its largest timestamp.
        ReplicaReadAsksLeader,
        /// Broken: a new leader computes commit timestamps without asking placement.
        LeaderSyncsMaxTs,
        /// Broken: so does the leader of a region that has taken another one over.
        MergeSyncsMaxTs,
        /// Broken: a timestamp ahead of placement's is taken.
        FutureIsRefused,
        /// Broken: the youngest waiter is woken when a lock is released.
        OldestWaiterIsWoken,
        /// Broken: nobody looks for deadlocks.
        DeadlockIsFound,
        /// Broken: a timestamp is closed although a commit may still be computed below it.
        ClosingIsARead,
        /// Broken: a store's closed timestamps count for a region that it has ceased to lead.
        ClosingEndsWithLease,
        /// Broken: timestamps are closed for a leader at rest whose followers' stores have fallen silent.
        ClosingEndsWithPromise,
        /// Broken: timestamps are closed for a region as it was when it came to rest.
        ClosingHearsOfWaking,
        /// Broken: a prewrite does not search for the records that its own leader wrote lately.
        RecentKnowsOwnWrites,
        /// Broken: nor for those that an earlier leader wrote.
        RecentHeedsEarlierLeaders,
        /// Broken: a follower serves a stale read at a timestamp that is not closed.
        StaleReadNeedsClosedTimestamp,
        /// Broken: a follower serves a closed timestamp before it has the entries for it.
        StaleReadAwaitsEntry,
        /// Broken: collection removes the version that a read at the safe point sees.
        CollectionKeepsNewestPut,
        /// Broken: collection removes a delete before the versions that it hides.
        DeleteIsCollectedLast,
        /// Broken: a read below the safe point is served.
        OldReadIsRefused,
        /// Broken: a transaction from before the safe point is prewritten.
        OldTransactionIsRefused,
        /// Broken: a replica does not learn the safe point from the entries that collect.
        LogNamesSafePoint,
        /// Broken: a put by etcd's protocol is answered and not written, so the next leader of placement does not have
        /// it.
        EtcdPutIsDurable,
        /// Broken: a client that resolves an async commit commits it although one of its keys was never prewritten.
        AsyncCommitNeedsEveryLock,
        /// Broken: a commit whose deciding prewrite was lost is reported as failed, and rolled back.
        LostPrewriteIsUnknown,
        /// Broken: an async or one-phase commit takes no fresh timestamp, so a snapshot from before the call contains
        /// it.
        CommitIsAfterItsCall,
        /// Broken: a pessimistic transaction that has read its snapshot locks a key past a newer version, and loses an
        /// update.
        LockAfterReadFindsConflict,
        /// Broken: the client sends no heartbeats, so the locks of a slow transaction expire.
        HeartbeatKeepsLocks,
        /// Broken: the safe point moves past locks that were not resolved, whose primary's commit may then be removed.
        LocksAreResolvedBeforeGc,
        /// Broken: a commit whose answer was lost, and whose version was collected, is said to have failed.
        CollectedCommitIsUnknown,
        /// Broken: a causal commit after a forced lock may be ahead of placement's next timestamp.
        CausalCommitIsNotAhead,
    }

    impl Bug {
        /// The bug of this name.
        #[must_use]
        pub fn named(name: &str) -> Option<Bug> {
            Bug::ALL.iter().copied().find(|bug| bug.name() == name)
        }
    }

    /// In the environment: the rule that is broken on every thread, until the thread chooses.
    pub const VARIABLE: &str = "ESKER_BROKEN_RULE";

    thread_local! {
        static BROKEN: Cell<Option<Bug>> = Cell::new(of_process());
    }

    /// The bug that the whole process was started with.
    fn of_process() -> Option<Bug> {
        static BUG: OnceLock<Option<Bug>> = OnceLock::new();
        *BUG.get_or_init(|| {
            let name = std::env::var(VARIABLE).ok()?;
            Some(Bug::named(&name).unwrap_or_else(|| panic!("there is no rule {name}")))
        })
    }

    /// Gives everything on this thread the bug, or none.
    pub fn break_with(bug: Option<Bug>) {
        BROKEN.set(bug);
    }

    /// Whether this thread has the bug.
    #[must_use]
    #[inline]
    pub fn is_broken(bug: Bug) -> bool {
        BROKEN.get() == Some(bug)
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn a_bug_is_found_by_its_name_and_is_its_threads_alone() {
            for bug in Bug::ALL {
                assert_eq!(Bug::named(bug.name()), Some(*bug));
            }
            assert_eq!(Bug::named("NoSuchRule"), None);
            break_with(Some(Bug::LogIsSynced));
            assert!(crate::broken!(LogIsSynced) && !crate::broken!(PromiseAfterSync));
            let elsewhere = std::thread::spawn(|| crate::broken!(LogIsSynced)).join();
            assert!(!elsewhere.expect("it looks"));
            break_with(None);
            assert!(!crate::broken!(LogIsSynced));
        }
    }
}
