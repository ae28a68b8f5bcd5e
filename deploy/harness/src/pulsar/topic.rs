//! The messages of a Pulsar topic, and a checker for their order.

use anyhow::{Context as _, Result};
use pgcapture_proto::pgcapture::{Message, message::Type};
use prost::Message as _;

/// The ledger id and the entry id of an entry in a topic.
pub type EntryId = (i64, i64);

/// A message as it is stored in a topic.
#[derive(Clone, Debug)]
pub struct TopicMessage {
    /// The commit LSN and the sequence number within the transaction, parsed from the message key.
    pub position: (u64, u32),
    /// The writer's epoch, or `None` if the Go implementation wrote the message.
    pub epoch: Option<u64>,
    pub content: Type,
}

impl TopicMessage {
    pub(super) fn read(key: &str, epoch: Option<u64>, payload: &[u8]) -> Result<Self> {
        let content = Message::decode(payload)?.r#type;
        Ok(Self {
            position: position(key)
                .with_context(|| format!("the key {key:?} is not a valid position"))?,
            epoch,
            content: content.context("the message is empty")?,
        })
    }
}

fn position(key: &str) -> Option<(u64, u32)> {
    let (lsn, seq) = key.split_once('|')?;
    let (high, low) = lsn.split_once('/')?;
    let hex = |text| u32::from_str_radix(text, 16).ok();
    Some((
        u64::from(hex(high)?) << 32 | u64::from(hex(low)?),
        hex(seq)?,
    ))
}

/// Checks a topic for duplicate or reordered messages, and for a message from an older epoch after
/// one from a newer epoch. Returns each violation with the name of the violated property.
#[must_use]
pub fn check_topic(messages: &[TopicMessage]) -> Vec<(&'static str, String)> {
    let (mut findings, mut last, mut newest) = (Vec::new(), None, None);
    for TopicMessage {
        position,
        epoch,
        content,
    } in messages
    {
        if epoch.is_some() && *epoch < newest {
            let what = format!("{epoch:?} after {newest:?} at {position:?}");
            findings.push(("topic/older_epoch", what));
        }
        newest = newest.max(*epoch);
        // A keepalive repeats an earlier position and has none of its own.
        if matches!(content, Type::KeepAlive(_)) {
            continue;
        }
        if Some(position) <= last {
            findings.push(("topic/step_back", format!("{position:?} after {last:?}")));
        }
        last = Some(position);
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: [u8; 2] = [0x0A, 0];
    const KEEP_ALIVE: [u8; 2] = [0x22, 0];

    #[test]
    fn duplicates_position_regressions_and_older_epochs_are_found() {
        for (key, epoch, payload, wanted) in [
            ("1/A|10", 2, BEGIN, None),
            ("1/A|f", 3, KEEP_ALIVE, None),
            ("1/A|f", 3, BEGIN, Some("topic/step_back")),
            ("0/FF|0", 2, BEGIN, Some("topic/step_back")),
            ("1/B|0", 1, BEGIN, Some("topic/older_epoch")),
            ("1/B|0", 1, KEEP_ALIVE, Some("topic/older_epoch")),
        ] {
            let first = TopicMessage::read("1/A|f", Some(2), &BEGIN).unwrap();
            let next = TopicMessage::read(key, Some(epoch), &payload).unwrap();
            let found = check_topic(&[first, next]).pop();
            assert_eq!(found.map(|(kind, _)| kind), wanted, "{key} {epoch}");
        }
    }
}
