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
    pub text: &'static str,
}

/// The metrics of one component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    pub title: &'static str,
    pub metrics: &'static [Metric],
}

macro_rules! parts {
    ($($title:literal { $($kind:ident $name:ident($($label:ident)*) $text:literal;)* })*) => {
        &[$(Part {
            title: $title,
            metrics: &[$(Metric {
                name: stringify!($name),
                kind: Kind::$kind,
                labels: &[$(stringify!($label)),*],
                text: $text,
            }),*],
        }),*]
    };
}

/// All metrics, in data flow order.
pub const PARTS: &[Part] = parts! {
    "Sources and slots" {
        Gauge pgcapture_slot_state(source slot state)
            "1 for the state that the source is in, told by the node that owns it.";
        Gauge pgcapture_slot_lag_bytes(source slot) "WAL that the server has written and the log does not hold.";
        Gauge pgcapture_slot_lag_seconds(source slot)
            "Age of the newest durable transaction while there is a lag, else 0.";
        Gauge pgcapture_slot_received_lsn_bytes(source slot) "Position up to which WAL was received.";
        Gauge pgcapture_slot_confirmed_lsn_bytes(source slot) "Position up to which PostgreSQL may let go of WAL.";
        Gauge pgcapture_slot_wal_retained_bytes(source slot) "WAL that PostgreSQL keeps for the slot.";
        Gauge pgcapture_slot_wal_guard_bytes(source slot) "How much it may keep (`wal_guard`).";
        Gauge pgcapture_slot_wal_seconds_to_guard(source slot)
            "Time until it keeps so much, as it grows now; infinite when it does not.";
        Counter pgcapture_slot_let_go_total(source) "How often the slot was let go at that limit.";
        Gauge pgcapture_slot_epoch(source slot)
            "Number of the right to read the slot; it grows when another node takes the source.";
        Counter pgcapture_slot_reconnects_total(source reason)
            "How often reading ended and was begun anew, by the error's code.";
        Counter pgcapture_gaps_total(source reason) "Gaps that were declared.";
        Gauge pgcapture_gap_open(source slot) "Gaps without an end.";
        Gauge pgcapture_source_tables_captured(source) "Tables that are captured.";
        Gauge pgcapture_source_tables_left_out(source)
            "Tables that match the patterns and are not captured; `pgcapture source show` says why.";
        Gauge pgcapture_source_warning(source code) "1 while the warning of this code stands.";
        Counter pgcapture_catch_up_failures_total(source reason)
            "How often a backlog could not be read by COPY and was followed instead.";
        Gauge pgcapture_source_reader(source reader) "1 for the reader that is at work: log or slot.";
        Counter pgcapture_reader_handovers_total(source reason)
            "How often the log reader has handed over to the slot: calm, slower, doubt, unavailable.";
        Gauge pgcapture_reader_verified_bytes(source)
            "Bytes of the log reader's messages that were found equal to pgoutput's since the agent started.";
        Counter pgcapture_decode_rows_total(source op) "Changes that were decoded.";
        Counter pgcapture_decode_bytes_total(source) "Bytes of these changes.";
        Counter pgcapture_decode_transactions_total(source) "Transactions that were decoded.";
        Histogram pgcapture_decode_batch_entries(source) "Entries in a batch.";
    }
    "The log" {
        Gauge pgcapture_log_bytes(source) "Size on disk.";
        Gauge pgcapture_log_durable_lsn_bytes(source) "Position up to which the log is durable.";
        Gauge pgcapture_log_oldest_event_timestamp_seconds(source) "Commit time of the oldest entry.";
        Histogram pgcapture_log_append_duration_seconds(source) "Time until what was accepted is durable.";
        Histogram pgcapture_log_fsync_duration_seconds(source) "Time of one sync.";
        Counter pgcapture_log_dedup_dropped_total(source)
            "Entries that were read again after a new start and are in the log already.";
        Counter pgcapture_log_fenced_appends_total(source) "Writes of a former owner that were refused.";
        Counter pgcapture_log_corruptions_total(source) "Damage that was found.";
    }
    "Consumers" {
        Gauge pgcapture_sessions(state) "Open streams: `active`, or `standby` behind an ordered one.";
        Counter pgcapture_session_opens_total(result) "Streams that were opened: `ok` or the code of the error.";
        Gauge pgcapture_consumer_lag_bytes(stream consumer) "How far a consumer is behind the log.";
        Gauge pgcapture_consumer_lag_seconds(stream consumer) "The same in time; no number when nobody knows.";
        Gauge pgcapture_consumer_unacked_events(stream consumer) "Messages that were delivered and not acknowledged.";
        Counter pgcapture_delivered_events_total(stream consumer) "Messages that were sent.";
        Counter pgcapture_delivered_bytes_total(stream consumer) "Bytes of these messages.";
        Counter pgcapture_acked_events_total(stream consumer) "Messages that were acknowledged.";
        Counter pgcapture_redelivered_events_total(stream consumer cause) "Messages that were given out again.";
        Histogram pgcapture_event_latency_seconds(stage)
            "Time since the commit when a change was decoded (`decode`), durable (`log`) and sent (`deliver`).";
        Counter pgcapture_cursor_save_errors_total() "How often positions of consumers could not be saved.";
    }
    "Existing rows" {
        Gauge pgcapture_dumps(state) "Dumps that are remembered, by state.";
        Gauge pgcapture_dump_progress_ratio(stream consumer)
            "Finished part of the open dumps of a consumer, by pages; 1 when none is open.";
        Counter pgcapture_dump_rows_total() "Existing rows that consumers have acknowledged, in finished ranges.";
        Counter pgcapture_dump_bytes_total() "Encoded bytes of these rows.";
        Counter pgcapture_dump_chunks_total(result)
            "Ranges that ended, by how: finished, or why they were given back.";
        Histogram pgcapture_dump_chunk_duration_seconds()
            "Time from handing a range out to its last acknowledgement.";
        Counter pgcapture_dump_rows_delivered_total(stream consumer)
            "Existing rows that were sent to consumers, repeated ones included.";
        Counter pgcapture_dump_bytes_delivered_total(stream consumer) "Bytes of these rows.";
        Counter pgcapture_dump_ranges_given_up_total(stream consumer reason)
            "Ranges that a consumer's node gave back.";
        Histogram pgcapture_dump_hold_seconds() "Time for which a range held back the changes that follow it.";
        Gauge pgcapture_dump_reading_ranges(replica) "Ranges that this node is reading, by replica.";
        Counter pgcapture_dump_rows_read_total(replica)
            "Existing rows that this node has read, by replica, for consumers of any node.";
        Counter pgcapture_dump_bytes_read_total(replica) "Encoded bytes of these rows.";
        Gauge pgcapture_dump_node_ranges(node)
            "Ranges that each node is reading, as the node that leads has handed them out.";
        Counter pgcapture_dump_node_chunks_total(node)
            "Ranges that this node has handed out while it led, by the node that reads them.";
        Gauge pgcapture_replica_lag_seconds(replica) "How far a replica is behind its source.";
        Counter pgcapture_replica_applied_changes_total(replica)
            "Changes that were written to a replica that follows.";
        Counter pgcapture_replica_conflicts_total(replica)
            "Changes that did not fit a replica that follows, and were skipped or overwrote a row.";
        Gauge pgcapture_replica_busy_ratio(replica) "Ranges read from a replica, of those that may be.";
        Gauge pgcapture_replica_nodes(replica)
            "Nodes that may read from a replica now, as the node that leads knows.";
    }
    "The node and its cluster" {
        Gauge pgcapture_node_up() "1 while the node answers.";
        Gauge pgcapture_node_ready() "1 while the node takes sessions.";
        Gauge pgcapture_build_info(version commit) "1, with the version and the Git commit.";
        Gauge pgcapture_raft_applied_index()
            "Last entry of the common log that this node has applied: it grows with all that the cluster agrees on.";
        Gauge pgcapture_raft_state_bytes()
            "Encoded size of the agreed state, without cursors and dumps, as it was written last.";
        Gauge pgcapture_certificate_expires_timestamp_seconds(certificate)
            "When the certificate of the `node`, or of the `authority`, ends.";
        Counter pgcapture_auth_failures_total(reason)
            "Calls that were refused: for their `certificate`, `token` or `role`.";
        Counter pgcapture_actor_restarts_total(actor)
            "Parts of the program that ended unexpectedly and were started anew.";
        Gauge process_resident_memory_bytes() "Memory of the process.";
        Gauge process_cpu_seconds_total() "Processor time of the process.";
        Gauge process_open_fds() "Open files of the process.";
    }
};
