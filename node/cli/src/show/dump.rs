//! Table, progress text and `--until` conditions of a dump.

use std::time::Duration;

use pgcapture_api::{
    diagnostic::DiagnosticView,
    dump::{DumpView, ReadingView, RetryView, TableView},
};
use pgcapture_config::units::{human_bytes, human_count, human_duration};
use serde::Serialize;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View, joined},
    plain::plain,
    source::diagnostic_text,
};

/// Maximum number of failed tables that are listed individually. The rest are only counted.
const FAILED_LISTED_MAX: usize = 20;

fn reading_line(reading: &ReadingView) -> String {
    let age = human_duration(Duration::from_secs_f64(reading.age_seconds));
    let (verb, node) = match (reading.is_read, reading.node.as_str()) {
        (false, "") => ("read", "this node"),
        (true, "") => ("was read", "this node"),
        (false, node) => ("read", node),
        (true, node) => ("was read", node),
    };
    let table = plain(&reading.table);
    let (range, replica) = (&reading.range, &reading.replica);
    format!("{table} {range}: {verb} by {node} from {replica}, for {age}")
}

fn percent_text(dump: &DumpView) -> String {
    format!("{:.0} %", (dump.progress_ratio() * 100.0).floor())
}

/// Formats the row count, for example `1.32 M / 2.00 M rows`.
pub(crate) fn done_text(dump: &DumpView) -> String {
    let rows = human_count(dump.rows);
    if dump.row_estimate > dump.rows && !dump.has_ended() {
        format!("{rows} / {} rows", human_count(dump.row_estimate))
    } else {
        format!("{rows} rows")
    }
}

/// One-line progress summary.
pub(crate) fn progress_text(dump: &DumpView) -> String {
    let mut parts = vec![percent_text(dump), done_text(dump)];
    if dump.rows_per_second > 0 {
        parts.push(format!("{} rows/s", human_count(dump.rows_per_second)));
    }
    if let Some(eta) = dump.eta_seconds {
        let eta = human_duration(Duration::from_secs_f64(eta));
        parts.push(format!("eta {eta}"));
    }
    if dump.retries > 0 {
        parts.push(format!("{} range(s) retried", dump.retries));
    }
    if dump.state == "paused" {
        parts.push("paused".to_owned());
    }
    if let Some(missing) = &dump.waiting_for {
        parts.push(format!("waiting for {missing}"));
    }
    parts.join("   ")
}

/// One-line summary of a dump that has ended.
pub(crate) fn end_text(dump: &DumpView) -> String {
    let took = dump.took.unwrap_or_default();
    let rate = match took.as_secs_f64() {
        seconds if seconds > 0.0 => {
            format!(
                ", {} rows/s",
                human_count((dump.rows as f64 / seconds) as u64)
            )
        }
        _ => String::new(),
    };
    format!(
        "{} in {}: {} rows, {}{rate}; the consumer acknowledged {} ranges",
        dump.state,
        human_duration(took),
        dump.rows,
        human_bytes(dump.bytes),
        dump.ranges_finished,
    )
}

/// Lists the failed tables, each with its error.
fn failure_lines(dump: &DumpView) -> Vec<String> {
    let failed = |table: &TableView| {
        let DiagnosticView { code, text, next } = table.trouble.as_ref()?;
        let output = format!("! {}.{}: {code} {text}", table.schema, table.table);
        Some(format!("{}\n  next: {}", plain(&output), plain(next)))
    };
    let mut lines: Vec<_> = dump.table_progress.iter().filter_map(failed).collect();
    let more = lines.len().saturating_sub(FAILED_LISTED_MAX);
    lines.truncate(FAILED_LISTED_MAX);
    if more > 0 {
        lines.push(format!(
            "! {more} more tables have failed; -o json shows them"
        ));
    }
    lines
}

fn retry_lines(dump: &DumpView) -> Vec<String> {
    let line = |retry: &RetryView| {
        let due = human_duration(Duration::from_secs_f64(retry.due_in_seconds));
        format!(
            "{} {}: attempt {} in {due}; {}",
            retry.table,
            retry.range,
            retry.tries.saturating_add(1),
            retry.reason
        )
    };
    let lines = dump.waiting.iter().map(line);
    lines.map(|line| plain(&line).into_owned()).collect()
}

impl View for DumpView {
    const COLUMNS: &'static [Column] = &[
        ("DUMP", false),
        ("CONSUMER", false),
        ("STATE", false),
        ("DONE", false),
        ("ROWS", false),
        ("ROWS/S", false),
        ("ETA", false),
        ("RETRIES", false),
        ("TABLES", false),
        ("PAGES", true),
        ("BYTES", true),
        ("RANGES", true),
        ("RUNNING", true),
        ("PARALLEL", true),
        ("RATE", true),
        ("PRIORITY", true),
        ("COOL DOWN", true),
        ("STARTED", true),
        ("ENDED", true),
    ];

    fn cells(&self) -> Vec<String> {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "–".to_owned());
        let span = |seconds| human_duration(Duration::from_secs_f64(seconds));
        vec![
            self.id.clone(),
            self.uri.clone(),
            match self.state.as_str() {
                "failed" => "! failed".to_owned(),
                state => state.to_owned(),
            },
            percent_text(self),
            human_count(self.rows),
            human_count(self.rows_per_second),
            self.eta_seconds.map_or_else(|| "–".to_owned(), span),
            self.retries.to_string(),
            joined(&self.tables),
            or_dash(&self.pages),
            human_bytes(self.bytes),
            self.ranges_finished.to_string(),
            self.ranges_running.to_string(),
            self.parallel.to_string(),
            match self.rate_limit {
                0 => "–".to_owned(),
                rate => format!("{}/s", human_bytes(rate)),
            },
            self.priority.to_string(),
            span(self.cool_down_seconds),
            or_dash(&self.created_at),
            or_dash(&self.ended_at),
        ]
    }

    fn hint(&self) -> Option<String> {
        hint(self, &self.reading)
    }
}

/// Returns the dump's problems, with a line for each of `readings`.
fn hint(dump: &DumpView, readings: &[ReadingView]) -> Option<String> {
    let mut lines = failure_lines(dump);
    if lines.is_empty() {
        lines.extend(diagnostic_text(&dump.id, dump.trouble.as_ref()));
    }
    lines.extend(readings.iter().map(reading_line));
    lines.extend(retry_lines(dump));
    if let Some(missing) = &dump.waiting_for {
        lines.push(format!("{} is waiting for {missing}", dump.id));
    }
    (!lines.is_empty()).then(|| lines.join("\n"))
}

impl WaitTarget for DumpView {
    fn reaches(&self, until: Until) -> bool {
        match until {
            Until::Healthy => self.trouble.is_none() && self.state != "failed",
            Until::CaughtUp | Until::Done => self.has_ended(),
        }
    }
}

/// A dump as a row of a list. Its hint shows problems, but omits the lines for the dump's `readings`.
#[derive(Serialize)]
#[serde(transparent)]
pub(crate) struct ListedDump(pub(crate) DumpView);

impl View for ListedDump {
    const COLUMNS: &'static [Column] = DumpView::COLUMNS;

    fn cells(&self) -> Vec<String> {
        self.0.cells()
    }

    fn hint(&self) -> Option<String> {
        hint(&self.0, &[])
    }
}

impl WaitTarget for ListedDump {
    fn reaches(&self, until: Until) -> bool {
        self.0.reaches(until)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::{Dump, DumpProgress, DumpReading};

    use super::*;

    #[test]
    fn a_running_dump_is_one_line() {
        let dump = Dump {
            id: "d-41".to_owned(),
            state: "active".to_owned(),
            progress: Some(DumpProgress {
                row_count: 1_320_000,
                row_estimate: 2_000_000,
                rows_per_second: 164_000,
                eta_micros: 4_000_000,
                retry_count: 2,
                ratio: 0.669,
                ..DumpProgress::default()
            }),
            ..Dump::default()
        };
        let view = DumpView::from(dump);
        assert!(!view.has_ended());
        assert_eq!(
            progress_text(&view),
            "66 %   1.32 M / 2.00 M rows   164 k rows/s   eta 4.0s   2 range(s) retried"
        );
    }

    #[test]
    fn dump_details_show_active_reads_but_the_list_does_not() {
        let dump = Dump {
            readings: vec![DumpReading {
                schema: "public".to_owned(),
                table: "orders".to_owned(),
                range: "pages 0-511".to_owned(),
                node: "n2".to_owned(),
                replica: "r1".to_owned(),
                age_micros: 1_200_000,
                is_read: false,
            }],
            ..Dump::default()
        };
        let view = DumpView::from(dump);
        let reported = "public.orders pages 0-511: read by n2 from r1, for 1.2s";
        assert_eq!(view.hint().as_deref(), Some(reported));
        assert_eq!(ListedDump(view).hint(), None);
    }

    #[test]
    fn a_finished_dump_shows_its_totals() {
        let dump = Dump {
            id: "d-41".to_owned(),
            state: "finished".to_owned(),
            created_at: 1_000_000,
            ended_at: 13_300_000,
            progress: Some(DumpProgress {
                row_count: 2_000_000,
                bytes: 512 << 20,
                ranges_finished: 128,
                ratio: 1.0,
                ..DumpProgress::default()
            }),
            ..Dump::default()
        };
        let view = DumpView::from(dump);
        assert!(view.reaches(Until::Done));
        assert_eq!(
            end_text(&view),
            "finished in 12.3s: 2000000 rows, 512 MiB, 162 k rows/s; the consumer acknowledged \
             128 ranges"
        );
    }
}
