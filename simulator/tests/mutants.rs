//! The simulator's own test: every deliberate bug is found, one at a time.
//!
//! `broken!(Rule)` in the code marks where a bug can be: see `mutants/src/lib.rs`. The table here
//! says what finds it. With the feature `mutants`:
//!
//! ```text
//! cargo test --features esker-simulator/mutants --test mutants -- --nocapture
//! ESKER_BUG=LogIsSynced cargo test --features esker-simulator/mutants --test mutants
//! ```
//!
//! prints a line for each bug, or looks for those that are named, with commas between them.

#[path = "mutants/cluster.rs"]
mod cluster;
#[path = "mutants/engine.rs"]
mod engine;
#[path = "mutants/placement.rs"]
mod placement;
#[path = "mutants/store.rs"]
mod store;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::{fs, io};

use esker_mutants::{Bug, VARIABLE, break_with};
use esker_simulator::fleet::Job;
use esker_simulator::plan::ALONE;
use parking_lot::Mutex;

/// What finds a bug.
enum Found {
    /// One of so many seeds, from 0 on.
    Within(u64),
    /// The same of those in which one thing happens at a time.
    Alone(u64),
    /// A test that was made for it. Returns whether a promise was broken.
    Hand(fn() -> bool),
    /// A test of the library that has the rule, by its name.
    Unit(&'static str),
    /// A test of `raftstore/tests/stores`, by its name.
    Stores(&'static str),
    /// A test of `client/tests/client`, by its name.
    Client(&'static str),
    /// A test of `placement/tests/service`, by its name.
    Service(&'static str),
    /// A test of `storage/tests/txn`, by its name.
    Storage(&'static str),
    /// A test of `tests/txn`, by its name.
    Txn(&'static str),
}

use Found::{Alone, Client, Hand, Service, Storage, Stores, Txn, Unit, Within};

/// At least twice as many seeds as the slowest bug took that seeds find.
const SEEN: u64 = 25;
/// Half of them have each of the two kinds of trials.
const TRIED: u64 = 6;

/// What finds each bug; and, where no seed can, why.
fn table(bug: Bug) -> Found {
    match bug {
        Bug::LogIsSynced => Within(SEEN),
        // No plan puts an older copy of an engine back.
        Bug::OldPartIsRefused => Hand(engine::an_older_log_is_opened),
        Bug::PromiseAfterSync => Within(SEEN),
        Bug::VoteIsStoredAlone => Within(SEEN),
        Bug::CommitIsStored => {
            Unit("peer::log::tests::what_was_committed_at_the_last_append_is_known_after_a_restart")
        }
        Bug::ReplacedTailIsCut => {
            Stores("memory::what_another_leader_replaced_by_less_is_not_in_the_log_after_a_restart")
        }
        Bug::FailedWriteStopsStore => Within(SEEN),
        Bug::LogIsCutBehindDurableData => Within(SEEN),
        Bug::LogsAreBounded => Stores(
            "pressure::the_logs_keep_to_their_room_although_a_follower_is_away_and_it_comes_back",
        ),
        Bug::SlowedRegionLeavesOthersTheirRoom => {
            Stores("pressure::a_region_that_is_slowed_leaves_the_others_their_room_for_writes")
        }
        Bug::DroppedEntriesLeaveTheDisk => {
            Stores("snapshots::a_log_that_was_large_gives_its_space_back")
        }
        Bug::RetiredLogIsRemoved => {
            Stores("memory::a_voter_that_nobody_has_filled_yet_keeps_its_vote_over_a_restart")
        }
        Bug::SlowDiskGivesWay => Within(SEEN),
        Bug::SlowStoreIsNotChosen => Stores("slow_disk::a_slow_store_campaigns_after_the_others"),
        Bug::StalledStoreGivesWay => {
            Stores("stall::a_store_that_stood_still_is_not_given_its_regions_back_at_once")
        }
        Bug::SuccessorsAreSpread => {
            Stores("slow_disk::a_slow_store_hands_every_other_store_its_share")
        }
        Bug::FullDiskTakesNoData => Within(SEEN),
        Bug::FullDiskTakesDeletes => Within(SEEN),
        Bug::RoomIsSeen => Within(SEEN),
        Bug::FullDiskIsSpared => Alone(TRIED),
        Bug::FullQueueStopsNoPeer => Within(SEEN),
        Bug::MessagesHaveTheirInbox => Within(SEEN),
        // Both need two candidates, and a restart between them, within one election timeout.
        Bug::EmptyPeerKeepsItsVote => Hand(store::an_empty_peer_votes_twice),
        Bug::PromiseOutlivesRestart => Hand(store::a_promise_to_a_leader_is_forgotten),

        Bug::SkippedProposalIsUnknown => Unit(
            "peer::writes::tests::nobody_knows_what_became_of_a_proposal_that_a_snapshot_covers",
        ),
        Bug::RemovedPeersProposalIsUnknown => Unit(
            "peer::writes::tests::nobody_knows_what_became_of_a_proposal_that_a_snapshot_covers",
        ),
        Bug::UnknownIsToldAsUnknown => {
            Unit("error::tests::a_client_is_told_whether_a_write_had_no_effect_or_may_have_had_one")
        }
        Bug::ProposalIsAnsweredByItsEntry => Stores(
            "life::a_deposed_leaders_write_is_never_acknowledged_and_its_caller_learns_that_it_is_gone",
        ),

        Bug::SwapIsAlone => Within(SEEN),
        // What is wrong lasts until the batch is written, within one turn of the apply worker.
        // Machines crash between turns.
        Bug::SwapCountsWithItsEffect => Hand(store::a_swap_that_stops_the_store_counts_as_applied),
        Bug::InlineWaitsItsTurn => Within(SEEN),
        // The keys that expire have a client each, which does not swap.
        Bug::SwapSeesNoExpiredValue => Hand(store::a_swap_finds_an_expired_value),
        Bug::EpochIsCheckedAtApply => Stores(
            "life::a_write_that_is_proposed_before_a_split_and_applied_after_it_is_refused_on_every_replica",
        ),
        Bug::RangeEndsAtItsEnd => Within(SEEN),
        Bug::DuplicateChangesNothing => Stores(
            "fence::a_first_attempt_that_arrives_late_does_not_overwrite_what_came_after_the_second",
        ),
        Bug::SlowStoreGetsNoLeaders => Unit(
            "cluster::tests::a_leader_does_not_move_to_a_store_that_has_got_slow_since_that_was_planned",
        ),
        Bug::SlowedLogIsFlushedFor => Stores(
            "pressure::a_log_that_has_no_more_room_gets_some_though_hardly_anything_is_written",
        ),
        Bug::HorizonIsOfThisLog => Unit(
            "apply::remembered::tests::what_is_too_much_is_forgotten_and_nothing_behind_the_horizon_is_taken_for_new",
        ),
        Bug::TagsOutliveRestart => Within(SEEN),
        Bug::TagsTravelInSnapshots => Within(SEEN),
        Bug::TagsOutliveSplit => Stores(
            "fence::after_a_split_the_part_that_keeps_the_log_knows_and_the_other_refuses_what_was_meant_for_both",
        ),
        Bug::SnapshotHasWhatItSays => Stores(
            "life::a_snapshot_has_the_entries_that_are_applied_in_the_same_turn_as_it_is_taken",
        ),

        Bug::ShapeIsDurable => Within(SEEN),
        Bug::InstallationIsNoted => Within(SEEN),
        // Few seeds have a crash within moments of a removal.
        Bug::RemovalIsNoted => {
            Stores("moves::a_store_starts_again_after_one_change_has_exchanged_its_replica")
        }
        Bug::NotesWaitForFlush => Within(SEEN),
        Bug::FilesWaitForFlush => Within(SEEN),
        // A flush that comes in the middle of an installation, on another thread.
        Bug::OpenNoteIsKept => Unit(
            "journal::tests::a_note_that_is_yet_to_be_carried_out_is_not_covered_by_a_flush_that_begins",
        ),
        Bug::SplitsOutliveTheirLog => {
            Stores("moves::a_region_that_was_split_off_one_that_left_the_store_survives_a_crash")
        }
        Bug::PartsOfSplitAreDisjoint => Within(SEEN),
        Bug::StaleRequestIsRefused => Within(SEEN),
        Bug::HeldWriteIsCheckedAgain => Stores(
            "pressure::a_write_that_waits_for_room_while_its_region_is_split_does_not_land_in_another_region",
        ),
        Bug::MovesAtRest => {
            Stores("balance::regions_leave_a_worker_that_has_too_much_to_do_and_nothing_is_lost")
        }
        Bug::BacklogIsBounded => Stores(
            "pressure::a_leader_whose_disk_hangs_keeps_its_lease_and_hands_over_no_more_than_there_is_room_for",
        ),
        Bug::LogCacheIsBounded => {
            Stores("pressure::regions_keep_little_of_their_logs_in_memory_when_they_are_many")
        }
        Bug::HeldBytesAreBounded => {
            Unit("router::hold::tests::the_writes_that_are_held_are_bounded_in_bytes")
        }
        Bug::TombstoneIsHeeded | Bug::TombstoneIsRemembered => {
            Stores("moves::a_message_that_was_long_under_way_brings_no_removed_replica_back")
        }
        Bug::TombstonesOutliveRestart => Stores(
            "moves::a_message_that_was_long_under_way_brings_no_removed_replica_back_after_a_restart",
        ),
        Bug::CollectedTombstoneLeavesItsBound => Stores(
            "moves::a_tombstone_that_was_collected_lets_a_new_replica_in_and_not_the_removed_one",
        ),
        Bug::ReportsAreSpread => Stores(
            "reports::a_new_leader_of_placement_learns_of_all_regions_soon_and_not_of_all_at_once",
        ),
        // It breaks no promise, and costs an election timeout.
        Bug::EarlyMessagesAreKept => Hand(store::an_early_message_is_lost),
        Bug::EarlyMessagesAreSmall => Unit(
            "ranges::tests::an_early_message_keeps_neither_entries_nor_the_buffer_that_it_came_in",
        ),
        Bug::RemovedDataIsDeleted => Within(SEEN),
        Bug::RemovedPeerIsTold => Within(SEEN),
        // Nothing comes between the steps of a reader: there is one thread.
        Bug::RemovedPeerIsUnseen => Hand(store::a_removed_peer_is_still_seen),
        Bug::RefusedSplitIsOver => Stores(
            "reads::a_leader_whose_split_is_refused_when_it_is_applied_reads_under_its_lease_again",
        ),
        Bug::HotKeyIsLeftAlone => Alone(TRIED),

        Bug::InstallReplacesOldData => Stores(
            "life::a_replica_whose_log_was_truncated_while_it_was_away_comes_back_by_snapshot",
        ),
        Bug::InstalledFilesAreRemoved => Within(SEEN),
        Bug::InstallationIsRecorded => Stores(
            "life::a_store_that_crashes_when_a_snapshot_is_installed_and_the_log_does_not_know_starts_again",
        ),
        Bug::SnapshotNeedsFreeRange => Within(SEEN),
        Bug::LogWaitsForRecipients => Stores(
            "snapshots::a_region_gets_its_new_replica_by_one_snapshot_however_much_is_written_meanwhile",
        ),
        Bug::FailedSnapshotPauses => Unit(
            "peer::recipients::tests::a_follower_whose_snapshots_come_to_nothing_gets_the_next_one_later_and_later",
        ),
        Bug::RegionWaitsForInstaller => Stores(
            "snapshots::a_replica_that_is_removed_while_its_snapshot_is_put_in_place_goes_when_that_is_done",
        ),
        Bug::ReadersKeepTheirFiles => {
            Stores("snapshots::a_reader_keeps_its_view_of_a_region_that_leaves_the_store")
        }
        // It breaks no promise, and costs a snapshot with every heartbeat.
        Bug::DeliveredSnapshotIsAwaited => Hand(store::a_snapshot_that_arrived_is_sent_again),

        Bug::LeaseEndsWithTransfer => Stores("reads::a_lease_does_not_outlive_a_transfer"),
        Bug::LeaseEndsWithSplit => Stores(
            "reads::a_leader_that_has_not_applied_a_split_serves_no_lease_reads_of_what_it_gave_away",
        ),
        Bug::ViewTellsHowFarItIs => Unit(
            "peer::reads::tests::a_followers_read_waits_for_the_leader_when_its_view_is_further_than_its_peer_was_told",
        ),
        Bug::ConfirmedReadWaits => Within(SEEN),
        Bug::FollowerReadsNoFurtherThanLeader => {
            Stores("reads::a_follower_shows_nothing_that_its_leader_would_not_show_under_its_lease")
        }
        // As above: one thread.
        Bug::LeaseReadLooksTwice => Hand(store::a_lease_read_misses_a_split),

        Bug::ChecksumIsOfItsEntry => Stores(
            "check::a_replica_that_applies_the_check_together_with_earlier_writes_is_not_taken_for_damaged",
        ),
        Bug::DamagedReplicaServesNobody => Alone(TRIED),

        // One thread again.
        Bug::RestIsSeenTwice => Unit(
            "read::tests::a_reader_that_is_held_up_gets_nothing_of_the_lease_of_a_leader_that_woke",
        ),
        Bug::BeatsPassAllWorkers => {
            Stores("rest::a_store_with_a_worker_that_hangs_loses_its_regions_that_rest")
        }
        Bug::FollowedRegionsSleepOn => {
            Stores("rest::regions_that_a_lost_store_only_followed_sleep_on")
        }

        // Simulated stores have one thread, and clients that read what they asked for.
        Bug::AnswerWaitsForRoom | Bug::RoomGoesWithAnswer => {
            Unit("reads::tests::an_answer_that_nobody_takes_costs_room_and_nothing_else")
        }
        Bug::LongReadMovesAway => Unit(
            "reads::tests::a_scan_over_very_many_pairs_that_are_gone_keeps_no_thread_of_others",
        ),

        Bug::TimeToLiveIsStored => Within(SEEN),
        Bug::ExpiredValueIsGone => Within(SEEN),

        Bug::ScanGoesOnAtTheBound => Within(SEEN),
        Bug::ReverseScanReachesTheBound => Within(SEEN),
        Bug::DeleteRangeGoesOnAtTheBound => Within(SEEN),
        Bug::PagesLeaveNoGap => Within(SEEN),
        Bug::PartOfBatchIsUnknown => Within(SEEN),
        Bug::PartOfRangeIsUnknown => {
            Client("kv::a_range_of_which_a_part_is_gone_does_not_end_as_if_nothing_was")
        }
        Bug::AttemptsShareOneTag => Unit(
            "kv::fence::tests::a_repetition_keeps_its_tag_and_its_horizon_whatever_was_learnt_meanwhile",
        ),
        Bug::UnknownWriteEndsAsUnknown => Within(SEEN),
        Bug::SwapIsSentOnce => Within(SEEN),
        Bug::LateAnswerIsUnknown => Within(SEEN),
        // The clients take an operation that fails in time for one that the faults made fail, and
        // the last look at all keys is a new client's.
        Bug::EpochErrorCorrectsCache => Hand(cluster::a_client_keeps_an_outdated_region),
        // Both cost time only, of which simulated clients have enough.
        Bug::LostStoreIsNotAwaited => {
            Client("kv::nobody_waits_for_a_store_that_died_or_for_a_placement_that_is_silent")
        }
        Bug::PeersKnowWhoIsElected => {
            Client("kv::while_a_region_elects_its_leader_its_peers_are_asked_and_not_placement")
        }

        // No plan has so many ids drawn, or the disk stalled for so long, that what is in the next
        // window is needed before that window is durable.
        Bug::IdsAfterTheirWindow => Hand(cluster::ids_come_again_after_a_crash),
        Bug::TimestampsAfterTheirWindow => Hand(cluster::timestamps_go_back_after_a_crash),
        Bug::IdsGoOnBehindTheWindow => Within(SEEN),
        Bug::TimestampsGoForward => Within(SEEN),
        // Of the first seeds, one at most has a leader with such a clock.
        Bug::WildClockIsNotFollowed => {
            Unit("pace::tests::a_clock_that_leaps_ahead_is_not_followed_and_time_goes_on")
        }
        // No client of a plan asks for so many.
        Bug::FullMillisecondIsOver => {
            Unit("timestamp::tests::a_full_millisecond_flows_over_into_the_next")
        }
        Bug::UsedUpTimeIsAwaited => {
            Unit("timestamp::tests::whoever_asks_for_very_many_takes_nobody_into_the_future")
        }
        // The order to take over would have to be lost, and nothing else.
        Bug::LeaderWithoutLeaseGivesWay => {
            Service("timestamps::a_leader_whose_lease_does_not_come_back_has_another_member_lead")
        }
        // No operator of a plan asks for it.
        Bug::MajorityOfMembersStays => Unit(
            "server::votes::tests::a_member_leaves_only_where_the_others_can_decide_and_one_that_stands_by_takes_its_vote",
        ),
        Bug::HandedOutUnderLease => {
            Unit("lead::tests::nothing_is_handed_out_without_the_lease_of_this_term")
        }
        // The leader of another term loads the state anew, and a write is in the log before the
        // elections that come after it: nothing is left that could be written in a wrong term.
        Bug::StateIsWrittenInItsTerm => Hand(store::state_is_written_in_another_term),
        Bug::OneReplicaOnAStore => Within(SEEN),
        Bug::LostStoreIsLeft => Within(SEEN),
        // A region that has a voter less for a moment loses nothing, unless a disk is lost in that
        // moment, which no plan does.
        Bug::SuccessorVotesFirst => Hand(placement::a_voter_is_removed_before_its_successor_votes),
        // The newer report comes again within seconds, and clients ask again until then.
        Bug::NewerEpochWins => Hand(placement::an_older_report_wins),
        Bug::RestingRegionsKeepTheirKeys => Unit(
            "map::regions::tests::what_is_repeated_of_a_region_that_rests_holds_until_it_is_reported_again",
        ),
        // Stores of a plan hear of a new term before they report, and clients ask again.
        Bug::NewerTermWins => {
            Unit("map::regions::tests::a_deposed_leaders_report_does_not_replace_its_successors")
        }
        // Each costs clients an attempt or some seconds, and no promise.
        Bug::ReportsReplaceMemory => Unit(
            "cluster::lookups::tests::clients_are_told_what_an_earlier_leader_knew_until_a_leader_reports_for_the_same_keys",
        ),
        Bug::MemoryEndsSoon => {
            Unit("cluster::lookups::tests::nobody_is_told_for_long_what_no_leader_repeats")
        }
        Bug::SilentStoresAreNotNamed => Unit(
            "cluster::lookups::tests::clients_are_not_sent_to_a_store_that_may_have_died_with_the_last_leader_of_placement",
        ),
        Bug::SilentPeerIsNoSuccessor => {
            Stores("life::a_leader_does_not_hand_over_to_a_store_that_does_not_answer")
        }
        Bug::FirstChangeDecides => Stores(
            "merge::a_region_that_goes_on_is_not_taken_over_by_an_entry_that_is_committed_later",
        ),
        Bug::MergeWaitsForAll | Bug::MergingRegionServesNobody | Bug::AbsorbedLogWaitsForFlush => {
            Stores(
                "chaos::histories_in_which_regions_are_merged_and_split_are_linearizable_and_lose_nothing",
            )
        }
        Bug::MergedDataIsKept => {
            Stores("merge::a_replica_that_was_merged_stays_until_its_neighbours_has_taken_it_over")
        }
        Bug::AbsorbedDataIsTheNeighbours => Stores(
            "merge::a_replica_that_leaves_after_its_region_was_taken_over_leaves_the_data_there",
        ),
        Bug::SkippedMergeIsUnknown => {
            Stores("merge::a_store_that_missed_a_merge_does_not_say_that_it_was_refused")
        }
        // No store of a plan sends false reports.
        Bug::MergedRegionsAreNamed => {
            Unit("map::regions::tests::a_false_range_takes_no_region_off_the_map")
        }
        Bug::OperatorKnowsItsMembers => {
            Unit("operator::set::tests::an_operator_ends_when_somebody_else_changes_the_members")
        }
        Bug::OrderIsSentAgain => Unit(
            "operator::set::tests::an_operator_goes_from_step_to_step_as_reports_show_them_done",
        ),
        // Nobody in a plan asks for another number of replicas than all regions have.
        Bug::ChosenReplicasStay => Unit(
            "cluster::asked::tests::what_somebody_asked_for_is_begun_once_and_stays_when_it_is_done",
        ),
        Bug::ChoiceIsDurable => {
            Unit("lead::tests::the_next_leader_knows_how_many_replicas_an_operator_has_chosen")
        }
        // Stores of a plan have no labels and never leave, and nobody sets a rule.
        Bug::RuleIsDurable => Unit("lead::tests::the_next_leader_knows_the_rules"),
        Bug::RulesAreKept => {
            Unit("schedule::replicas::tests::a_rule_says_where_which_replicas_are")
        }
        Bug::RuleKeepsToItsKeys => Unit(
            "schedule::replicas::tests::a_region_loses_no_replica_to_a_rule_that_is_for_a_part_of_its_keys",
        ),
        Bug::ReplicasAreApart => {
            Unit("schedule::replicas::tests::a_new_replica_comes_as_far_from_the_others_as_it_can")
        }
        Bug::ReplicasComeToRest => Unit(
            "schedule::places::tests::replicas_move_apart_when_all_stores_have_been_where_they_are_for_a_while",
        ),
        Bug::OccupiedStoreStays => Unit(
            "cluster::stores::tests::a_store_leaves_when_it_says_and_placement_knows_that_nothing_is_on_it",
        ),
        Bug::MajoritiesOutliveStore => Unit(
            "schedule::leaving::tests::a_store_whose_disk_is_gone_leaves_at_once_unless_a_region_needs_it",
        ),
        // The leader's report shows when it is safe to go on, too.
        Bug::MajorityAnswers => Unit(
            "schedule::moves::tests::what_makes_no_sense_is_refused_with_the_reason_and_what_to_do",
        ),
        // No promise of the stores rests on balance. What it is for, its own tests see.
        Bug::MovesAreWorthIt => {
            Unit("schedule::leaders::tests::a_leader_stays_where_its_requests_do_less_harm")
        }
        Bug::CopiesWaitForLeaders => Unit(
            "schedule::hot::tests::nothing_is_copied_while_leaders_of_the_busiest_regions_still_move",
        ),
        Bug::DiskSizeCounts => {
            Unit("schedule::regions::tests::a_larger_disk_and_a_heavier_store_get_more")
        }
        Bug::MovesDoNotTurnDifferencesAround => {
            Unit("schedule::leaders::tests::a_store_with_twice_the_weight_leads_twice_as_much")
        }
        Bug::SlowStoresLeadNothing => Unit(
            "schedule::evict::tests::all_leaders_leave_a_store_that_is_not_to_lead_and_the_reason_is_told",
        ),
        Bug::RepairsFindRoom => Unit(
            "operator::limits::tests::balance_has_half_of_the_places_and_repairs_have_them_all",
        ),
        Bug::RepairsComeFirst => Unit(
            "cluster::balancing::tests::a_region_that_loses_a_replica_while_it_is_moved_is_repaired_first_with_what_was_copied",
        ),
        Bug::CopiesKeepTheirRate => Unit(
            "operator::limits::tests::copies_wait_until_their_stores_have_had_the_time_for_those_before",
        ),
        Bug::PausedSchedulersRest => {
            Unit("cluster::balancing::tests::a_paused_scheduler_rests_until_its_time_is_over")
        }
        Bug::DecisionIsDurable => {
            Unit("lead::tests::the_next_leader_knows_what_persons_have_decided")
        }
        // It breaks no promise, and costs an election timeout at worst.
        Bug::LeaderHandsOverFirst => {
            Unit("operator::step::tests::a_leader_that_is_to_lose_its_vote_hands_over_first")
        }
        // No plan puts an older copy of a directory back.
        Bug::OlderCopyIsRefused => Hand(cluster::a_store_starts_with_an_older_copy),

        Bug::WitnessHoldsNoData => Stores(
            "witness::each_of_the_three_stores_may_be_lost_in_turn_and_nothing_that_was_acknowledged_is",
        ),
        // Each needs a replica that is far behind, and the loss of the other one before it has caught up.
        Bug::WitnessesKeepTheLog => Stores(
            "witness::a_replica_that_was_away_for_long_needs_nothing_that_the_witness_has_forgotten",
        ),
        Bug::WitnessGetsTheWholeLog => {
            Stores("witness::the_log_of_a_new_witness_has_what_a_replica_lacks_that_is_away")
        }
        Bug::WitnessesHaveDataBesideThem => Stores(
            "witness::a_change_that_could_leave_a_majority_without_data_is_refused_with_its_reason",
        ),
        // No plan loses a store for good while another catches up.
        Bug::SnapshotSkipsNoSplit => Stores(
            "witness::a_replica_that_missed_a_split_can_do_without_the_other_one_at_any_time",
        ),
        Bug::PartsKeepTheirOldestData => {
            Stores("witness::a_replica_that_missed_a_split_stays_while_the_new_region_counts_on_it")
        }
        Bug::WitnessesLeaveOthersTheirRoom => Stores(
            "witness::the_log_that_a_witness_keeps_leaves_the_other_regions_of_its_store_their_room",
        ),
        // No store of a plan sends such a snapshot.
        Bug::BareSnapshotFillsNoReplica => {
            Stores("door::a_snapshot_for_a_witness_takes_no_other_replicas_data_away")
        }
        Bug::MergedKindsMatch => {
            Stores("witness::a_region_is_not_merged_where_a_witness_would_meet_data")
        }
        Bug::WitnessIsReplacedByWitness => {
            Unit("schedule::replicas::tests::every_defect_of_a_region_has_its_remedy")
        }

        // Where plans lose a majority for good, one replica is left.
        Bug::MostCompleteLogGoesOn => Unit(
            "admin::recovery::tests::of_the_survivors_the_one_with_the_most_complete_log_goes_on",
        ),
        Bug::RecoveredLogIsWhole => Alone(TRIED),
        Bug::LivingStoreIsNotGivenUp => {
            Unit("map::stores::tests::a_store_that_lives_is_not_given_up")
        }
        Bug::LostIdsAreSkipped => Unit(
            "state::tests::a_member_that_goes_on_alone_repeats_nothing_of_windows_that_it_has_not_heard_of",
        ),
        // The simulator's clients ask for no pages, and for nothing of what is below.
        Bug::AnswersAreCurrent => {
            Service("pages::no_page_goes_out_when_the_lease_is_gone_under_which_it_was_made")
        }
        Bug::BarrierHolds => Service("requests::nothing_is_collected_that_a_barrier_keeps"),
        Bug::ArchivedKeyspaceStays => {
            Unit("keyspaces::tests::a_key_space_that_was_archived_is_never_enabled_again")
        }
        Bug::WatchersMissNothing => Unit(
            "global_config::tests::who_watches_from_what_was_read_misses_nothing_under_any_leader",
        ),

        // Most need one order of two or three requests, which a test arranges and a seed seldom has.
        Bug::CommandsTakeLatches => {
            Storage("bugs::f_collection::f4_tikv_10552_of_two_updates_of_one_version_one_fails")
        }
        Bug::WriteDemandsTermOfView => Storage(
            "bugs::f_collection::f4_tikv_10468_what_was_decided_before_another_store_led_is_not_written_afterwards",
        ),
        Bug::PrewriteSeesConflict => {
            Storage("prewrites::every_record_after_its_start_is_a_conflict")
        }
        Bug::PrewriteSeesOwnRollback => {
            Storage("prewrites::a_prewrite_that_comes_after_its_rollback_fails")
        }
        Bug::PrewriteFindsOwnCommit => Storage(
            "bugs::a_retries::a4_tikv_12369_newer_locks_and_commits_do_not_hide_its_own_commit_from_a_retry",
        ),
        Bug::RetriedPrewriteCommitsOnce => {
            Storage("bugs::a_retries::a1_tikv_11187_nor_on_a_key_without_a_pessimistic_lock")
        }
        Bug::FallbackIsRemembered => Storage(
            "bugs::a_retries::a3_tikv_9884_a_duplicate_of_a_prewrite_that_fell_back_says_so_too",
        ),
        Bug::LostLockAborts => {
            Storage("bugs::c_pessimistic::c5_tikv_7980_a_transaction_whose_lock_was_lost_aborts")
        }
        Bug::LeftoverLockChecksNothing => Storage(
            "bugs::c_pessimistic::c4_tidb_40114_a_lock_that_is_left_over_does_not_stand_for_a_check_of_uniqueness",
        ),
        Bug::LockSeesConflict => {
            Storage("bugs::e_reads::e4_tikv_10570_a_statement_that_locks_gets_no_stale_value")
        }
        Bug::StaleForceLockIsRefused => Storage(
            "bugs::c_pessimistic::c3_tidb_43540_a_forced_lock_that_comes_after_its_commit_is_refused",
        ),
        Bug::OlderLockIsIgnored => Storage(
            "bugs::c_pessimistic::c6_tikv_19864_an_older_request_does_not_take_the_place_of_a_newer_lock",
        ),
        Bug::LaterLockIsNotReleased => Storage(
            "locking::a_pessimistic_rollback_releases_what_its_statement_or_an_earlier_one_has_locked",
        ),
        Bug::PessimisticLockIsNotCommitted => Storage(
            "bugs::c_pessimistic::c3_tikv_14557_a_pessimistic_lock_is_not_committed_over_anothers_version",
        ),
        Bug::CommitHeedsPush => Storage("statuses::a_reader_pushes_a_commit_behind_itself"),
        Bug::CommitKeepsRollback => Storage(
            "bugs::b_rollbacks::b3_tikv_8349_a_commit_keeps_the_rollback_that_has_its_timestamp",
        ),
        Bug::RollbackKeepsCommit => Storage(
            "bugs::b_rollbacks::b4_tikv_16634_a_rollback_keeps_the_commit_that_has_its_timestamp_and_time_goes_on",
        ),
        Bug::MissingLockLeavesRollback => {
            Storage("prewrites::a_prewrite_that_comes_after_its_rollback_fails")
        }
        Bug::ProtectedRollbackStays => Storage(
            "bugs::b_rollbacks::b1_tikv_7364_the_rollback_that_decided_a_transaction_is_not_collapsed",
        ),
        Bug::PrimaryRollbackIsProtected => Storage(
            "bugs::b_rollbacks::b2_tikv_5575_the_rollback_of_a_primary_is_not_collapsed_and_that_of_a_secondary_is",
        ),
        Bug::PrimaryIsVerified => Storage(
            "bugs::c_pessimistic::c1_tidb_42937_a_primary_that_was_given_up_decides_nothing",
        ),
        Bug::AsyncCommitDoesNotExpire => Storage(
            "statuses::an_async_commit_does_not_expire_and_its_locks_say_when_it_is_committed",
        ),
        Bug::MissingSecondaryIsRolledBack => Storage(
            "bugs::d_async_commit::d8_a_secondary_that_was_never_written_cannot_be_once_it_was_missed",
        ),
        Bug::CleanupKeepsAsyncCommit => Storage(
            "statuses::a_cleanup_does_not_roll_back_an_async_commit_that_may_have_been_acknowledged",
        ),
        Bug::StoreEndsAsyncCommit => {
            Storage("statuses::a_store_ends_an_expired_async_commit_for_a_client_that_cannot")
        }
        Bug::ReadHeedsLock => {
            Storage("prewrites::a_prewrite_locks_its_keys_and_a_duplicate_changes_nothing")
        }
        Bug::NewestReadHeedsAsyncLock => Storage(
            "bugs::d_async_commit::d1_tikv_8589_a_read_of_the_newest_version_does_not_pass_the_primary_of_an_async_commit",
        ),
        Bug::NewestReadOnReplicaHeedsLock => Storage(
            "bugs::e_reads::e7_tidb_43583_a_read_of_the_newest_version_on_a_follower_passes_no_primary",
        ),
        Bug::ReadRaisesMaxTs => Storage(
            "bugs::d_async_commit::d6_tidb_21900_a_reader_sees_all_of_a_transfer_in_one_phase_or_nothing",
        ),
        Bug::ReadAwaitsMemoryLocks => {
            Storage("bugs::d_async_commit::d4_tikv_9069_a_memory_lock_makes_no_key_go_missing")
        }
        Bug::ReplicaReadAsksLeader => Storage(
            "bugs::d_async_commit::d3_tikv_8669_a_read_on_a_follower_is_known_to_the_leader",
        ),
        Bug::LeaderSyncsMaxTs => Storage(
            "bugs::d_async_commit::d2_tikv_8468_a_new_leader_commits_after_the_reads_of_the_old_one",
        ),
        Bug::MergeSyncsMaxTs => Storage(
            "bugs::d_async_commit::d2_tikv_8508_a_region_commits_after_the_reads_of_one_that_it_has_taken_over",
        ),
        Bug::FutureIsRefused => Storage(
            "bugs::d_async_commit::d7_tidb_25680_a_read_in_the_future_takes_no_commit_along",
        ),
        Bug::OldestWaiterIsWoken => Storage("waits::the_oldest_waiter_gets_the_lock_first"),
        Bug::DeadlockIsFound => Storage("waits::a_deadlock_over_three_stores_has_one_victim"),
        Bug::ClosingIsARead => Storage("stale::nothing_commits_at_a_timestamp_that_is_closed"),
        Bug::ClosingEndsWithLease => {
            Storage("stale::a_store_closes_nothing_more_for_a_region_that_it_has_ceased_to_lead")
        }
        Bug::ClosingEndsWithPromise => {
            Storage("stale::a_leader_at_rest_closes_nothing_more_when_its_followers_fall_silent")
        }
        Bug::ClosingHearsOfWaking => {
            Storage("stale::what_is_closed_for_a_region_that_woke_needs_its_new_entries")
        }
        Bug::RecentKnowsOwnWrites => {
            Storage("prewrites::a_leader_of_long_standing_finds_the_records_since_a_start")
        }
        Bug::RecentHeedsEarlierLeaders => {
            Storage("prewrites::a_new_leader_finds_the_records_of_the_one_before")
        }
        Bug::StaleReadNeedsClosedTimestamp => {
            Storage("stale::a_follower_serves_what_is_closed_without_its_leader_and_nothing_later")
        }
        Bug::StaleReadAwaitsEntry => Storage(
            "stale::a_follower_that_lags_stays_at_the_timestamp_that_it_has_the_entries_for",
        ),
        Bug::CollectionKeepsNewestPut => {
            Storage("collection::nothing_is_read_below_the_safe_point_and_nothing_is_locked")
        }
        Bug::DeleteIsCollectedLast => {
            Storage("bugs::f_collection::f1_tikv_8339_a_delete_goes_after_all_that_it_hides")
        }
        Bug::OldReadIsRefused => {
            Storage("collection::nothing_is_read_below_the_safe_point_and_nothing_is_locked")
        }
        Bug::OldTransactionIsRefused => {
            Storage("collection::a_transaction_whose_rollback_is_collected_does_not_come_back")
        }
        Bug::LogNamesSafePoint => Storage(
            "collection::a_follower_that_has_not_heard_of_the_safe_point_refuses_what_its_log_has_collected",
        ),
        Bug::EtcdPutIsDurable => Service(
            "etcd::a_pair_is_put_and_read_at_any_member_and_outlives_the_leader_with_its_revisions",
        ),
        Bug::AsyncCommitNeedsEveryLock => Txn(
            "faults::a_prewrite_that_arrives_after_its_transaction_was_resolved_commits_nothing",
        ),
        Bug::LostPrewriteIsUnknown => {
            Txn("faults::an_outcome_is_unknown_only_if_a_lost_request_could_decide_it")
        }
        Bug::CommitIsAfterItsCall => {
            Txn("methods::a_snapshot_from_before_the_call_does_not_contain_the_commit")
        }
        Bug::LockAfterReadFindsConflict => Txn("bugs::g_tidb_10075_no_update_is_lost"),
        Bug::HeartbeatKeepsLocks => Txn("waits::heartbeats_keep_the_locks_of_a_slow_transaction"),
        Bug::CollectedCommitIsUnknown => {
            Txn("faults::a_commit_whose_record_was_collected_before_its_answer_came_has_not_failed")
        }
        Bug::CausalCommitIsNotAhead => {
            Txn("faults::a_causal_commit_after_a_newer_version_asks_for_a_timestamp_all_the_same")
        }
        Bug::LocksAreResolvedBeforeGc => {
            Txn("gc::a_safe_point_that_is_moved_without_resolving_locks_tears_no_transaction")
        }
    }
}

/// The promise that a seed breaks with this bug, or with none.
fn broken_promise(seed: u64, bug: Option<Bug>) -> Option<String> {
    /// Of the first line of what happened.
    const CHARACTERS: usize = 120;
    let job = Job { bug: bug.map(|bug| bug.name().to_owned()), ..Job::of(seed) };
    let report = job.run(Path::new(env!("CARGO_BIN_EXE_esker-simulator"))).expect("a process");
    report.violation.map(|(promise, what)| {
        let said = what.lines().next().unwrap_or_default();
        let said: String = said.chars().take(CHARACTERS).collect();
        format!("{promise}: {said}")
    })
}

/// What comes of a test that is compiled with the bugs.
fn outcome(target: &[&str], test: &str, bug: Option<Bug>) -> Result<bool, String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    // The same features as this test has, so that nothing is compiled again.
    command.args(["test", "--features", "esker-simulator/mutants"]).args(target);
    command.args(["--no-fail-fast", "--", "--exact", test]);
    command.env_remove(VARIABLE);
    if let Some(bug) = bug {
        command.env(VARIABLE, bug.name());
    }
    let output = command.output().map_err(|error| format!("cargo does not start: {error}"))?;
    let said = String::from_utf8_lossy(&output.stdout);
    let ends = |end: &str| said.lines().any(|line| line == format!("test {test} ... {end}"));
    match (ends("ok"), ends("FAILED")) {
        (true, false) => Ok(true),
        (false, true) => Ok(false),
        _ => Err(format!("{test} was not run: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

/// Whether a test passes as long as the rule is kept, and only so.
fn try_test(target: &[&str], test: &str, bug: Bug) -> Result<String, String> {
    if !outcome(target, test, None)? {
        return Err(format!("{test} fails although the rule is kept"));
    }
    if outcome(target, test, Some(bug))? {
        return Err(format!("{test} passes although the rule is broken"));
    }
    Ok(format!("by {test}"))
}

/// Seeds, and whether they break a promise without any bug.
type Sick = Mutex<BTreeMap<u64, bool>>;

/// The first seed that breaks a promise with the bug, and only so.
fn try_seeds(seeds: impl Iterator<Item = u64>, bug: Bug, sick: &Sick) -> Option<String> {
    for seed in seeds {
        let Some(promise) = broken_promise(seed, Some(bug)) else { continue };
        let known = sick.lock().get(&seed).copied();
        let is_sick = known.unwrap_or_else(|| broken_promise(seed, None).is_some());
        sick.lock().insert(seed, is_sick);
        if !is_sick {
            return Some(format!("seed {seed}: {promise}"));
        }
    }
    None
}

/// How the bug was found, or why not.
fn look_for(bug: Bug, sick: &Sick) -> Result<String, String> {
    let not_found = |seeds: u64| format!("not found within {seeds} seeds");
    match table(bug) {
        Within(seeds) => try_seeds(0..seeds, bug, sick).ok_or_else(|| not_found(seeds)),
        Alone(seeds) => {
            let alone = (1..=seeds).map(|number| number * ALONE);
            try_seeds(alone, bug, sick).ok_or_else(|| not_found(seeds))
        }
        Unit(test) => try_test(&["--lib"], test, bug),
        Stores(test) => try_test(&["--test", "stores"], test, bug),
        Client(test) => try_test(&["--test", "client"], test, bug),
        Service(test) => try_test(&["--test", "service"], test, bug),
        Storage(test) => try_test(&["--test", "storage"], test, bug),
        Txn(test) => try_test(&["--test", "txn"], test, bug),
        Hand(breaks) => {
            let with = |bug| {
                let testing = thread::spawn(move || {
                    break_with(bug);
                    breaks()
                });
                testing.join()
            };
            match (with(None), with(Some(bug))) {
                (Ok(false), Ok(true)) => Ok("by the test made for it".into()),
                (Ok(false), Ok(false)) => Err("not found by the test made for it".into()),
                (Ok(true), _) => Err("its test fails although the rule is kept".into()),
                (Err(_), _) | (_, Err(_)) => Err("its test panics".into()),
            }
        }
    }
}

#[test]
fn every_bug_is_found() {
    let bugs = match std::env::var("ESKER_BUG") {
        Ok(names) => names
            .split(',')
            .map(|name| Bug::named(name).unwrap_or_else(|| panic!("there is no rule {name}")))
            .collect(),
        Err(_) => Bug::ALL.to_vec(),
    };
    let (queue, sick) = (Mutex::new(bugs.into_iter()), Sick::default());
    let missed = Mutex::new(Vec::new());
    let next = || queue.lock().next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(bug) = next() {
                    match look_for(bug, &sick) {
                        Ok(how) => println!("{}: {how}", bug.name()),
                        Err(why) => {
                            println!("{}: {why}", bug.name());
                            missed.lock().push(format!("{}: {why}", bug.name()));
                        }
                    }
                }
            });
        }
    });
    let sick: Vec<u64> =
        sick.into_inner().into_iter().filter_map(|(s, is)| is.then_some(s)).collect();
    println!("without any bug these seeds fail: {sick:?}");
    let missed = missed.into_inner();
    assert!(missed.is_empty(), "nothing finds these: {missed:#?}");
}

/// Copies a directory and all that is in it.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&from, &to)?;
        } else {
            fs::copy(&from, &to)?;
        }
    }
    Ok(())
}
