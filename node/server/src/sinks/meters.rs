//! Records the metrics of one sink.

use std::time::Duration;

use metrics::{counter, gauge};
use pgcapture_proto::admin::v1::{Sink, SinkState};

const STATES: [(SinkState, &str); 5] = [
    (SinkState::Starting, "starting"),
    (SinkState::Running, "running"),
    (SinkState::Retrying, "retrying"),
    (SinkState::Halted, "halted"),
    (SinkState::Paused, "paused"),
];

pub(super) fn report(sink: &Sink, error_count: u64) {
    let labels = [("sink", sink.name.clone()), ("source", sink.source.clone())];
    for (state, word) in STATES {
        let [name, source] = labels.clone();
        let labels = [name, source, ("state", word.to_owned())];
        gauge!("pgcapture_sink_state", &labels).set(u8::from(sink.state() == state));
    }
    let stale_count = u32::try_from(sink.stale.len()).unwrap_or(u32::MAX);
    gauge!("pgcapture_sink_lag_seconds", &labels).set(Duration::from_micros(sink.lag_micros));
    gauge!("pgcapture_sink_stale_tables", &labels).set(stale_count);
    counter!("pgcapture_sink_rows_total", &labels).absolute(sink.rows);
    counter!("pgcapture_sink_dead_letters_total", &labels).absolute(sink.dead_letters);
    counter!("pgcapture_sink_errors_total", &labels).absolute(error_count);
}
