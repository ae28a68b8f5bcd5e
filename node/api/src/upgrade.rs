//! View of an upgrade.

use std::time::Duration;

use pgcapture_engine::cluster::Phase;
use pgcapture_proto::admin::v1::{Switchover, Upgrade};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{diagnostic::DiagnosticView, replica::ReplicaView};

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UpgradeView {
    pub source: String,
    pub old_url: String,
    pub new_url: String,
    pub cut_over: bool,
    pub replica: ReplicaView,
    pub switchover: Option<SwitchoverView>,
}

/// The most recent switchover of an upgrade.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SwitchoverView {
    /// Identifies the switchover.
    #[serde(skip)]
    pub began_at: i64,
    pub kind: String,
    pub phase: String,
    pub downtime_seconds: Option<f64>,
    pub failure: Option<DiagnosticView>,
    pub warnings: Vec<DiagnosticView>,
    pub steps: Vec<StepView>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StepView {
    pub name: String,
    pub seconds: Option<f64>,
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
            began_at: reported.began_at,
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

impl UpgradeView {
    pub fn is_switching(&self) -> bool {
        let switchover = self.switchover.as_ref();
        switchover.is_some_and(|it| it.phase != Phase::Ended.as_str())
    }
}
