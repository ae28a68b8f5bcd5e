//! Shares the in-memory schedules of `pgcapture controller` between calls, and wakes the pulls that wait for them.

use std::time::Duration;

use pgcapture_actors::dump::{DumpError, ScheduledRange};
use pgcapture_engine::{
    codes,
    dump::relay::{Outcome, Relay, RelayAction, RelayError, TablePages},
};
use tokio::sync::watch;

use crate::rpc::dumps::reject;

/// Schedules of uris that name no stream of this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RelayHandle(watch::Sender<Relay>);

impl RelayHandle {
    pub(super) fn changes(&self) -> watch::Receiver<Relay> {
        self.0.subscribe()
    }

    pub(super) fn schedule(&self, uri: &str, ranges: Vec<ScheduledRange>) -> Result<(), DumpError> {
        let count = ranges.len();
        let ranges = ranges.into_iter().map(|it| (it.table, it.pages)).collect();
        let mut scheduled = Ok(());
        self.0
            .send_modify(|relay| scheduled = relay.schedule(uri, ranges));
        scheduled.map_err(|error| {
            let error_code = match error {
                RelayError::AlreadyScheduled => &codes::dump::ALREADY_ACTIVE,
                RelayError::Full => &codes::dump::BAD_REQUEST,
            };
            reject(error_code, format!("uri \"{uri}\": {error}"))
        })?;
        tracing::info!(uri, ranges = count, "dump schedule is waiting for gateways");
        Ok(())
    }

    pub(super) fn stop(&self, uri: &str) {
        self.0.send_modify(|relay| relay.stop(uri));
    }

    pub(super) fn set_cool_down(&self, uri: &str, cool_down: Duration) {
        self.0
            .send_modify(|relay| relay.set_cool_down(uri, cool_down));
    }

    pub(super) fn take(&self, uri: &str, idle_for: Option<Duration>) -> RelayAction {
        let mut turn = RelayAction::Idle;
        self.0.send_if_modified(|relay| {
            turn = relay.take(uri, idle_for);
            // Taking a range cannot unblock another pull, so do not notify.
            false
        });
        turn
    }

    pub(super) fn end(&self, uri: &str, range: TablePages, outcome: Outcome) {
        self.0.send_modify(|relay| {
            if relay.end(uri, range, outcome) {
                tracing::info!(uri, "dump schedule finished");
            }
        });
    }
}
