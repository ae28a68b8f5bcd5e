//! View of a replica.

use std::time::Duration;

use pgcapture_config::check_interval::{CheckInterval, RowCheck};
use pgcapture_engine::{checkpoint::Checkpoint, lsn::Lsn};
use pgcapture_proto::admin::v1::{CopyProgress, FollowerProgress, Replica, ReplicaDefinition};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{diagnostic::DiagnosticView, stream::time_text};

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ReplicaView {
    pub name: String,
    pub source: String,
    pub kind: String,
    pub state: String,
    pub url: String,
    pub lag_seconds: f64,
    pub running_ranges: u32,
    pub max_ranges: u32,
    pub max_lag_seconds: f64,
    pub bytes_per_second: Option<u64>,
    pub trouble: Option<DiagnosticView>,
    /// Set only for a logical replica that pgcapture writes.
    pub follower: Option<FollowerView>,
}

/// Settings and progress of a logical replica.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FollowerView {
    pub tables: Vec<String>,
    pub on_conflict: String,
    pub whole_schema: bool,
    /// The interval between comparisons of the schema with the source's, such as `5m`, or `off`.
    pub schema_check: String,
    /// The same for the rows.
    pub row_check: String,
    /// When the latest row check ended.
    pub rows_checked_at: Option<String>,
    /// Names the tables at risk that are too large for the row check `auto`.
    pub row_check_omits: Option<String>,
    pub copy: Option<CopyView>,
    pub applied: Option<String>,
    pub transactions: u64,
    pub changes: u64,
    pub conflicts: u64,
}

/// Progress of the initial copy.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CopyView {
    pub step: String,
    pub tables: u64,
    pub tables_done: u64,
    pub bytes: u64,
    pub bytes_done: u64,
    pub eta_seconds: Option<f64>,
    /// The tables whose rows are being copied.
    pub running: Vec<TableCopyView>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TableCopyView {
    pub table: String,
    pub bytes: u64,
    pub bytes_done: u64,
}

impl From<CopyProgress> for CopyView {
    fn from(copy: CopyProgress) -> Self {
        let CopyProgress {
            step,
            tables,
            tables_done,
            bytes,
            bytes_done,
            eta_micros,
            running,
        } = copy;
        let running = running.into_iter().map(|it| TableCopyView {
            table: it.table,
            bytes: it.bytes,
            bytes_done: it.bytes_done,
        });
        Self {
            step,
            tables,
            tables_done,
            bytes,
            bytes_done,
            eta_seconds: (eta_micros > 0).then(|| eta_micros as f64 / 1e6),
            running: running.collect(),
        }
    }
}

impl CopyView {
    pub fn ratio(&self) -> f64 {
        match self.bytes {
            0 => 0.0,
            bytes => self.bytes_done as f64 / bytes as f64,
        }
    }
}

impl FollowerView {
    fn new(progress: FollowerProgress, definition: &ReplicaDefinition) -> Self {
        let applied = progress.applied;
        let interval = |setting: &str, default: &dyn ToString| match setting {
            "" => default.to_string(),
            setting => setting.to_owned(),
        };
        Self {
            tables: definition.tables.clone(),
            on_conflict: definition.on_conflict.clone(),
            whole_schema: definition.whole_schema,
            schema_check: interval(&definition.schema_check, &CheckInterval::SCHEMA_DEFAULT),
            row_check: interval(&definition.row_check, &RowCheck::default()),
            rows_checked_at: time_text(progress.rows_checked_at),
            row_check_omits: Some(progress.row_check_omits).filter(|it| !it.is_empty()),
            copy: progress.copy.map(CopyView::from),
            applied: applied.map(|at| Checkpoint::new(Lsn(at.lsn), at.seq).to_string()),
            transactions: progress.transactions,
            changes: progress.changes,
            conflicts: progress.conflicts,
        }
    }
}

impl ReplicaView {
    pub fn copy(&self) -> Option<&CopyView> {
        self.follower.as_ref()?.copy.as_ref()
    }

    /// Returns the completed fraction of the initial copy, from 0 to 1.
    pub fn copied_ratio(&self) -> f64 {
        self.copy().map_or(0.0, CopyView::ratio)
    }

    pub fn diagnostic_code(&self) -> Option<&str> {
        self.trouble
            .as_ref()
            .map(|diagnostic| diagnostic.code.as_str())
    }
}

impl From<Replica> for ReplicaView {
    fn from(replica: Replica) -> Self {
        let definition = replica.definition.unwrap_or_default();
        let seconds = |micros: i64| Duration::from_micros(micros.unsigned_abs()).as_secs_f64();
        let follower = replica
            .follower
            .map(|it| FollowerView::new(it, &definition));
        Self {
            name: definition.name,
            source: definition.source,
            kind: definition.kind,
            state: replica.state,
            url: definition.url,
            lag_seconds: seconds(replica.lag_micros),
            running_ranges: replica.running_ranges,
            follower,
            max_ranges: definition.max_ranges,
            max_lag_seconds: seconds(definition.max_lag_micros),
            bytes_per_second: definition.bytes_per_second,
            trouble: replica.trouble.map(DiagnosticView::from),
        }
    }
}

/// Result of `replica skip`.
#[derive(Clone, Debug, Serialize)]
pub struct SkipView {
    pub replica: String,
    pub skipped: String,
}

/// Result of `replica recopy`.
#[derive(Clone, Debug, Serialize)]
pub struct RecopyView {
    pub replica: String,
    pub tables: Vec<String>,
}
