//! Encodes an event as a Kafka sink does.

use pgcapture_engine::{
    lsn::PgTime,
    sink::{
        event::{Body, Event},
        settings::Format,
    },
};

use super::facts::Record;
use crate::{
    format::{self, Encoder, Output, Unencodable},
    testing::target,
};

/// One second after the commit time of the tests' changes.
const NOW: PgTime = PgTime::from_unix_micros(1_896_076_801_000_000);

pub(super) fn encoder(has_schema: bool) -> Box<dyn Encoder> {
    let mut target = target("kafka://127.0.0.1", Format::Debezium, &[]);
    target.has_debezium_schema = has_schema;
    format::encoder(&target, "shop")
}

pub(super) fn encode(encoder: &mut Box<dyn Encoder>, event: &Event) -> Result<Record, Unencodable> {
    let (mut key, mut value) = (Output::default(), Output::default());
    match &event.body {
        Body::Row(row) => encoder.key(&row.table, row.cells(), &mut key)?,
        Body::Message { prefix, .. } => encoder.message_key(prefix, &mut key),
        Body::Truncate(_) | Body::Schema(_) | Body::DumpEnd(_) => {}
    }
    encoder.event(event, NOW, &mut value)?;
    Ok(Record {
        key: key.into_text(),
        value: value.into_text(),
    })
}
