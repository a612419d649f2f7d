//! The catalog: every metric that a node exports. `docs/reference/metrics.md` has a row for each.

use crate::{Family, Kind};

const fn counter(name: &'static str, help: &'static str) -> Family {
    Family::new(Kind::Counter, name, help)
}

const fn gauge(name: &'static str, help: &'static str) -> Family {
    Family::new(Kind::Gauge, name, help)
}

const fn summary(name: &'static str, help: &'static str) -> Family {
    Family::new(Kind::Summary, name, help)
}

const fn histogram(name: &'static str, help: &'static str) -> Family {
    Family::new(Kind::Histogram, name, help)
}

const fn untyped(name: &'static str, help: &'static str) -> Family {
    Family::new(Kind::Untyped, name, help)
}

/// Every metric, grouped by component.
pub static CATALOG: &[Family] = &[
    // Requests to the store.
    counter(
        "esker_requests_total",
        "Requests that the store has completed, whether batched, unary or embedded.",
    )
    .by(&[("method", &[])]),
    counter("esker_request_errors_total", "Requests to the store that failed.")
        .by(&[("method", &[])]),
    histogram(
        "esker_request_duration_seconds",
        "Time from the store's receipt of a request to its response.",
    )
    .by(&[("method", &[])]),
    counter("esker_reads_total", "Reads, by how the leader knew that it leads.")
        .by(&[("path", &["quorum", "lease", "confirmed"])]),
    counter(
        "esker_read_rounds_total",
        "Rounds in which other stores confirmed this store's leaders.",
    ),
    counter("esker_reads_long_total", "Reads moved to the threads for long reads."),
    counter("esker_reads_passed_pairs_total", "Expired or deleted pairs that scans skipped.")
        .by(&[("reason", &["expired", "deleted"])]),
    counter("esker_reads_refused_total", "Reads refused for lack of response memory or threads.")
        .by(&[("reason", &["answers", "threads"])]),
    counter("esker_function_runs_total", "Runs of functions, each over some rows of one region.")
        .by(&[("function", &[]), ("outcome", &[])]),
    counter(
        "esker_function_unknown_total",
        "Requests for a function that this node does not have.",
    ),
    gauge("esker_function_threads", "Threads that are running a function."),
    gauge("esker_responses_unread_bytes", "Memory held by responses that clients have not read."),
    counter("esker_store_busy_total", "Attempts that met a full queue."),
    counter("esker_requests_held_total", "Requests held until there was capacity or a leader."),
    summary("esker_rpc_batch_commands_size", "Requests in each batch received."),
    summary("esker_client_batch_requests", "Requests in each batch that Esker's client sent."),
    counter("esker_client_region_errors_total", "Region errors that Esker's client received."),
    // Transactions.
    counter("esker_txn_conflicts_total", "Conflicts between transactions."),
    counter("esker_txn_exact_commits_total", "Prewrites that asked for an exact commit timestamp."),
    counter("esker_txn_counter_batches_total", "Batches of commands on keys with operands."),
    counter("esker_txn_counter_commands_total", "Commands that ran in such batches."),
    counter("esker_txn_lock_waits_total", "Requests that waited for a lock."),
    counter("esker_txn_volatile_locks_total", "Pessimistic locks that were taken in memory only."),
    counter("esker_txn_deadlocks_total", "Deadlocks that were ended."),
    counter("esker_txn_expired_total", "Transactions rolled back after their locks expired."),
    counter("esker_txn_collected_records_total", "Records removed by garbage collection."),
    counter("esker_raw_expired_removed_total", "Expired raw values removed."),
    counter(
        "esker_txn_placement_failures_total",
        "The store's failed requests for a timestamp or the safe point.",
    ),
    gauge(
        "esker_txn_oldest_lock_age_seconds",
        "Age of the oldest transaction with a lock on this store; 0 without locks.",
    )
    .sampled(),
    // Storage.
    gauge("esker_disk_capacity_bytes", "Size of the file system that holds the data directory.")
        .sampled(),
    gauge(
        "esker_disk_available_bytes",
        "Free space of the file system that holds the data directory.",
    )
    .sampled(),
    histogram(
        "esker_log_write_duration_seconds",
        "Time of one write of the Raft log, with its fsync.",
    ),
    summary("esker_log_write_bytes", "Size of one write of the Raft log."),
    gauge("esker_log_disk_bytes", "Size of the Raft log on disk.").by(&[("store", &[])]),
    counter("esker_log_rewrites_total", "Rewrites of the Raft log that reclaim truncated entries."),
    counter("esker_log_slowed_entries_total", "Entries throttled by the log quota."),
    summary("esker_commands_per_entry", "Commands batched into one Raft entry."),
    histogram("esker_apply_write_duration_seconds", "Time of one write of applied entries."),
    counter("esker_apply_duplicate_writes_total", "Retried writes that were deduplicated."),
    counter(
        "esker_apply_forgotten_writes_total",
        "Writes refused because their horizon is older than the deduplication table.",
    ),
    counter("esker_apply_dedup_loads_total", "Deduplication tables read from the KV engine."),
    gauge("esker_feed_sessions", "Watches that this store serves."),
    gauge("esker_feed_queued_bytes", "Changes that wait for their watchers."),
    counter("esker_feed_overflows_total", "Queues of the change feed that were dropped when full."),
    histogram("esker_engine_kv_write_duration_seconds", "Time of one write to the KV engine."),
    counter("esker_engine_kv_write_bytes_total", "Bytes written to the KV engine."),
    histogram("esker_engine_log_write_duration_seconds", "Time of one write to the log engine."),
    counter("esker_engine_log_write_bytes_total", "Bytes written to the log engine."),
    gauge("esker_engine_memtable_bytes", "Memory of an engine's memtables.").sampled(),
    gauge("esker_engine_sst_bytes", "Size of an engine's table files.").sampled(),
    gauge("esker_engine_block_cache_bytes", "Memory of the block cache.").sampled(),
    gauge(
        "esker_engine_pending_compaction_bytes",
        "Compaction debt: the bytes that RocksDB still has to rewrite.",
    )
    .sampled(),
    gauge("esker_engine_write_stalled", "1 while RocksDB delays or stops an engine's writes.")
        .sampled(),
    counter(
        "esker_engine_write_stall_seconds_total",
        "Time for which RocksDB has held an engine's writes up.",
    )
    .sampled(),
    counter("esker_store_flushes_total", "Flushes that the store requested."),
    counter(
        "esker_store_dead_data_compactions_total",
        "Compactions that the store requested to reclaim space.",
    ),
    gauge(
        "esker_stores_with_full_disk",
        "1 while this node's store refuses data because its disk is full.",
    ),
    gauge(
        "esker_stores_with_slow_disk",
        "Stores of this node that shed leaders after a slow disk or a stall.",
    ),
    gauge("esker_store_damaged", "1 after this node found its data corrupt."),
    counter("esker_store_leaders_given_up_total", "Leaders shed after a slow disk or a stall."),
    // Regions.
    untyped("tikv_raftstore_region_count", "Replicas (region) and leaders (leader) on this store.")
        .sampled(),
    gauge("esker_regions_without_leader", "Replicas on this store that know no leader.").sampled(),
    counter(
        "esker_region_leader_changes_total",
        "Times that a replica on this node became its region's leader.",
    ),
    gauge("esker_regions_quiescent", "Quiescent replicas."),
    counter("esker_regions_woken_total", "Wake-ups of quiescent replicas."),
    counter("esker_region_splits_total", "Splits of regions.")
        .by(&[("reason", &["size", "load", "asked"])]),
    counter(
        "esker_regions_load_splits_skipped_total",
        "Hot regions whose load no split would divide.",
    ),
    counter(
        "esker_regions_moved_between_workers_total",
        "Regions moved to balance the worker threads.",
    ),
    counter("esker_region_checks_total", "Consistency checks, by their finding.")
        .by(&[("found", &["same", "missing", "differs", "damaged"])]),
    counter(
        "esker_region_replicas_damaged_total",
        "Replicas whose data differed from that of a majority.",
    )
    .by(&[("region", &[])]),
    counter(
        "esker_raft_peers_lost_entries_total",
        "Messages showing that a follower lost acknowledged entries.",
    ),
    counter(
        "esker_raft_messages_dropped_total",
        "Incoming Raft messages dropped under backpressure.",
    ),
    counter("esker_raft_messages_refused_total", "Incoming Raft messages refused as invalid."),
    // Network.
    summary("esker_transport_batch_messages", "Raft messages in each batch sent to another store."),
    counter("esker_transport_snapshot_bytes_total", "Bytes of snapshots sent."),
    counter("esker_transport_dropped_messages_total", "Raft messages that were not sent.")
        .by(&[("reason", &["full", "unreachable"])]),
    counter("esker_transport_connections_total", "Connections opened to other stores."),
    gauge(
        "esker_transport_peer_streams",
        "Open peer streams to other stores. Without one, messages go by gRPC.",
    ),
    counter("esker_transport_breaks_total", "Failures of connections to other stores."),
    gauge("esker_connections_open", "Incoming connections that are open."),
    counter("esker_connections_accepted_total", "Incoming connections accepted."),
    counter("esker_connections_refused_total", "Incoming connections refused.")
        .by(&[("reason", &["full", "descriptors", "error"])]),
    counter("esker_connections_dropped_total", "Incoming connections that this node closed.")
        .by(&[("reason", &["silent", "idle", "full", "stuck", "certificate"])]),
    gauge("esker_tls_plain_connections", "Open connections without TLS to a node that has TLS."),
    counter("esker_tls_plain_accepts_total", "Connections without TLS to a node that has TLS."),
    counter("esker_tls_refusals_total", "Connections refused before or in the TLS handshake.").by(
        &[(
            "reason",
            &[
                "plain",
                "no_certificate",
                "unknown_ca",
                "expired",
                "revoked",
                "no_role",
                "certificate",
                "alert",
                "handshake",
                "timeout",
            ],
        )],
    ),
    gauge("esker_tls_expiry_timestamp_seconds", "When the node's certificate or its CA expires.")
        .by(&[("certificate", &["node", "ca"])]),
    gauge("esker_tls_reload_failing", "1 while a changed TLS file cannot take effect."),
    counter("esker_auth_denied_total", "Calls refused for their caller's rights.")
        .by(&[("role", &["node", "admin", "client", "read-only", "monitor"])]),
    counter("esker_audit_lines_lost_total", "Lines that could not be written to the audit log."),
    // Every placement member.
    counter("esker_placement_requests_total", "Requests that this placement member has completed.")
        .by(&[("method", &[])]),
    counter(
        "esker_placement_request_errors_total",
        "Requests to this placement member that failed.",
    )
    .by(&[("method", &[])]),
    histogram(
        "esker_placement_request_duration_seconds",
        "Time from placement's receipt of a request to its response.",
    )
    .by(&[("method", &[])]),
    gauge("esker_placement_has_leader", "1 while this placement member knows a leader.").sampled(),
    gauge("esker_placement_is_leader", "1 while this placement member leads and serves.").sampled(),
    counter(
        "esker_placement_leader_changes_total",
        "Changes of placement's leader that this member has seen.",
    ),
    counter("esker_placement_operators_ended_total", "Operators that ended.").by(&[
        (
            "kind",
            &["replica", "place", "leader", "scatter", "merge", "admin", "region", "hot", "split"],
        ),
        ("end", &["done", "timeout", "cancelled"]),
    ]),
    histogram(
        "esker_placement_round_duration_seconds",
        "Time of one scheduling round, for which lookups wait.",
    ),
    counter("esker_placement_timestamps_total", "Timestamps issued."),
    counter("esker_placement_reports_refused_total", "Region heartbeats refused as invalid."),
    counter(
        "esker_placement_http_requests_refused_total",
        "HTTP requests to placement that were refused.",
    ),
    // Only placement's leader.
    gauge("esker_placement_regions", "Regions that placement's leader knows.").sampled(),
    gauge("esker_placement_stores", "Stores that placement's leader knows, tombstones included.")
        .sampled(),
    gauge("esker_placement_operators", "Operators that are running.").sampled(),
    gauge("esker_placement_unknown_ranges", "Key ranges without a known region, at most 256.")
        .sampled(),
    gauge("esker_placement_regions_leaderless", "Regions that no leader reports, at most 256.")
        .sampled(),
    gauge(
        "esker_placement_timestamps_ahead_seconds",
        "Lead of the timestamps over the leader's clock.",
    )
    .sampled(),
    gauge("esker_cluster_stores", "Stores in each state.").sampled(),
    gauge("esker_cluster_store_up", "1 while a store sends heartbeats and its data is intact.")
        .sampled(),
    gauge(
        "esker_cluster_regions_unavailable",
        "Regions without a leader or a live majority of voters.",
    )
    .sampled(),
    gauge(
        "esker_cluster_regions_under_replicated",
        "Available regions with fewer live replicas than they should have.",
    )
    .sampled(),
    gauge(
        "esker_gc_safe_point_age_seconds",
        "Age of the safe point or, before the first one, of the oldest history.",
    )
    .sampled(),
    gauge("esker_gc_lag_seconds", "How far the safe point is behind what the life time allows.")
        .sampled(),
    gauge("esker_backup_age_seconds", "Age of the snapshot of the last complete backup.").sampled(),
    gauge("esker_restores_unfinished", "Restores that are running or were interrupted.").sampled(),
    // etcd's API.
    counter("esker_etcd_requests_total", "Calls that etcd's clients have made to this member."),
    counter("esker_etcd_batches_total", "Batches that this member's sequencer has committed."),
    counter("esker_etcd_checkpoints_total", "Checkpoints of this member's sequencer."),
    gauge("esker_etcd_revision", "The current revision; 0 without a sequencer."),
    gauge("esker_etcd_leases", "Leases that the sequencer holds."),
    gauge("esker_etcd_watches", "Watches that the sequencer serves."),
    // The node and its process.
    gauge("esker_build_info", "Always 1; the labels name the version and commit.").sampled(),
    gauge("esker_node_ready", "1 while /readyz reports the node as ready.").sampled(),
    counter("process_cpu_seconds_total", "Processor time of the process, user and system.")
        .sampled(),
    gauge("process_resident_memory_bytes", "Resident memory of the process.").sampled(),
    gauge("process_virtual_memory_bytes", "Virtual memory of the process.").sampled(),
    gauge("process_threads", "Threads of the process.").sampled(),
    gauge("process_open_fds", "File descriptors that the process has open.").sampled(),
    gauge("process_max_fds", "File descriptors that the process may have open.").sampled(),
    gauge("process_start_time_seconds", "Start of the process, in seconds since 1970.").sampled(),
];
