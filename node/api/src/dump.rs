//! View of a dump.

use std::time::Duration;

use pgcapture_proto::admin::v1::{Dump, DumpProgress, DumpReading, DumpTable, PageRange};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{diagnostic::DiagnosticView, stream::time_text};

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DumpView {
    pub id: String,
    pub uri: String,
    pub source: String,
    pub state: String,
    pub tables: Vec<String>,
    pub pages: Option<String>,
    pub rows: u64,
    pub bytes: u64,
    pub row_estimate: u64,
    pub pages_done: u64,
    pub pages_total: u64,
    pub ranges_finished: u64,
    pub ranges_running: u64,
    pub ranges_waiting: u64,
    pub retries: u64,
    pub rows_per_second: u64,
    pub bytes_per_second: u64,
    pub eta_seconds: Option<f64>,
    pub progress_ratio: f64,
    pub waiting_for: Option<String>,
    pub parallel: u32,
    pub rate_limit: u64,
    pub priority: i32,
    pub cool_down_seconds: f64,
    pub created_at: Option<String>,
    pub ended_at: Option<String>,
    pub table_progress: Vec<TableView>,
    pub reading: Vec<ReadingView>,
    pub waiting: Vec<RetryView>,
    pub trouble: Option<DiagnosticView>,
    #[serde(skip)]
    pub took: Option<Duration>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TableView {
    pub schema: String,
    pub table: String,
    pub label: String,
    pub state: String,
    pub sweep: String,
    pub rows: u64,
    pub row_estimate: u64,
    pub pages_done: u64,
    pub pages_total: u64,
    pub ranges_finished: u64,
    pub ranges_running: u32,
    pub ranges_waiting: u32,
    pub replans: u32,
    pub replica: Option<String>,
    pub trouble: Option<DiagnosticView>,
}

/// A range that is in progress.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ReadingView {
    pub table: String,
    pub range: String,
    pub node: String,
    pub replica: String,
    pub age_seconds: f64,
    pub is_read: bool,
}

impl From<DumpReading> for ReadingView {
    fn from(reading: DumpReading) -> Self {
        Self {
            table: format!("{}.{}", reading.schema, reading.table),
            range: reading.range,
            node: reading.node,
            replica: reading.replica,
            age_seconds: span(reading.age_micros).as_secs_f64(),
            is_read: reading.is_read,
        }
    }
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RetryView {
    pub table: String,
    pub range: String,
    pub tries: u32,
    pub due_in_seconds: f64,
    pub reason: String,
}

impl From<DumpTable> for TableView {
    fn from(table: DumpTable) -> Self {
        Self {
            schema: table.schema,
            table: table.table,
            label: format!("{}.{}", table.label_schema, table.label_table),
            state: table.state,
            sweep: table.sweep,
            rows: table.row_count,
            row_estimate: table.row_estimate,
            pages_done: table.pages_done,
            pages_total: table.pages_total,
            ranges_finished: table.ranges_finished,
            ranges_running: table.ranges_running,
            ranges_waiting: table.ranges_waiting,
            replans: table.replan_count,
            replica: Some(table.replica).filter(|name| !name.is_empty()),
            trouble: table.trouble.map(DiagnosticView::from),
        }
    }
}

fn span(micros: i64) -> Duration {
    Duration::from_micros(micros.unsigned_abs())
}

impl From<Dump> for DumpView {
    fn from(dump: Dump) -> Self {
        let progress: DumpProgress = dump.progress.unwrap_or_default();
        let eta = (progress.eta_micros > 0).then(|| span(progress.eta_micros).as_secs_f64());
        let waiting = dump.retries.into_iter().map(|retry| RetryView {
            table: format!("{}.{}", retry.schema, retry.table),
            range: retry.range,
            tries: retry.try_count,
            due_in_seconds: span(retry.due_in_micros).as_secs_f64(),
            reason: retry.reason,
        });
        Self {
            id: dump.id,
            uri: dump.uri,
            source: dump.source,
            state: dump.state,
            tables: dump.tables,
            pages: dump.pages.as_ref().map(pages_text),
            rows: progress.row_count,
            bytes: progress.bytes,
            row_estimate: progress.row_estimate,
            pages_done: progress.pages_done,
            pages_total: progress.pages_total,
            ranges_finished: progress.ranges_finished,
            ranges_running: progress.ranges_running,
            ranges_waiting: progress.ranges_waiting,
            retries: progress.retry_count,
            rows_per_second: progress.rows_per_second,
            bytes_per_second: progress.bytes_per_second,
            eta_seconds: eta,
            progress_ratio: progress.ratio,
            waiting_for: Some(progress.waiting_for).filter(|text| !text.is_empty()),
            parallel: dump.parallel,
            rate_limit: dump.bytes_per_second,
            priority: dump.priority,
            cool_down_seconds: span(dump.cool_down_micros).as_secs_f64(),
            created_at: time_text(dump.created_at),
            ended_at: time_text(dump.ended_at),
            table_progress: dump
                .table_progress
                .into_iter()
                .map(TableView::from)
                .collect(),
            reading: dump.readings.into_iter().map(ReadingView::from).collect(),
            waiting: waiting.collect(),
            trouble: dump.trouble.map(DiagnosticView::from),
            took: (dump.ended_at > 0).then(|| span(dump.ended_at.saturating_sub(dump.created_at))),
        }
    }
}

/// Formats a page range in command-line syntax.
fn pages_text(pages: &PageRange) -> String {
    match pages.last {
        Some(last) => format!("{}-{last}", pages.first),
        None => format!("{}-", pages.first),
    }
}

impl DumpView {
    /// Returns whether the dump is in a terminal state.
    pub fn has_ended(&self) -> bool {
        matches!(self.state.as_str(), "finished" | "failed" | "cancelled")
    }

    /// Completed fraction, from 0 to 1.
    pub const fn progress_ratio(&self) -> f64 {
        self.progress_ratio.clamp(0.0, 1.0)
    }

    pub const fn diagnostic(&self) -> Option<&DiagnosticView> {
        self.trouble.as_ref()
    }
}
