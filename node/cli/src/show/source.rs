//! Table and `--until` conditions of a source.

use std::time::Duration;

use pgcapture_actors::clock;
use pgcapture_api::{
    diagnostic::DiagnosticView,
    source::{FailoverView, SourceView, WalBudgetView},
};
use pgcapture_config::units::{human_bytes, human_duration};
use pgcapture_engine::codes::source;
use pgcapture_proto::admin::v1::SourceStatus;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View, joined},
    plain::plain,
};

/// Formats the retained WAL limit, its policy and the estimated time until it is reached.
fn budget_text(budget: Option<&WalBudgetView>) -> String {
    let Some(budget) = budget.filter(|budget| budget.limit_bytes > 0) else {
        return "–".to_owned();
    };
    let limit = format!("{} ({})", human_bytes(budget.limit_bytes), budget.policy);
    match (budget.level.as_str(), budget.seconds_to_limit) {
        ("reached", _) => format!("! {limit}, reached"),
        (_, Some(seconds)) => {
            let left = human_duration(Duration::from_secs(seconds));
            format!("{limit}, in {left}")
        }
        (_, None) => limit,
    }
}

/// Returns a warning about retained WAL, or `None` if the alert threshold has not been reached.
fn budget_warning(name: &str, retained: u64, budget: Option<&WalBudgetView>) -> Option<String> {
    let budget = budget.filter(|budget| matches!(budget.level.as_str(), "warning" | "reached"))?;
    let code = source::WAL_GUARD.code;
    let next = source::WAL_GUARD.next.replace(source::NAME, name);
    let (retained, limit) = (human_bytes(retained), budget_text(Some(budget)));
    Some(format!(
        "! {name}: {code} PostgreSQL retains {retained} of WAL for the slot; the limit is {}\n  next: {next}",
        limit.trim_start_matches("! ")
    ))
}

/// Maximum number of table names in one cell. `-o json` lists all of them.
const LISTED_TABLES_MAX: usize = 20;

/// Formats the table count followed by the first few names.
fn tables_text(count: u32, names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(LISTED_TABLES_MAX);
    let mut names: Vec<String> = names.take(LISTED_TABLES_MAX).collect();
    if more > 0 {
        names.push(format!("{more} more"));
    }
    if names.is_empty() {
        return count.to_string();
    }
    format!("{count}: {}", names.join(", "))
}

/// Formats the most recent failover.
pub(crate) fn failover_text(failover: Option<&FailoverView>, now_micros: i64) -> String {
    let Some(failover) = failover else {
        return "–".to_owned();
    };
    let ago = now_micros.saturating_sub(failover.at).max(0);
    let ago = Duration::from_micros(ago.unsigned_abs());
    let took = human_duration(Duration::from_secs_f64(failover.took_seconds));
    format!(
        "{} ago, {took} (from {})",
        human_duration(ago),
        failover.from
    )
}

fn captured_text(view: &SourceView) -> String {
    let names = view.captured_tables.iter().cloned();
    match &view.status.tables {
        Some(tables) => tables_text(tables.captured_count, names),
        None if names.len() == 0 => "–".to_owned(),
        None => tables_text(u32::try_from(names.len()).unwrap_or(u32::MAX), names),
    }
}

fn ddl_text(view: &SourceView) -> String {
    match view.ddl.as_str() {
        "" if view.status.tables.is_none() && !view.captured_tables.is_empty() => {
            "not reported yet".to_owned()
        }
        "" => "–".to_owned(),
        recorder => format!("captured ({recorder})"),
    }
}

fn options_text(view: &SourceView) -> String {
    let options = view.options.iter();
    let options: Vec<_> = options
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    joined(&options)
}

fn uncaptured_text(view: &SourceView) -> String {
    let tables = view.status.tables.as_ref();
    let count = tables.map_or(0, |tables| tables.left_out_count);
    if count == 0 {
        return "–".to_owned();
    }
    let named = view.tables_left_out.iter();
    let named = named.map(|it| format!("{} ({})", it.table, it.reason));
    tables_text(count, named)
}

impl View for SourceView {
    const COLUMNS: &'static [Column] = &[
        ("SOURCE", false),
        ("STREAM", false),
        ("OWNER", false),
        ("STATE", false),
        ("LAG", false),
        ("BEHIND", false),
        ("WAL KEPT", false),
        ("ROWS", false),
        ("SLOT", true),
        ("PUBLICATION", true),
        ("LOG", true),
        ("TABLES", true),
        ("EPOCH", true),
        ("DURABLE", true),
        ("CONFIRMED", true),
        ("REBUILDS", true),
        ("URL", true),
        ("REPLICAS", true),
        ("LAST FAILOVER", true),
        ("WAL BUDGET", true),
        ("CAPTURED", true),
        ("LEFT OUT", true),
        ("DDL", true),
        ("READER", true),
        ("OPTIONS", true),
    ];

    fn cells(&self) -> Vec<String> {
        let (lag, behind) = lag_text(&self.status);
        vec![
            self.name.clone(),
            self.stream.clone(),
            owner_text(&self.owner),
            mark(&self.state),
            lag,
            behind,
            human_bytes(self.wal_retained_bytes),
            self.rows.to_string(),
            self.slot.clone(),
            self.publication.clone(),
            self.log.clone(),
            self.tables.join(","),
            self.epoch.to_string(),
            self.durable_lsn.clone(),
            self.confirmed_lsn.clone(),
            self.rebuilds.to_string(),
            self.url.clone(),
            joined(&self.replicas),
            failover_text(self.last_failover.as_ref(), clock::now().unix_micros()),
            budget_text(self.wal_budget.as_ref()),
            captured_text(self),
            uncaptured_text(self),
            ddl_text(self),
            match self.reader.as_str() {
                "" => "-".to_owned(),
                reader => format!("{reader}: {}", self.reader_reason),
            },
            options_text(self),
        ]
    }

    fn hint(&self) -> Option<String> {
        let budget = self.wal_budget.as_ref();
        let lines = [
            diagnostic_text(&self.name, self.trouble.as_ref()),
            budget_warning(&self.name, self.wal_retained_bytes, budget),
        ];
        let warnings = self.warnings.iter();
        let warnings = warnings.map(|warning| diagnostic_text(&self.name, Some(warning)));
        let lines: Vec<_> = lines.into_iter().chain(warnings).flatten().collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}

impl WaitTarget for SourceView {
    fn source(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn reaches(&self, until: Until) -> bool {
        let is_reading = matches!(self.state.as_str(), "following" | "catching_up");
        match until {
            Until::Healthy => is_reading,
            // The lag never reaches zero on a busy server, so the caller waits for a fixed WAL position instead.
            Until::CaughtUp | Until::Done => self.state == "following",
        }
    }
}

pub(crate) fn owner_text(owner: &str) -> String {
    if owner.is_empty() { "–" } else { owner }.to_owned()
}

/// Prefixes a state that needs attention with `!`.
pub(crate) fn mark(state: &str) -> String {
    match state {
        "blocked" | "halted" | "retrying" | "unreachable" => format!("! {state}"),
        _ => state.to_owned(),
    }
}

/// Formats the lag in bytes and as a duration.
pub(crate) fn lag_text(status: &SourceStatus) -> (String, String) {
    if status.server_end_lsn == 0 {
        return ("–".to_owned(), "–".to_owned());
    }
    let behind = Duration::from_micros(status.lag_micros.unsigned_abs());
    (human_bytes(status.lag_bytes), human_duration(behind))
}

/// Formats a diagnostic and its next step for display below a table.
pub(crate) fn diagnostic_text(name: &str, diagnostic: Option<&DiagnosticView>) -> Option<String> {
    let diagnostic = diagnostic?;
    Some(format!(
        "! {name}: {} {}\n  next: {}",
        diagnostic.code,
        plain(&diagnostic.text),
        plain(&diagnostic.next)
    ))
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::Failover;

    use super::*;

    #[test]
    fn retained_wal_is_shown_with_its_limit_and_an_early_warning() {
        let budget = |level: &str, seconds| WalBudgetView {
            level: level.to_owned(),
            limit_bytes: 20 << 30,
            seconds_to_limit: seconds,
            alert_percent: 50,
            policy: "alert".to_owned(),
        };
        let within = budget("within", None);
        assert_eq!(budget_text(Some(&within)), "20 GiB (alert)");
        assert_eq!(budget_text(None), "–");
        assert_eq!(budget_warning("shop", 1, Some(&within)), None);
        let soon = budget("warning", Some(130));
        let reported = budget_warning("shop", 12 << 30, Some(&soon)).unwrap();
        assert!(reported.starts_with("! shop: PGC-S51 "), "{reported}");
        assert!(reported.contains("20 GiB (alert), in 2m10s"), "{reported}");
        assert!(reported.contains("next: "), "{reported}");
        let reached = budget("reached", Some(0));
        assert!(budget_text(Some(&reached)).starts_with("! "));
    }

    #[test]
    fn a_failover_is_shown_with_its_age_duration_and_previous_node() {
        let view = FailoverView::from(Failover {
            at: 1_000_000,
            from: "n1".to_owned(),
            to: "n2".to_owned(),
            took_micros: 310_000,
        });
        let text = failover_text(Some(&view), 181_000_000);
        assert_eq!(text, "3m00s ago, 310ms (from n1)");
        assert_eq!(failover_text(None, 0), "–");
        // The clock was set back.
        assert!(failover_text(Some(&view), 0).starts_with("0ms ago"));
    }
}
