//! The record that a sink stores in its target, and who may continue from it.

use serde::{Deserialize, Serialize};

use super::error::SinkError;
use crate::{
    checkpoint::{Checkpoint, Epoch},
    codes::sink,
    formats,
};

/// One running instance of a sink.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writer {
    /// Identifies the sink and its source. Positions are comparable only under the same ID.
    pub id: String,
    /// The epoch of the source's owner.
    pub epoch: Epoch,
    /// Whether the writer may replace the stamp of another sink.
    pub takes_over: bool,
}

/// The writer and position of a target, stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    pub format: u32,
    pub writer: String,
    pub epoch: u64,
    /// Every change up to this checkpoint is in the target. Text, because an LSN can exceed 2⁵³.
    pub position: Option<String>,
}

impl Writer {
    /// Returns the stamp to store at `position`.
    #[must_use]
    pub fn stamp(&self, position: Option<Checkpoint>) -> Stamp {
        Stamp {
            format: formats::SINK_STAMP,
            writer: self.id.clone(),
            epoch: self.epoch.0,
            position: position.map(|checkpoint| checkpoint.to_string()),
        }
    }

    /// Returns the position from which this writer continues, given the target's latest stamp.
    ///
    /// # Errors
    ///
    /// Fails if the stamp is unreadable, or belongs to another sink or to a newer epoch.
    pub fn resume(&self, stored: Option<&Stamp>) -> Result<Option<Checkpoint>, SinkError> {
        let Some(stored) = stored else {
            return Ok(None);
        };
        if stored.format > formats::SINK_STAMP {
            let message = "a newer release of pgcapture has written to the target";
            return Err(SinkError::new(&sink::INCOMPATIBLE, message));
        }
        if stored.writer != self.id {
            let message = format!("the target belongs to the sink {}", stored.writer);
            return match self.takes_over {
                true => Ok(None),
                false => Err(SinkError::new(&sink::SECOND_WRITER, message)),
            };
        }
        if stored.epoch > self.epoch.0 {
            let (theirs, ours) = (stored.epoch, self.epoch);
            let message = format!("the target has epoch {theirs}, and this node has epoch {ours}");
            return Err(SinkError::new(&sink::FENCED, message));
        }
        let position = stored.position.as_deref().map(str::parse).transpose();
        position.map_err(|error| {
            let message = format!("the position stored in the target is invalid: {error}");
            SinkError::new(&sink::INCOMPATIBLE, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    fn writer(id: &str, epoch: u64) -> Writer {
        Writer {
            id: id.to_owned(),
            epoch: Epoch(epoch),
            takes_over: false,
        }
    }

    const AT: Option<Checkpoint> = Some(Checkpoint::new(Lsn(0x16_B374_D848), 31));

    #[test]
    fn the_stored_format_is_stable() {
        let json = r#"{"format":1,"writer":"a","epoch":2,"position":"16/B374D848|1f"}"#;
        let stamp = writer("a", 2).stamp(AT);
        assert_eq!(serde_json::to_string(&stamp).unwrap(), json);
        assert_eq!(serde_json::from_str::<Stamp>(json).unwrap(), stamp);
    }

    #[test]
    fn only_the_same_sink_continues_and_only_at_its_latest_epoch() {
        let stored = writer("a", 2).stamp(AT);
        let code = |writer: Writer| writer.resume(Some(&stored)).unwrap_err().code.code;
        assert_eq!(writer("a", 2).resume(Some(&stored)), Ok(AT));
        assert_eq!(writer("a", 3).resume(Some(&stored)), Ok(AT));
        assert_eq!(code(writer("a", 1)), "PGC-K11");
        assert_eq!(code(writer("b", 9)), "PGC-K10");
    }

    #[test]
    fn a_takeover_discards_the_other_sinks_position() {
        let mut successor = writer("b", 1);
        successor.takes_over = true;
        assert_eq!(successor.resume(Some(&writer("a", 2).stamp(AT))), Ok(None));
    }
}
