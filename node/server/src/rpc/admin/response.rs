//! Builds admin API responses from the node's internal values.

use std::{collections::BTreeMap, time::Duration};

use pgcapture_actors::{
    agent::{self, AgentState},
    clock,
    log::{LogExtent, LogHealth},
    postgres::catalog,
};
use pgcapture_cluster::logs::Logs;
use pgcapture_config::check::{self, CheckSeverity};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{self, SourceRecord},
    lsn::PgTime,
};
use pgcapture_proto::admin::v1::{
    CapturedTables, ChangeSourceResponse, Check, Gap, OpenTransaction, Position, Source,
    SourceDefinition, SourcePlan, SourceStatus, Stream, TableLeftOut, Trouble, check::Severity,
};

use super::{definition, wal};
use crate::{
    rpc::micros,
    sources::{self, Changed, Definition, Sources},
};

/// Builds a source with the status of its agent.
pub(in crate::rpc) fn source(
    sources: &Sources,
    state: &cluster::State,
    source: &SourceRecord,
) -> Source {
    let (word, agent) = sources.status(source);
    let wal = wal::outlook(sources.guard_of(state, &source.name), &agent);
    let lag_micros = micros(sources::lag(&agent));
    let (read_delay, store_delay) = delays(&agent);
    let oldest = agent.oldest_transaction.as_deref();
    let status = SourceStatus {
        read_delay_micros: read_delay.map(|it| micros(it).unsigned_abs()),
        store_delay_micros: micros(store_delay).unsigned_abs(),
        oldest_transaction: oldest.map(|it| open_transaction(&it.transaction)),
        oldest_transaction_began_at: oldest.map_or(0, |it| it.began_at.unix_micros()),
        state: word.to_owned(),
        received_lsn: agent.received_lsn.0,
        durable_lsn: agent.durable_lsn.0,
        confirmed_lsn: agent.confirmed_lsn.0,
        server_end_lsn: agent.server_end_lsn.0,
        lag_bytes: sources::lag_bytes(&agent),
        lag_micros,
        wal_retained_bytes: agent.wal_retained_bytes,
        source_temp_bytes_max: agent.source_temp_bytes_max,
        row_count: agent.row_count,
        transaction_count: agent.transaction_count,
        rebuild_count: agent.rebuild_count,
        trouble: agent.diagnostic.map(diagnostic),
        commit_time: unix_micros(agent.commit_time),
        wal,
        warnings: agent.warnings.into_iter().map(diagnostic).collect(),
        tables: agent.tables.as_deref().map(tables),
        reader: agent.reader.name.to_owned(),
        reader_reason: agent.reader.reason,
    };
    let gaps = state.gaps(&source.name);
    Source {
        definition: Some(definition::to_proto(
            source,
            state.source_options(&source.name),
        )),
        paused: source.paused,
        epoch: source.epoch.0,
        created_at: unix_micros(source.created_at),
        status: Some(status),
        gaps: gaps.iter().map(gap).collect(),
        replicas: state
            .replicas_of(&source.name)
            .map(|replica| replica.name.clone())
            .collect(),
        owner: state.owner(&source.name).unwrap_or_default().to_owned(),
        // Filled in by the caller, which has the event history.
        last_failover: None,
        on_gap: source.on_gap.as_str().to_owned(),
    }
}

/// Returns the delays from commit to reader, and from reader to change log.
fn delays(agent: &agent::AgentStatus) -> (Option<Duration>, Duration) {
    let now = clock::now();
    // A reader that is not connected may have a backlog of any size.
    let is_connected = matches!(agent.state, AgentState::Following | AgentState::CatchingUp);
    let server_end = is_connected.then_some(agent.server_end_lsn);
    (
        agent.delays.read_delay(server_end, now),
        agent.delays.store_delay(agent.durable_lsn, now),
    )
}

pub(super) fn open_transaction(open: &catalog::OpenTransaction) -> OpenTransaction {
    OpenTransaction {
        text: open.to_string(),
        end: open.end_sql(),
    }
}

pub(in crate::rpc) fn diagnostic(diagnostic: agent::Diagnostic) -> Trouble {
    Trouble {
        code: diagnostic.code.to_owned(),
        text: diagnostic.text,
        next: diagnostic.next,
    }
}

fn tables(list: &agent::TableList) -> CapturedTables {
    let left_out = list.left_out.iter().map(|table| TableLeftOut {
        table: table.table.clone(),
        reason: table.reason.clone(),
        next: table.next.clone(),
    });
    let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
    CapturedTables {
        captured: list.captured.clone(),
        captured_count: count(list.captured.len()),
        left_out: left_out.collect(),
        left_out_count: count(list.left_out.len()),
        ddl: list.ddl.as_str().to_owned(),
    }
}

/// Keeps only the table counts, so that the size of a source list does not grow with the number of
/// tables.
pub(in crate::rpc) fn without_tables(mut source: Source) -> Source {
    let status = source.status.as_mut();
    if let Some(tables) = status.and_then(|status| status.tables.as_mut()) {
        tables.captured.clear();
        tables.left_out.clear();
    }
    source
}

fn gap(gap: &cluster::Gap) -> Gap {
    Gap {
        from_lsn: gap.from.0,
        to_lsn: gap.to.map_or(0, |lsn| lsn.0),
        reason: gap.reason.clone(),
        declared_at: unix_micros(gap.declared_at),
    }
}

/// Builds the checks and actions that adding a source would run.
pub(in crate::rpc) fn plan(requested: &Definition, plan: sources::SourcePlan) -> SourcePlan {
    SourcePlan {
        checks: plan.checks.into_iter().map(check).collect(),
        sql: plan.sql,
        tables: plan.tables,
        ddl: requested.ddl().as_str().to_owned(),
        estimated_micros: micros(plan.estimate),
        definition: Some(SourceDefinition {
            tables: plan.patterns,
            plugin: requested.plugin().to_owned(),
            ..definition::to_proto(requested, requested.options.clone())
        }),
    }
}

/// Builds the result of a source change or of its dry run.
pub(super) fn changed(changed: Changed, source: Option<Source>) -> ChangeSourceResponse {
    let checks = changed.plan.checks.into_iter().map(check);
    ChangeSourceResponse {
        checks: checks.collect(),
        sql: changed.plan.sql,
        changes: changed.lines,
        source,
        supports_options: true,
    }
}

pub(in crate::rpc) fn check(check: check::Check) -> Check {
    let severity = match check.severity {
        CheckSeverity::Ok => Severity::Ok,
        CheckSeverity::Note => Severity::Note,
        CheckSeverity::Warning => Severity::Warning,
        CheckSeverity::Error => Severity::Error,
    };
    Check {
        severity: severity.into(),
        code: check.code.into_owned(),
        text: check.text,
        next: check.next,
    }
}

/// Builds a stream with the extent and health of its change log.
pub(in crate::rpc) fn stream(
    logs: &Logs,
    source: &cluster::Source,
    consumer_counts: &BTreeMap<String, u32>,
) -> Stream {
    let log = logs.get(&source.name);
    let extent = log
        .as_ref()
        .map_or_else(LogExtent::default, |log| log.extent());
    let (health, health_reason) = match log.map(|log| log.health().borrow().clone()) {
        Some(LogHealth::Writable) => ("writable", String::new()),
        Some(LogHealth::Blocked { reason }) => ("blocked", reason),
        Some(LogHealth::Failed { reason }) => ("failed", reason),
        None => (
            "closed",
            "the change log is not open; see `pgcapture source ls`".to_owned(),
        ),
    };
    Stream {
        name: source.stream.clone(),
        source: source.name.clone(),
        earliest: extent.earliest.map(position),
        earliest_time: unix_micros(extent.earliest_time),
        last: extent.tail.last.map(position),
        last_time: unix_micros(extent.tail.commit_time),
        bytes: extent.bytes,
        segments: extent.segments,
        health: health.to_owned(),
        health_reason,
        epoch: extent.tail.epoch.0,
        consumer_count: consumer_counts.get(&source.stream).copied().unwrap_or(0),
    }
}

pub(in crate::rpc) const fn position(checkpoint: Checkpoint) -> Position {
    Position {
        lsn: checkpoint.lsn.0,
        seq: checkpoint.seq,
    }
}

/// Converts to Unix microseconds. Zero means unknown and stays zero.
pub(in crate::rpc) const fn unix_micros(time: PgTime) -> i64 {
    if time.0 == 0 { 0 } else { time.unix_micros() }
}
