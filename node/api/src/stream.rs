//! View of a stream.

use pgcapture_engine::{checkpoint::Checkpoint, lsn::Lsn};
use pgcapture_proto::admin::v1::{Position, Stream};
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StreamView {
    pub stream: String,
    pub source: String,
    pub health: String,
    pub health_reason: String,
    pub earliest: Option<String>,
    pub earliest_time: Option<String>,
    pub last: Option<String>,
    pub last_time: Option<String>,
    pub bytes: u64,
    pub segments: u64,
    pub epoch: u64,
    pub consumers: u32,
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
pub fn position_text(position: Position) -> String {
    Checkpoint::new(Lsn(position.lsn), position.seq).to_string()
}

/// Formats microseconds since the Unix epoch. Returns `None` for 0, which means unknown.
pub(crate) fn time_text(micros: i64) -> Option<String> {
    let moment = jiff::Timestamp::from_microsecond(micros).ok()?;
    (micros != 0).then(|| moment.to_string())
}
