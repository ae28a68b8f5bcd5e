//! The records of the position topic: the stamp, and the table that each topic belongs to.

use std::collections::HashMap;

use pgcapture_engine::{
    codes::sink,
    dump::TableName,
    sink::{error::SinkError, stamp::Stamp},
};
use rdkafka::Message as _;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    cluster::{Cluster, Topic, TopicId},
    reader::{Ranges, Reader},
};

/// All records are in the first partition, however many the topic has.
pub(super) const PARTITION: i32 = 0;

pub(super) const STAMP_KEY: &str = "stamp";

/// Followed by a topic's name. The value is an [`Owner`].
pub(super) const OWNER_KEY: &str = "topic:";

/// The maximum number of tables under one prefix.
pub(super) const TOPICS_MAX: usize = 100_000;

/// The table that the sink writes to a topic.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Owner {
    #[serde(flatten)]
    pub(super) table: TableName,
    pub(super) topic_id: Option<TopicId>,
}

#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) stamp: Option<Stamp>,
    pub(super) owners: HashMap<String, Owner>,
}

/// Reads the records before any open transaction. A running writer may have stored newer ones.
pub(super) fn peek(reader: &Reader, topic: &Topic) -> Result<Stored, SinkError> {
    if topic.expires_records {
        let message = format!(
            "the topic {} must have cleanup.policy=compact, or Kafka deletes the sink's position",
            topic.name
        );
        return Err(SinkError::new(&sink::INCOMPATIBLE, message));
    }
    let ranges = Ranges::from([(PARTITION, reader.stable(&topic.name, PARTITION)?)]);
    scan(reader, &topic.name, &ranges)
}

/// Reads all committed records. Call it after fencing the previous writer.
pub(super) fn read(cluster: &Cluster, reader: &Reader, topic: &Topic) -> Result<Stored, SinkError> {
    let mut ranges = reader.settle(&topic.name, &cluster.high_watermarks(topic)?)?;
    ranges.retain(|partition, _| *partition == PARTITION);
    scan(reader, &topic.name, &ranges)
}

fn scan(reader: &Reader, topic: &str, ranges: &Ranges) -> Result<Stored, SinkError> {
    let (mut stamp, mut owners) = (None, HashMap::new());
    reader.scan(topic, ranges, |record| {
        let key = String::from_utf8_lossy(record.key().unwrap_or_default());
        if key == STAMP_KEY {
            stamp = record.payload().map(<[u8]>::to_vec);
        } else if let Some(name) = key.strip_prefix(OWNER_KEY) {
            match record.payload() {
                Some(json) => owners.insert(name.to_owned(), parse(topic, json)?),
                None => owners.remove(name),
            };
        }
        match owners.len() > TOPICS_MAX {
            true => Err(unreadable(topic)),
            false => Ok(()),
        }
    })?;
    let stamp = stamp.map(|json| parse(topic, &json)).transpose()?;
    Ok(Stored { stamp, owners })
}

fn parse<T: DeserializeOwned>(topic: &str, json: &[u8]) -> Result<T, SinkError> {
    serde_json::from_slice(json).map_err(|_| unreadable(topic))
}

fn unreadable(topic: &str) -> SinkError {
    let message = format!("the topic {topic} has records that this release cannot read");
    SinkError::new(&sink::INCOMPATIBLE, message)
}
