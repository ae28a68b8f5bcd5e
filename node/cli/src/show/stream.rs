//! Output view of a stream.

use pgcapture_config::units::human_bytes;
use pgcapture_engine::{checkpoint::Checkpoint, lsn::Lsn};
use pgcapture_proto::admin::v1::{Position, Stream};
use serde::Serialize;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View},
};

#[derive(Clone, Debug, Serialize)]
pub(crate) struct StreamView {
    stream: String,
    source: String,
    health: String,
    health_reason: String,
    earliest: Option<String>,
    earliest_time: Option<String>,
    last: Option<String>,
    last_time: Option<String>,
    bytes: u64,
    segments: u64,
    epoch: u64,
    consumers: u32,
}

impl From<Stream> for StreamView {
    fn from(stream: Stream) -> Self {
        Self {
            stream: stream.name,
            source: stream.source,
            health: stream.health,
            health_reason: stream.health_reason,
            earliest: stream.earliest.map(position_text),
            earliest_time: time_text(stream.earliest_time),
            last: stream.last.map(position_text),
            last_time: time_text(stream.last_time),
            bytes: stream.bytes,
            segments: stream.segments,
            epoch: stream.epoch,
            consumers: stream.consumer_count,
        }
    }
}

/// Formats a position as a checkpoint, for example `16/B374D848|1f`.
pub(crate) fn position_text(position: Position) -> String {
    Checkpoint::new(Lsn(position.lsn), position.seq).to_string()
}

/// Formats microseconds since the Unix epoch. Returns `None` for 0, which means unknown.
pub(crate) fn time_text(micros: i64) -> Option<String> {
    let moment = jiff::Timestamp::from_microsecond(micros).ok()?;
    (micros != 0).then(|| moment.to_string())
}

impl View for StreamView {
    const COLUMNS: &'static [Column] = &[
        ("STREAM", false),
        ("SOURCE", false),
        ("HEALTH", false),
        ("SIZE", false),
        ("EARLIEST", false),
        ("LAST", false),
        ("CONSUMERS", false),
        ("EARLIEST TIME", true),
        ("LAST TIME", true),
        ("SEGMENTS", true),
        ("EPOCH", true),
    ];

    fn cells(&self) -> Vec<String> {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "–".to_owned());
        vec![
            self.stream.clone(),
            self.source.clone(),
            self.health.clone(),
            human_bytes(self.bytes),
            or_dash(&self.earliest),
            or_dash(&self.last),
            self.consumers.to_string(),
            or_dash(&self.earliest_time),
            or_dash(&self.last_time),
            self.segments.to_string(),
            self.epoch.to_string(),
        ]
    }

    fn hint(&self) -> Option<String> {
        let is_well = self.health_reason.is_empty();
        (!is_well).then(|| format!("! {}: {}", self.stream, self.health_reason))
    }
}

impl WaitTarget for StreamView {
    fn reaches(&self, until: Until) -> bool {
        match until {
            Until::Healthy | Until::CaughtUp | Until::Done => self.health == "writable",
        }
    }
}
