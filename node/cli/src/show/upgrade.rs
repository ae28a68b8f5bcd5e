//! Output view of an upgrade.

use std::time::Duration;

use pgcapture_config::units::human_duration;
use pgcapture_engine::{cluster::Phase, codes::upgrade::POOLER};
use pgcapture_proto::admin::v1::{Switchover, Upgrade};
use serde::Serialize;

use crate::{
    Failure,
    show::{
        awaited::{Until, WaitTarget},
        output::{Column, View},
        plain::plain,
        replica::ReplicaView,
        source::DiagnosticView,
    },
};

#[derive(Clone, Debug, Serialize)]
pub(crate) struct UpgradeView {
    pub(crate) source: String,
    old_url: String,
    new_url: String,
    cut_over: bool,
    pub(crate) replica: ReplicaView,
    switchover: Option<SwitchoverView>,
}

/// The most recent switchover of an upgrade.
#[derive(Clone, Debug, Serialize)]
struct SwitchoverView {
    kind: String,
    phase: String,
    downtime_seconds: Option<f64>,
    failure: Option<DiagnosticView>,
    warnings: Vec<DiagnosticView>,
    steps: Vec<StepView>,
}

#[derive(Clone, Debug, Serialize)]
struct StepView {
    name: String,
    seconds: Option<f64>,
}

impl From<Upgrade> for UpgradeView {
    fn from(upgrade: Upgrade) -> Self {
        Self {
            source: upgrade.source,
            old_url: upgrade.old_url,
            new_url: upgrade.new_url,
            cut_over: upgrade.cut_over,
            replica: upgrade.replica.unwrap_or_default().into(),
            switchover: upgrade.switchover.map(SwitchoverView::from),
        }
    }
}

impl From<Switchover> for SwitchoverView {
    fn from(reported: Switchover) -> Self {
        let seconds = |micros| Duration::from_micros(micros).as_secs_f64();
        let steps = reported.steps.into_iter().map(|step| StepView {
            name: step.name,
            seconds: step.took_micros.map(seconds),
        });
        Self {
            kind: reported.kind,
            phase: reported.phase,
            downtime_seconds: reported.downtime_micros.map(seconds),
            failure: reported.failure.map(DiagnosticView::from),
            warnings: reported
                .warnings
                .into_iter()
                .map(DiagnosticView::from)
                .collect(),
            steps: steps.collect(),
        }
    }
}

impl SwitchoverView {
    fn text(&self) -> String {
        let Self { kind, phase, .. } = self;
        match (&self.failure, self.steps.last()) {
            (_, Some(step)) if phase != Phase::Ended.as_str() => {
                format!("{kind}, {phase}: {}", step.name)
            }
            (Some(failure), _) => format!("{kind}, aborted: {} {}", failure.code, failure.text),
            (None, _) if phase == Phase::Ended.as_str() => format!("{kind}, done"),
            (None, _) => format!("{kind}, {phase}"),
        }
    }
}

impl UpgradeView {
    pub(crate) fn is_switching(&self) -> bool {
        let switchover = self.switchover.as_ref();
        switchover.is_some_and(|it| it.phase != Phase::Ended.as_str())
    }

    /// Returns the error if the switchover did not succeed.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let switchover = self.switchover.as_ref()?;
        // If the pooler still holds queries, the application cannot reach a database, so treat this
        // warning as a failure.
        let held = switchover.warnings.iter().find(|it| it.code == POOLER.code);
        let diagnostic = switchover.failure.as_ref().or(held)?.clone();
        Some(Failure {
            exit: 1,
            code: diagnostic.code,
            text: diagnostic.text,
            next: diagnostic.next,
        })
    }

    /// Returns one line per completed step, and one per warning that blocks the next step.
    pub(crate) fn progress_lines(&self) -> Vec<String> {
        let steps = self.switchover.iter().flat_map(|it| &it.steps);
        let steps =
            steps.filter_map(|it| Some(format!("  {:<24} {}\n", it.name, span(it.seconds?))));
        let waits = self.warnings().filter(|_| self.is_switching());
        steps.chain(waits.map(|line| line + "\n")).collect()
    }

    fn warnings(&self) -> impl Iterator<Item = String> {
        let warnings = self.switchover.iter().flat_map(|it| &it.warnings);
        warnings.map(|it| format!(" ! {} {}\n   next: {}", it.code, plain(&it.text), it.next))
    }
}

fn span(seconds: f64) -> String {
    human_duration(Duration::from_secs_f64(seconds))
}

impl View for UpgradeView {
    const COLUMNS: &'static [Column] = &[
        ("SOURCE", false),
        ("WRITE TO", false),
        ("READ ONLY", false),
        ("WHICH IS", false),
        ("SWITCHOVER", false),
        ("DOWNTIME", false),
    ];

    fn cells(&self) -> Vec<String> {
        let old = format!("{} (old)", self.old_url);
        let new = format!("{} (new)", self.new_url);
        let (source, other) = if self.cut_over {
            (new, old)
        } else {
            (old, new)
        };
        let (switchover, none) = (self.switchover.as_ref(), || "-".to_owned());
        let downtime = switchover.and_then(|it| it.downtime_seconds);
        vec![
            self.source.clone(),
            source,
            other,
            match self.replica.state.as_str() {
                "following" => format!("following, lag {}", span(self.replica.lag_seconds)),
                _ => self.replica.progress_text(),
            },
            switchover.map_or_else(none, SwitchoverView::text),
            downtime.map_or_else(none, span),
        ]
    }

    fn hint(&self) -> Option<String> {
        let lines: Vec<String> = self.warnings().chain(self.replica.hint()).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}

impl WaitTarget for UpgradeView {
    fn reaches(&self, until: Until) -> bool {
        !self.is_switching() && self.replica.reaches(until)
    }
}
