//! Table, progress text and `--until` conditions of a replica.

use std::time::Duration;

use pgcapture_api::replica::{CopyView, FollowerView, ReplicaView};
use pgcapture_config::units::{human_bytes, human_count, human_duration};
use pgcapture_engine::codes;

use crate::{
    Failure,
    show::{
        awaited::{Until, WaitTarget},
        output::{Column, View, joined},
        source::diagnostic_text,
    },
};

/// A replica counts as caught up below this lag.
const CAUGHT_UP_SECONDS: f64 = 1.0;

fn eta_text(copy: &CopyView) -> String {
    let eta = copy.eta_seconds.map(Duration::from_secs_f64);
    eta.map_or_else(String::new, |eta| format!(", eta {}", human_duration(eta)))
}

fn follower_cell(replica: &ReplicaView, cell: impl Fn(&FollowerView) -> String) -> String {
    replica
        .follower
        .as_ref()
        .map_or_else(|| "-".to_owned(), cell)
}

/// Describes the progress of the initial copy.
pub(crate) fn progress_text(replica: &ReplicaView) -> String {
    let copy = match (replica.copy(), &replica.trouble) {
        (Some(copy), _) => copy,
        (None, Some(diagnostic)) => return format!("{}: {}", replica.state, diagnostic.text),
        (None, None) => return replica.state.clone(),
    };
    match copy.step.as_str() {
        "snapshot" => "waiting for a snapshot of the source".to_owned(),
        "schema" => "creating tables".to_owned(),
        "capture" => "waiting until the source has been captured up to the snapshot".to_owned(),
        "indexes" => "creating indexes and constraints".to_owned(),
        _ => format!(
            "{} of {}, {} of {} table(s){}",
            human_bytes(copy.bytes_done),
            human_bytes(copy.bytes),
            copy.tables_done,
            copy.tables,
            eta_text(copy)
        ),
    }
}

/// Returns the error that halted the replica, or `None` if it is not halted.
pub(crate) fn halted(replica: &ReplicaView) -> Option<Failure> {
    let diagnostic = replica
        .trouble
        .as_ref()
        .filter(|_| replica.state == "halted")?;
    let code = codes::find(&diagnostic.code).map_or("", |known| known.code);
    Some(Failure {
        exit: 1,
        code: code.to_owned(),
        text: diagnostic.text.clone(),
        next: diagnostic.next.clone(),
    })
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
        ("CHECKS", true),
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
                    format!("{state} {:.0} %{}", copy.ratio() * 100.0, eta_text(copy))
                }
                (state, _) => state.to_owned(),
            },
            // A paused replica does not measure its lag.
            match self.state.as_str() {
                "paused" => "-".to_owned(),
                _ => span(self.lag_seconds),
            },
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
            follower_cell(self, |it| match it.tables.as_slice() {
                [] => "all".to_owned(),
                tables => joined(tables),
            }),
            follower_cell(self, |it| it.on_conflict.clone()),
            follower_cell(self, |it| {
                let changes = human_count(it.changes);
                let at = it.applied.as_deref().unwrap_or("-");
                format!("{changes} changes, up to {at}")
            }),
            follower_cell(self, |it| {
                let checks = format!("schema {}, rows {}", it.schema_check, it.row_check);
                match &it.row_check_omits {
                    Some(tables) => format!("{checks} (too large to check: {tables})"),
                    None => checks,
                }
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
