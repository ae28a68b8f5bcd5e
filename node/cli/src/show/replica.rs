//! Output view of a replica.

use std::time::Duration;

use pgcapture_config::units::{human_bytes, human_count, human_duration};
use pgcapture_engine::{checkpoint::Checkpoint, codes, lsn::Lsn};
use pgcapture_proto::admin::v1::{CopyProgress, FollowerProgress, Replica};
use serde::Serialize;

use crate::{
    Failure,
    show::{
        awaited::{Until, WaitTarget},
        output::{Column, View, joined},
        source::{DiagnosticView, diagnostic_text},
    },
};

/// A replica counts as caught up below this lag.
const CAUGHT_UP_SECONDS: f64 = 1.0;

#[derive(Clone, Debug, Serialize)]
pub(crate) struct ReplicaView {
    pub(crate) name: String,
    pub(crate) source: String,
    kind: String,
    pub(crate) state: String,
    url: String,
    pub(super) lag_seconds: f64,
    running_ranges: u32,
    max_ranges: u32,
    max_lag_seconds: f64,
    bytes_per_second: Option<u64>,
    trouble: Option<DiagnosticView>,
    /// Set only for a logical replica that pgcapture writes.
    follower: Option<FollowerView>,
}

/// Settings and progress of a logical replica.
#[derive(Clone, Debug, Serialize)]
struct FollowerView {
    tables: Vec<String>,
    on_conflict: String,
    whole_schema: bool,
    copy: Option<CopyView>,
    applied: Option<String>,
    transactions: u64,
    changes: u64,
    conflicts: u64,
}

/// Progress of the initial copy.
#[derive(Clone, Debug, Serialize)]
struct CopyView {
    step: String,
    tables: u64,
    tables_done: u64,
    bytes: u64,
    bytes_done: u64,
    eta_seconds: Option<f64>,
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
        } = copy;
        Self {
            step,
            tables,
            tables_done,
            bytes,
            bytes_done,
            eta_seconds: (eta_micros > 0).then(|| eta_micros as f64 / 1e6),
        }
    }
}

impl CopyView {
    fn eta(&self) -> String {
        let eta = self.eta_seconds.map(Duration::from_secs_f64);
        eta.map_or_else(String::new, |eta| format!(", eta {}", human_duration(eta)))
    }

    fn ratio(&self) -> f64 {
        match self.bytes {
            0 => 0.0,
            bytes => self.bytes_done as f64 / bytes as f64,
        }
    }
}

impl FollowerView {
    fn new(
        progress: FollowerProgress,
        tables: Vec<String>,
        on_conflict: String,
        whole_schema: bool,
    ) -> Self {
        let applied = progress.applied;
        Self {
            tables,
            on_conflict,
            whole_schema,
            copy: progress.copy.map(CopyView::from),
            applied: applied.map(|at| Checkpoint::new(Lsn(at.lsn), at.seq).to_string()),
            transactions: progress.transactions,
            changes: progress.changes,
            conflicts: progress.conflicts,
        }
    }
}

impl ReplicaView {
    fn copy(&self) -> Option<&CopyView> {
        self.follower.as_ref()?.copy.as_ref()
    }

    fn follower_cell(&self, cell: impl Fn(&FollowerView) -> String) -> String {
        self.follower.as_ref().map_or_else(|| "-".to_owned(), cell)
    }

    /// Returns the completed fraction of the initial copy, from 0 to 1.
    pub(crate) fn copied_ratio(&self) -> f64 {
        self.copy().map_or(0.0, CopyView::ratio)
    }

    /// Describes the progress of the initial copy.
    pub(crate) fn progress_text(&self) -> String {
        let copy = match (self.copy(), &self.trouble) {
            (Some(copy), _) => copy,
            (None, Some(diagnostic)) => return format!("{}: {}", self.state, diagnostic.text),
            (None, None) => return self.state.clone(),
        };
        match copy.step.as_str() {
            "snapshot" => "waiting for a snapshot of the source".to_owned(),
            "schema" => "creating tables".to_owned(),
            "indexes" => "creating indexes and constraints".to_owned(),
            _ => format!(
                "{} of {}, {} of {} table(s){}",
                human_bytes(copy.bytes_done),
                human_bytes(copy.bytes),
                copy.tables_done,
                copy.tables,
                copy.eta()
            ),
        }
    }

    pub(crate) fn diagnostic_code(&self) -> Option<&str> {
        self.trouble
            .as_ref()
            .map(|diagnostic| diagnostic.code.as_str())
    }

    /// Returns the error that halted the replica, or `None` if it is not halted.
    pub(crate) fn halted(&self) -> Option<Failure> {
        let diagnostic = self.trouble.as_ref().filter(|_| self.state == "halted")?;
        let code = codes::find(&diagnostic.code).map_or("", |known| known.code);
        Some(Failure {
            exit: 1,
            code: code.to_owned(),
            text: diagnostic.text.clone(),
            next: diagnostic.next.clone(),
        })
    }
}

impl From<Replica> for ReplicaView {
    fn from(replica: Replica) -> Self {
        let definition = replica.definition.unwrap_or_default();
        let seconds = |micros: i64| Duration::from_micros(micros.unsigned_abs()).as_secs_f64();
        Self {
            name: definition.name,
            source: definition.source,
            kind: definition.kind,
            state: replica.state,
            url: definition.url,
            lag_seconds: seconds(replica.lag_micros),
            running_ranges: replica.running_ranges,
            follower: replica.follower.map(|progress| {
                FollowerView::new(
                    progress,
                    definition.tables,
                    definition.on_conflict,
                    definition.whole_schema,
                )
            }),
            max_ranges: definition.max_ranges,
            max_lag_seconds: seconds(definition.max_lag_micros),
            bytes_per_second: definition.bytes_per_second,
            trouble: replica.trouble.map(DiagnosticView::from),
        }
    }
}

impl View for ReplicaView {
    const COLUMNS: &'static [Column] = &[
        ("REPLICA", false),
        ("SOURCE", false),
        ("KIND", false),
        ("STATE", false),
        ("BEHIND", false),
        ("RANGES", false),
        ("RATE", false),
        ("MAX LAG", true),
        ("URL", true),
        ("TABLES", true),
        ("ON CONFLICT", true),
        ("APPLIED", true),
    ];

    fn cells(&self) -> Vec<String> {
        let span = |seconds| human_duration(Duration::from_secs_f64(seconds));
        vec![
            self.name.clone(),
            self.source.clone(),
            self.kind.clone(),
            match (self.state.as_str(), self.copy()) {
                ("behind" | "busy" | "unusable" | "retrying" | "halted", _) => {
                    format!("! {}", self.state)
                }
                (state, Some(copy)) if copy.step == "rows" => {
                    format!("{state} {:.0} %{}", copy.ratio() * 100.0, copy.eta())
                }
                (state, _) => state.to_owned(),
            },
            span(self.lag_seconds),
            match self.follower {
                Some(_) => "-".to_owned(),
                None => format!("{}/{}", self.running_ranges, self.max_ranges),
            },
            self.bytes_per_second.map_or_else(
                || "-".to_owned(),
                |bytes| format!("{}/s", human_bytes(bytes)),
            ),
            match self.follower {
                Some(_) => "-".to_owned(),
                None => span(self.max_lag_seconds),
            },
            self.url.clone(),
            self.follower_cell(|it| match it.tables.as_slice() {
                [] => "all".to_owned(),
                tables => joined(tables),
            }),
            self.follower_cell(|it| it.on_conflict.clone()),
            self.follower_cell(|it| {
                let changes = human_count(it.changes);
                let at = it.applied.as_deref().unwrap_or("-");
                format!("{changes} changes, up to {at}")
            }),
        ]
    }

    fn hint(&self) -> Option<String> {
        diagnostic_text(&self.name, self.trouble.as_ref())
    }
}

impl WaitTarget for ReplicaView {
    fn reaches(&self, until: Until) -> bool {
        let is_usable = matches!(self.state.as_str(), "ready" | "following");
        match until {
            Until::Healthy => is_usable,
            Until::CaughtUp => is_usable && self.lag_seconds <= CAUGHT_UP_SECONDS,
            Until::Done if self.follower.is_some() => {
                is_usable && self.lag_seconds <= CAUGHT_UP_SECONDS
            }
            Until::Done => self.running_ranges == 0,
        }
    }
}
