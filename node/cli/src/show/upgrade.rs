//! Table, progress text and `--until` conditions of an upgrade.

use std::time::Duration;

use pgcapture_api::upgrade::{SwitchoverView, UpgradeView};
use pgcapture_config::units::human_duration;
use pgcapture_engine::{cluster::Phase, codes::upgrade::POOLER};

use crate::{
    Failure,
    show::{
        awaited::{Until, WaitTarget},
        output::{Column, View},
        plain::plain,
        replica::progress_text,
    },
};

fn switchover_text(switchover: &SwitchoverView) -> String {
    let SwitchoverView { kind, phase, .. } = switchover;
    match (&switchover.failure, switchover.steps.last()) {
        (_, Some(step)) if phase != Phase::Ended.as_str() => {
            format!("{kind}, {phase}: {}", step.name)
        }
        (Some(failure), _) => format!("{kind}, aborted: {} {}", failure.code, failure.text),
        (None, _) if phase == Phase::Ended.as_str() => format!("{kind}, done"),
        (None, _) => format!("{kind}, {phase}"),
    }
}

/// Returns the error if the switchover did not succeed.
pub(crate) fn failure(upgrade: &UpgradeView) -> Option<Failure> {
    let switchover = upgrade.switchover.as_ref()?;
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
pub(crate) fn progress_lines(upgrade: &UpgradeView) -> Vec<String> {
    let steps = upgrade.switchover.iter().flat_map(|it| &it.steps);
    let steps = steps.filter_map(|it| Some(format!("  {:<24} {}\n", it.name, span(it.seconds?))));
    let waits = warnings(upgrade).filter(|_| upgrade.is_switching());
    steps.chain(waits.map(|line| line + "\n")).collect()
}

fn warnings(upgrade: &UpgradeView) -> impl Iterator<Item = String> {
    let warnings = upgrade.switchover.iter().flat_map(|it| &it.warnings);
    warnings.map(|it| format!(" ! {} {}\n   next: {}", it.code, plain(&it.text), it.next))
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
                _ => progress_text(&self.replica),
            },
            switchover.map_or_else(none, switchover_text),
            downtime.map_or_else(none, span),
        ]
    }

    fn hint(&self) -> Option<String> {
        let lines: Vec<String> = warnings(self).chain(self.replica.hint()).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}

impl WaitTarget for UpgradeView {
    fn reaches(&self, until: Until) -> bool {
        !self.is_switching() && self.replica.reaches(until)
    }
}
