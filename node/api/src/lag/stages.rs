//! Splits a delay into the four stages that a change passes.

use std::time::Duration;

use pgcapture_proto::admin::v1::Source;
use schemars::JsonSchema;
use serde::Serialize;

/// The seconds that the oldest pending change has spent in each stage. `None` if unknown.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, JsonSchema)]
pub struct Stages {
    pub commit_to_reader: Option<f64>,
    pub reader_to_log: Option<f64>,
    pub log_to_session: Option<f64>,
    pub session_to_ack: Option<f64>,
}

impl Stages {
    /// `pending` is the age of the oldest unacknowledged change in the change log, and `unacked_for`
    /// the time since its delivery. The first two stages of that change were not recorded, so they get
    /// the source's current delays. The time that remains was spent in the change log.
    pub(super) fn split(source: &Source, pending: Option<Duration>, unacked_for: Duration) -> Self {
        let status = source.status.as_ref();
        let read = status
            .and_then(|it| it.read_delay_micros)
            .map(Duration::from_micros);
        let store = read
            .and(status)
            .map(|it| Duration::from_micros(it.store_delay_micros));
        let upstream = read.unwrap_or_default() + store.unwrap_or_default();
        let ack = unacked_for.min(pending.unwrap_or_default());
        let mut left = pending.unwrap_or_default().max(upstream) - ack;
        let mut take = |wanted: Duration| {
            let taken = wanted.min(left);
            left -= taken;
            taken.as_secs_f64()
        };
        let reader_to_log = store.map(&mut take);
        let commit_to_reader = read.map(&mut take);
        Self {
            commit_to_reader,
            reader_to_log,
            log_to_session: pending.map(|_| left.as_secs_f64()),
            session_to_ack: pending.map(|_| ack.as_secs_f64()),
        }
    }

    /// Returns the stages in order, each with its name.
    pub const fn all(&self) -> [(&'static str, Option<f64>); 4] {
        [
            ("commit to reader", self.commit_to_reader),
            ("reader to durable log", self.reader_to_log),
            ("log to session", self.log_to_session),
            ("session to acknowledgement", self.session_to_ack),
        ]
    }

    /// Returns the sum of the known stages, or `None` if the destination's own stages are unknown.
    pub(super) fn total(&self) -> Option<Duration> {
        self.log_to_session?;
        Duration::try_from_secs_f64(self.all().iter().filter_map(|(_, it)| *it).sum()).ok()
    }

    pub(super) fn is_mostly_upstream(&self) -> bool {
        let [read, store, session, ack] = self.all().map(|(_, it)| it.unwrap_or_default());
        read + store > session + ack
    }
}
