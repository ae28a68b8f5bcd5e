//! View of a sink, and the problems that it reports.

use std::{collections::BTreeMap, time::Duration};

use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{codes::sink::STALE, sink::collector::UNACCEPTED_GAP};
use pgcapture_proto::admin::v1::{RetainedRule, Sink, SinkState, StaleTables};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

use crate::{diagnostic::DiagnosticView, dump::DumpView, stream::time_text};

/// Maximum number of stale tables that a problem names. The rest are only counted.
const STALE_NAMED_MAX: usize = 5;

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SinkView {
    pub name: String,
    pub source: String,
    pub kind: String,
    pub destination: String,
    #[serde(serialize_with = "serialize_state")]
    #[schemars(with = "String")]
    pub state: SinkState,
    pub node: Option<String>,
    /// The checkpoint up to which the target has every change.
    pub position: Option<String>,
    /// `None` if no reachable node runs the sink, or if its change log does not respond in time.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest change that the sink has received and not yet written. `None` unless
    /// the sink is running or retrying, because it receives no changes otherwise.
    pub lag_seconds: Option<f64>,
    /// Counted from the sink's last start, like `dead_letters`.
    pub rows: u64,
    pub dead_letters: u64,
    pub stale: Vec<StaleView>,
    /// The id of the dump of the running resync.
    pub dump: Option<String>,
    pub options: BTreeMap<String, String>,
    pub retained_rules: Vec<RetainedRuleView>,
    pub created_at: Option<String>,
    pub failing_since: Option<String>,
    pub error: Option<DiagnosticView>,
    pub resync_error: Option<DiagnosticView>,
    #[serde(skip)]
    pub flush_interval: Duration,
}

/// Tables that may differ from the source until a resync has finished.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StaleView {
    /// `None` for all tables of the sink.
    pub table: Option<String>,
    pub reason: String,
    /// False while the resync waits for a command.
    pub approved: bool,
}

/// A removed column rule or filter. It still applies to changes that were committed before its removal.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RetainedRuleView {
    pub option: String,
    pub rule: String,
    pub removed_at: Option<String>,
}

impl From<RetainedRule> for RetainedRuleView {
    fn from(retained: RetainedRule) -> Self {
        Self {
            option: retained.option,
            rule: retained.rule,
            removed_at: time_text(retained.removed_at),
        }
    }
}

const fn state_name(state: SinkState) -> &'static str {
    match state {
        SinkState::Unspecified => "unknown",
        SinkState::Starting => "starting",
        SinkState::Running => "running",
        SinkState::Retrying => "retrying",
        SinkState::Halted => "halted",
        SinkState::Paused => "paused",
        SinkState::Unavailable => "unavailable",
    }
}

fn serialize_state<S: Serializer>(state: &SinkState, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(state_name(*state))
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

impl From<StaleTables> for StaleView {
    fn from(stale: StaleTables) -> Self {
        Self {
            table: non_empty(stale.table),
            reason: stale.reason,
            approved: stale.approved,
        }
    }
}

impl From<Sink> for SinkView {
    fn from(sink: Sink) -> Self {
        let state = sink.state();
        let is_receiving = matches!(state, SinkState::Running | SinkState::Retrying);
        let lag = Duration::from_micros(sink.lag_micros);
        let is_measured = state != SinkState::Unavailable && !sink.lag_unknown;
        Self {
            name: sink.name,
            source: sink.source,
            kind: sink.kind,
            destination: sink.destination,
            state,
            node: non_empty(sink.node),
            position: non_empty(sink.position),
            lag_bytes: is_measured.then_some(sink.lag_bytes),
            lag_seconds: is_receiving.then_some(lag.as_secs_f64()),
            rows: sink.rows,
            dead_letters: sink.dead_letters,
            stale: sink.stale.into_iter().map(StaleView::from).collect(),
            dump: non_empty(sink.dump_id),
            options: sink.options.into_iter().collect(),
            retained_rules: sink.retained_rules.into_iter().map(Into::into).collect(),
            created_at: time_text(sink.created_at),
            failing_since: time_text(sink.failing_since),
            error: sink.error.map(DiagnosticView::from),
            resync_error: sink.resync_error.map(DiagnosticView::from),
            flush_interval: Duration::from_micros(sink.flush_interval_micros),
        }
    }
}

impl StaleView {
    /// Returns the name of the table, or `all tables`.
    pub fn label(&self) -> &str {
        self.table.as_deref().unwrap_or("all tables")
    }
}

impl SinkView {
    pub const fn state_name(&self) -> &'static str {
        state_name(self.state)
    }

    /// Returns whether a resync, such as the initial dump, is running or will start automatically.
    pub fn is_resyncing(&self) -> bool {
        self.stale.iter().any(|stale| stale.approved)
    }

    /// Returns the stale tables that no approved resync includes.
    pub fn awaiting_command(&self) -> impl Iterator<Item = &StaleView> {
        self.stale.iter().filter(|stale| {
            let mut approved = self.stale.iter().filter(|it| it.approved);
            !approved.any(|it| it.table.is_none() || it.table == stale.table)
        })
    }

    /// Returns everything that needs attention. A resync that makes progress needs none.
    pub fn problems(&self) -> Vec<Check> {
        let state = self.state_problem().into_iter();
        state.chain(self.content_problems()).collect()
    }

    /// Returns why the target may differ from the source even if the sink is running.
    pub fn content_problems(&self) -> Vec<Check> {
        let problems = [
            self.resync_problem(),
            self.stale_problem(),
            self.dead_letter_problem(),
        ];
        problems.into_iter().flatten().collect()
    }

    /// Returns why the sink writes no changes.
    pub fn state_problem(&self) -> Option<Check> {
        let name = &self.name;
        let severity = match self.state {
            SinkState::Running => return None,
            SinkState::Starting if self.error.is_none() => return None,
            SinkState::Starting | SinkState::Paused => CheckSeverity::Warning,
            SinkState::Retrying
            | SinkState::Halted
            | SinkState::Unavailable
            | SinkState::Unspecified => CheckSeverity::Error,
        };
        let check = Check::named(severity, format!("sink {name} is {}", self.state_name()));
        Some(match self.error.clone() {
            _ if self.state == SinkState::Paused => Check {
                text: "its changes wait in the change log until retention removes them".to_owned(),
                ..check.next(format!("pgcapture sink resume {name}"))
            },
            Some(DiagnosticView { code, text, next }) => Check {
                code: code.into(),
                text,
                next,
                ..check
            },
            None => check.next("pgcapture cluster status"),
        })
    }

    /// Returns why the resync cannot start, or why its last dump did not finish.
    pub fn resync_problem(&self) -> Option<Check> {
        let DiagnosticView { code, text, next } = self.resync_error.as_ref()?;
        // The text can be the error of a dump, with the step that must come first.
        let (text, next) = match text.rsplit_once("; next: ") {
            Some((text, first)) => (text, format!("{first}; then {next}")),
            None => (text.as_str(), next.clone()),
        };
        let text = match code == STALE.code || code.is_empty() {
            true => text.to_owned(),
            false => format!("{code} {text}"),
        };
        let check = Check::with_code(CheckSeverity::Error, &STALE, text).next(next);
        Some(check.with_name(format!("sink {} cannot finish its resync", self.name)))
    }

    fn stale_problem(&self) -> Option<Check> {
        let name = &self.name;
        let mut tables = self.awaiting_command();
        let named = tables.by_ref().take(STALE_NAMED_MAX);
        let mut named: Vec<_> = named
            .map(|it| format!("{} ({})", it.label(), it.reason))
            .collect();
        match tables.count() {
            0 if named.is_empty() => return None,
            0 => {}
            more => named.push(format!("and {more} more")),
        }
        let mut tables = self.awaiting_command();
        let next = match tables.all(|it| it.reason.ends_with(UNACCEPTED_GAP)) {
            true => format!(
                "the sink needs no action until its source continues; see `pgcapture source show {}`",
                self.source
            ),
            false => format!(
                "dump them again with `pgcapture sink resync {name} --stale`, or accept the difference \
                 with `pgcapture sink resync {name} --dismiss`"
            ),
        };
        let check = Check::with_code(CheckSeverity::Error, &STALE, named.join(", ")).next(next);
        Some(check.with_name(format!("sink {name} has stale tables")))
    }

    fn dead_letter_problem(&self) -> Option<Check> {
        let (name, count) = (&self.name, self.dead_letters);
        (count > 0).then(|| {
            let text = format!("sink {name} has written {count} dead letter(s) since it started");
            // `stale_problem` has the advice for tables that still lack these changes.
            Check::named(CheckSeverity::Warning, text)
                .next("read them at the sink's dead_letter destination")
        })
    }
}

/// A sink and its last dump. `-o ndjson` prints it as a progress record.
#[derive(Clone, Debug, Serialize)]
pub struct SinkProgressView {
    pub sink: SinkView,
    pub dump: Option<DumpView>,
}

impl SinkProgressView {
    #[must_use]
    pub fn running_dump(&self) -> Option<&DumpView> {
        self.dump.as_ref().filter(|_| self.sink.dump.is_some())
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::Trouble;

    use super::*;

    fn with_stale(stale: &[(&str, bool)]) -> SinkView {
        let stale = stale.iter().map(|(table, approved)| StaleTables {
            table: (*table).to_owned(),
            reason: "gap".to_owned(),
            approved: *approved,
        });
        SinkView::from(Sink {
            name: "olap".to_owned(),
            state: SinkState::Running.into(),
            stale: stale.collect(),
            ..Sink::default()
        })
    }

    fn findings(view: &SinkView) -> Vec<String> {
        view.problems().iter().map(Check::finding).collect()
    }

    #[test]
    fn only_stale_tables_outside_an_approved_resync_are_a_problem() {
        assert!(findings(&with_stale(&[("", true), ("s.a", false)])).is_empty());
        assert_eq!(
            findings(&with_stale(&[("s.a", true), ("s.a", false), ("", false)])),
            ["sink olap has stale tables: PGC-K17 all tables (gap)"]
        );
        let many = findings(&with_stale(&[("s.a", false); STALE_NAMED_MAX + 2]));
        assert!(many[0].ends_with("s.a (gap), and 2 more"), "{many:?}");
    }

    #[test]
    fn a_failing_resync_keeps_the_code_of_its_cause() {
        let mut view = with_stale(&[("", true)]);
        for (code, expected) in [("PGC-K17", "PGC-K17 no"), ("PGC-E01", "PGC-K17 PGC-E01 no")] {
            view.resync_error = Some(DiagnosticView::from(Trouble {
                code: code.to_owned(),
                text: "no".to_owned(),
                next: String::new(),
            }));
            let expected = format!("sink olap cannot finish its resync: {expected}");
            assert_eq!(findings(&view), [expected]);
        }
    }
}
