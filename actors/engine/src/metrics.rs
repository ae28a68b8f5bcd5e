//! The catalog of all metrics with their descriptions.
//!
//! The help text of `/metrics` and `docs/reference/metrics.md` come from this catalog. The metrics
//! are recorded elsewhere, and a tidy test checks that the names match. Metric names and labels are
//! stable.

/// The Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only increases during the life of the process.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// Counts samples in buckets.
    Histogram,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    /// Label names.
    pub labels: &'static [&'static str],
    /// The help text.
    pub help: &'static str,
}

/// The metrics of one component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricGroup {
    pub title: &'static str,
    pub metrics: &'static [Metric],
}

macro_rules! parts {
    ($($title:literal { $($kind:ident $name:ident($($label:ident)*) $help:literal;)* })*) => {
        &[$(MetricGroup {
            title: $title,
            metrics: &[$(Metric {
                name: stringify!($name),
                kind: Kind::$kind,
                labels: &[$(stringify!($label)),*],
                help: $help,
            }),*],
        }),*]
    };
}

/// All metrics, in data flow order.
pub const GROUPS: &[MetricGroup] = parts! {
    "Sources and slots" {
        Gauge pgcapture_slot_state(source slot state)
            "1 for the source's current state, reported by the node that owns the source.";
        Gauge pgcapture_slot_lag_bytes(source slot) "Bytes of WAL that the server has written but that are \
             not yet in the change log.";
        Gauge pgcapture_slot_lag_seconds(source slot)
            "Time since the change log last had every committed change, at most; 0 without a lag.";
        Gauge pgcapture_slot_received_lsn_bytes(source slot) "LSN up to which WAL has been received.";
        Gauge pgcapture_slot_confirmed_lsn_bytes(source slot) "LSN confirmed to PostgreSQL, which may remove \
             the WAL before it.";
        Gauge pgcapture_slot_wal_retained_bytes(source slot) "Bytes of WAL that PostgreSQL retains for the \
             slot.";
        Gauge pgcapture_slot_wal_guard_bytes(source slot) "Limit on the WAL retained for the slot \
             (`wal_guard`).";
        Gauge pgcapture_slot_wal_seconds_to_guard(source slot)
            "Estimated time until retained WAL reaches the limit at its current growth rate; infinite if it \
             is not growing.";
        Counter pgcapture_slot_let_go_total(source) "Number of times the slot was forcibly advanced because \
             retained WAL reached the limit.";
        Gauge pgcapture_slot_epoch(source slot)
            "Epoch of the lease on the slot. It increases when another node takes over the source.";
        Counter pgcapture_slot_reconnects_total(source reason)
            "Number of times reading the slot failed and was restarted, by error code.";
        Counter pgcapture_gaps_total(source reason) "Number of gaps declared.";
        Gauge pgcapture_gap_open(source slot) "Number of open gaps, which have no end position yet.";
        Gauge pgcapture_source_tables_captured(source) "Number of captured tables.";
        Gauge pgcapture_source_tables_left_out(source)
            "Number of tables that match the patterns but are not captured; `pgcapture source show` gives \
             the reasons.";
        Gauge pgcapture_source_warning(source code) "1 while the warning with this code is active.";
        Counter pgcapture_catch_up_failures_total(source reason)
            "Number of times a backlog could not be read by COPY and was streamed instead.";
        Gauge pgcapture_source_reader(source reader) "1 for the reader in use: `log` (the WAL reader) or \
             `slot`.";
        Counter pgcapture_reader_handovers_total(source reason)
            "Number of handovers from the WAL reader to the slot, by reason: `calm`, `slower`, `doubt` or \
             `unavailable`.";
        Gauge pgcapture_reader_verified_bytes(source)
            "Bytes of WAL reader messages verified as identical to pgoutput's since the agent started.";
        Counter pgcapture_decode_rows_total(source op) "Number of changes decoded.";
        Counter pgcapture_decode_bytes_total(source) "Bytes of changes decoded.";
        Counter pgcapture_decode_transactions_total(source) "Number of transactions decoded.";
        Histogram pgcapture_decode_batch_entries(source) "Number of entries per batch.";
    }
    "Change log" {
        Gauge pgcapture_log_bytes(source) "Size of the change log on disk.";
        Gauge pgcapture_log_durable_lsn_bytes(source) "LSN up to which the change log is durable.";
        Gauge pgcapture_log_oldest_event_timestamp_seconds(source) "Commit time of the oldest entry in the \
             change log.";
        Histogram pgcapture_log_append_duration_seconds(source) "Time from accepting an append until it is \
             durable.";
        Histogram pgcapture_log_fsync_duration_seconds(source) "Duration of one fsync.";
        Counter pgcapture_log_dedup_dropped_total(source)
            "Number of entries read again after a restart and dropped because they were already in the \
             change log.";
        Counter pgcapture_log_fenced_appends_total(source) "Number of appends rejected because they came \
             from a former owner.";
        Counter pgcapture_log_corruptions_total(source) "Number of times corruption was detected in the \
             change log.";
    }
    "Consumers" {
        Gauge pgcapture_sessions(state) "Number of open sessions, by state: `active`, or `standby` while \
             waiting behind an ordered session.";
        Counter pgcapture_session_opens_total(result) "Number of attempts to open a session, by result: `ok` \
             or the error code.";
        Gauge pgcapture_consumer_lag_bytes(stream consumer) "Consumer lag behind the end of the change log, \
             in bytes of WAL. While a consumer has changes from before a cutover or rollback to read, it compares \
             the LSNs of two servers, and shows only that there is a lag.";
        Gauge pgcapture_consumer_lag_seconds(stream consumer) "Consumer lag behind the end of the change \
             log, in seconds. For a stopped consumer, the age of its oldest pending change. NaN if unknown.";
        Gauge pgcapture_consumer_last_seen_timestamp_seconds(stream consumer)
            "When this node last served a session of the consumer. Take the maximum over all nodes.";
        Gauge pgcapture_consumer_overtaken(stream consumer)
            "1 while the change log no longer has changes that a stopped consumer has not acknowledged.";
        Gauge pgcapture_consumer_unacked_events(stream consumer) "Number of messages delivered but not yet \
             acknowledged.";
        Counter pgcapture_delivered_events_total(stream consumer) "Number of messages delivered.";
        Counter pgcapture_delivered_bytes_total(stream consumer) "Bytes of messages delivered.";
        Counter pgcapture_acked_events_total(stream consumer) "Number of messages acknowledged.";
        Counter pgcapture_redelivered_events_total(stream consumer cause) "Number of messages redelivered.";
        Histogram pgcapture_event_latency_seconds(stage)
            "Time from commit until a change is decoded (`decode`), durable (`log`) or sent (`deliver`).";
        Counter pgcapture_cursor_save_errors_total() "Number of failures to save consumers' committed \
             positions.";
    }
    "Dumps" {
        Gauge pgcapture_dumps(state) "Number of dumps on record, by state.";
        Gauge pgcapture_dump_progress_ratio(stream consumer)
            "Fraction of pages completed in a consumer's unfinished dumps; 1 if there are none.";
        Counter pgcapture_dump_rows_total() "Number of dump rows that consumers have acknowledged, in \
             finished ranges.";
        Counter pgcapture_dump_bytes_total() "Encoded bytes of dump rows that consumers have acknowledged, \
             in finished ranges.";
        Counter pgcapture_dump_chunks_total(result)
            "Number of dump ranges that ended, by result: `finished`, or the reason they were returned \
             unfinished.";
        Histogram pgcapture_dump_chunk_duration_seconds()
            "Time from assigning a dump range until its last acknowledgement.";
        Counter pgcapture_dump_rows_delivered_total(stream consumer)
            "Number of dump rows delivered to consumers, including redeliveries.";
        Counter pgcapture_dump_bytes_delivered_total(stream consumer) "Bytes of dump rows delivered to \
             consumers, including redeliveries.";
        Counter pgcapture_dump_ranges_given_up_total(stream consumer reason)
            "Number of dump ranges that a consumer's node returned unfinished.";
        Histogram pgcapture_dump_hold_seconds() "Time for which a dump range delayed the changes that follow \
             it.";
        Gauge pgcapture_dump_reading_ranges(replica) "Number of dump ranges that this node is reading, by \
             replica.";
        Counter pgcapture_dump_rows_read_total(replica)
            "Number of dump rows that this node has read for consumers on any node, by replica.";
        Counter pgcapture_dump_bytes_read_total(replica) "Encoded bytes of dump rows that this node has \
             read, by replica.";
        Gauge pgcapture_dump_node_ranges(node)
            "Number of dump ranges that each node is reading, as assigned by the leader.";
        Counter pgcapture_dump_node_chunks_total(node)
            "Number of dump ranges that this node assigned while it was the leader, by reading node.";
        Gauge pgcapture_replica_lag_seconds(replica) "Replica lag. For a logical replica it starts at the change log, and omits any delay of capture.";
        Gauge pgcapture_replica_state(replica source state) "1 for a logical replica's current state and 0 for \
             the others, reported by the node that owns its source.";
        Gauge pgcapture_replica_may_differ(replica source) "1 while a logical replica applies changes but warns that \
             it differs or may differ from its source, and otherwise 0. Reported by the node that owns its source.";
        Counter pgcapture_replica_applied_changes_total(replica)
            "Number of changes applied to a logical replica.";
        Counter pgcapture_replica_conflicts_total(replica)
            "Number of changes that conflicted on a logical replica and were skipped or overwrote a row.";
        Gauge pgcapture_replica_busy_ratio(replica) "Dump ranges being read from a replica, as a fraction of \
             the maximum allowed.";
        Gauge pgcapture_replica_nodes(replica)
            "Number of nodes that may currently read from a replica, according to the leader.";
    }
    "Sinks" {
        Gauge pgcapture_sink_state(sink source state)
            "1 for the sink's current state and 0 for the others, reported by the node that owns its source.";
        Gauge pgcapture_sink_lag_seconds(sink source)
            "Age of the oldest change that the sink has received and not yet written; 0 if there is none.";
        Gauge pgcapture_sink_stale_tables(sink source)
            "Number of tables that need a resync. A resync of all tables counts as 1.";
        Counter pgcapture_sink_rows_total(sink source) "Number of rows written since the sink last started.";
        Counter pgcapture_sink_dead_letters_total(sink source)
            "Number of dead letters written since the sink last started.";
        Counter pgcapture_sink_errors_total(sink source) "Number of errors since the sink last started.";
    }
    "Node and cluster" {
        Gauge pgcapture_node_up() "1 while the node is up.";
        Gauge pgcapture_node_ready() "1 while the node accepts sessions.";
        Gauge pgcapture_build_info(version commit) "Always 1; the labels give the version and the Git commit.";
        Gauge pgcapture_raft_has_leader() "1 while this node knows a Raft leader.";
        Gauge pgcapture_raft_is_leader() "1 while this node is the Raft leader and has a quorum.";
        Gauge pgcapture_raft_term() "The Raft term, which increases with every election.";
        Gauge pgcapture_cluster_member_up(member role)
            "1 while a node sends heartbeats, otherwise 0. Only the leader reports it.";
        Gauge pgcapture_raft_applied_index()
            "Index of the last Raft log entry that this node has applied. It increases with every committed \
             change to the cluster state.";
        Gauge pgcapture_raft_state_bytes()
            "Encoded size of the cluster state when it was last written, excluding committed positions and \
             dumps.";
        Gauge pgcapture_certificate_expires_timestamp_seconds(certificate)
            "Expiry time of the node's certificate (`node`) or the CA certificate (`authority`).";
        Counter pgcapture_auth_failures_total(reason)
            "Number of calls rejected by authentication or authorization, by reason: `certificate`, `token` \
             or `role`.";
        Counter pgcapture_actor_restarts_total(actor)
            "Number of times an internal component (actor) ended unexpectedly and was restarted.";
        Gauge pgcapture_memory_limit_bytes() "The node's memory limit (`limits.memory`).";
        Gauge pgcapture_memory_reserved_bytes()
            "Bytes of rows that the node holds for its change logs and consumers.";
        Counter pgcapture_memory_waits_total()
            "Number of times a change log read for a consumer had to wait for memory.";
        Counter pgcapture_memory_evictions_total()
            "Number of stalled sessions (`PGC-G23`), sinks and logical replicas that were interrupted to free memory.";
        Gauge pgcapture_data_dir_size_bytes() "Size of the file system that holds the data directory.";
        Gauge pgcapture_data_dir_free_bytes()
            "Space on the file system of the data directory that is available to the node.";
        Gauge process_resident_memory_bytes() "Resident memory of the process.";
        Counter process_cpu_seconds_total() "CPU time used by the process.";
        Gauge process_open_fds() "Number of file descriptors that the process has open.";
    }
};
