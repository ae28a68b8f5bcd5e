//! View of a source and its replication slot.

use std::{collections::BTreeMap, time::Duration};

use pgcapture_engine::{cluster::READER_OPTION, log::backend::LogBackend, lsn::Lsn};
use pgcapture_proto::admin::v1::{Failover, Source, SourceStatus, WalOutlook};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{check::CheckView, diagnostic::DiagnosticView};

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SourceView {
    pub name: String,
    pub stream: String,
    pub state: String,
    pub url: String,
    pub slot: String,
    pub publication: String,
    pub log: String,
    pub tables: Vec<String>,
    pub exclude: Vec<String>,
    pub paused: bool,
    pub epoch: u64,
    pub owner: String,
    pub last_failover: Option<FailoverView>,
    pub received_lsn: String,
    pub durable_lsn: String,
    pub confirmed_lsn: String,
    pub server_end_lsn: String,
    pub lag_bytes: u64,
    pub lag_seconds: f64,
    pub wal_retained_bytes: u64,
    pub wal_budget: Option<WalBudgetView>,
    pub source_temp_bytes_max: u64,
    pub rows: u64,
    pub transactions: u64,
    pub rebuilds: u64,
    pub trouble: Option<DiagnosticView>,
    pub gaps: Vec<GapView>,
    pub replicas: Vec<String>,
    pub warnings: Vec<DiagnosticView>,
    /// Filled in by `source show`. A source listing has only the table count.
    pub captured_tables: Vec<String>,
    pub tables_left_out: Vec<UncapturedTableView>,
    /// The recorder that captures DDL. Empty if DDL is not captured.
    pub ddl: String,
    /// The active reader: `log` (the WAL reader) or `slot`. Empty if nothing is decoding.
    pub reader: String,
    pub reader_reason: String,
    /// The source options that are set.
    pub options: BTreeMap<String, String>,
    #[serde(skip)]
    pub status: SourceStatus,
}

pub fn name_of(source: &Source) -> &str {
    source.definition.as_ref().map_or("", |it| &it.name)
}

pub fn stream_of(source: &Source) -> &str {
    source.definition.as_ref().map_or("", |it| &it.stream)
}

/// Retained WAL relative to its limit.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct WalBudgetView {
    pub level: String,
    pub limit_bytes: u64,
    pub seconds_to_limit: Option<u64>,
    pub alert_percent: u32,
    pub policy: String,
}

impl From<WalOutlook> for WalBudgetView {
    fn from(forecast: WalOutlook) -> Self {
        Self {
            level: forecast.level,
            limit_bytes: forecast.limit_bytes,
            seconds_to_limit: forecast.seconds_to_limit,
            alert_percent: forecast.alert_percent,
            policy: forecast.policy,
        }
    }
}

/// A table that matches the patterns but is not captured.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UncapturedTableView {
    pub table: String,
    pub reason: String,
    pub next: String,
}

/// The most recent failover of the source to another node.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FailoverView {
    /// Microseconds since the Unix epoch.
    pub at: i64,
    pub from: String,
    pub to: String,
    pub took_seconds: f64,
}

impl From<Failover> for FailoverView {
    fn from(failover: Failover) -> Self {
        let took = Duration::from_micros(failover.took_micros.unsigned_abs());
        Self {
            at: failover.at,
            from: failover.from,
            to: failover.to,
            took_seconds: took.as_secs_f64(),
        }
    }
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct GapView {
    pub from_lsn: String,
    pub to_lsn: Option<String>,
    pub reason: String,
}

impl From<Source> for SourceView {
    fn from(source: Source) -> Self {
        let definition = source.definition.unwrap_or_default();
        let status = source.status.unwrap_or_default();
        let tables = status.tables.clone().unwrap_or_default();
        let lsn = |lsn| Lsn(lsn).to_string();
        // An older node reports this option only in its own field.
        let reader = Some(definition.reader).filter(|it| !it.is_empty());
        let reader = reader.map(|it| (READER_OPTION.to_owned(), it));
        Self {
            name: definition.name,
            stream: definition.stream,
            state: status.state.clone(),
            url: definition.url,
            slot: definition.slot,
            publication: definition.publication,
            // An older node supports only the embedded backend and leaves this field empty.
            log: match definition.log {
                log if log.is_empty() => LogBackend::Embedded.to_string(),
                log => log,
            },
            tables: definition.tables,
            exclude: definition.exclude,
            paused: source.paused,
            epoch: source.epoch,
            owner: source.owner,
            last_failover: source.last_failover.map(FailoverView::from),
            received_lsn: lsn(status.received_lsn),
            durable_lsn: lsn(status.durable_lsn),
            confirmed_lsn: lsn(status.confirmed_lsn),
            server_end_lsn: lsn(status.server_end_lsn),
            lag_bytes: status.lag_bytes,
            lag_seconds: Duration::from_micros(status.lag_micros.unsigned_abs()).as_secs_f64(),
            wal_retained_bytes: status.wal_retained_bytes,
            wal_budget: status.wal.clone().map(WalBudgetView::from),
            source_temp_bytes_max: status.source_temp_bytes_max,
            rows: status.row_count,
            transactions: status.transaction_count,
            rebuilds: status.rebuild_count,
            trouble: status.trouble.clone().map(DiagnosticView::from),
            gaps: source
                .gaps
                .into_iter()
                .map(|gap| GapView {
                    from_lsn: lsn(gap.from_lsn),
                    to_lsn: (gap.to_lsn != 0).then(|| lsn(gap.to_lsn)),
                    reason: gap.reason,
                })
                .collect(),
            replicas: source.replicas,
            warnings: status.warnings.iter().cloned().map(Into::into).collect(),
            captured_tables: tables.captured,
            tables_left_out: tables
                .left_out
                .into_iter()
                .map(|table| UncapturedTableView {
                    table: table.table,
                    reason: table.reason,
                    next: table.next,
                })
                .collect(),
            ddl: tables.ddl,
            reader: status.reader.clone(),
            reader_reason: status.reader_reason.clone(),
            options: reader.into_iter().chain(definition.options).collect(),
            status,
        }
    }
}

/// Result of `source add --dry-run`.
#[derive(Clone, Debug, Serialize)]
pub struct AddPlanView {
    pub checks: Vec<CheckView>,
    pub sql: Vec<String>,
    pub tables: Vec<String>,
}

/// Result of `source set --dry-run`.
#[derive(Clone, Debug, Serialize)]
pub struct ChangePlanView {
    pub checks: Vec<CheckView>,
    pub changes: Vec<String>,
    pub sql: Vec<String>,
}
