//! Warns while a walsender sends nothing.
//!
//! The stream requests a reply every second, so even an idle walsender is never silent for long. The
//! stream's own timeout is much longer, because a reconnect repeats the decoding of a large transaction.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::codes::source::{NAME, WALSENDER_SILENT};
use tokio::{
    sync::watch,
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};
use tracing::{info, warn};

use crate::agent::{
    spec::AgentSpec,
    status::{AgentStatus, Diagnostic},
};

/// Number of ticks without a message that raises the warning. Counting ticks instead of time keeps a stall of this
/// process from being blamed on the walsender.
const SILENT_TICKS_MAX: u32 = 5;

/// The tick interval is the agent's probe interval, clamped to these bounds.
const TICK_MIN: Duration = Duration::from_secs(1);
const TICK_MAX: Duration = Duration::from_secs(3);

/// Watches one stream. Dropping it clears the warning.
pub(super) struct SilenceWatch {
    source: String,
    status: Arc<watch::Sender<AgentStatus>>,
    ticks: Interval,
    /// The ticks since the last message.
    silent_ticks: u32,
    is_raised: bool,
}

impl SilenceWatch {
    pub(super) fn new(spec: &AgentSpec, status: Arc<watch::Sender<AgentStatus>>) -> Self {
        let period = spec.limits.probe_interval.clamp(TICK_MIN, TICK_MAX);
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            source: spec.source.clone(),
            status,
            ticks,
            silent_ticks: 0,
            is_raised: false,
        }
    }

    /// Waits for the next tick, and raises the warning if it is due. Cancellation-safe.
    pub(super) async fn tick(&mut self) {
        self.ticks.tick().await;
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        if self.silent_ticks <= SILENT_TICKS_MAX || self.is_raised {
            return;
        }
        self.is_raised = true;
        let seconds = (self.ticks.period() * SILENT_TICKS_MAX).as_secs();
        let (source, code) = (self.source.as_str(), WALSENDER_SILENT.code);
        let text = format!("the walsender has sent nothing for more than {seconds} s");
        let next = WALSENDER_SILENT.next.replace(NAME, source);
        warn!(source, code, next, "{text}");
        let warning = Diagnostic { code, text, next };
        self.status
            .send_modify(|status| status.warnings.push(warning));
    }

    pub(super) fn record_message(&mut self) {
        self.silent_ticks = 0;
        if self.is_raised {
            let code = WALSENDER_SILENT.code;
            info!(source = self.source, code, "warning cleared");
            self.clear();
        }
    }

    fn clear(&mut self) {
        if std::mem::take(&mut self.is_raised) {
            let is_other = |warning: &Diagnostic| warning.code != WALSENDER_SILENT.code;
            self.status
                .send_modify(|status| status.warnings.retain(is_other));
        }
    }
}

impl Drop for SilenceWatch {
    fn drop(&mut self) {
        self.clear();
    }
}
