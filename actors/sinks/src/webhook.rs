//! PLACEHOLDER that the webhook helper replaces.

use pgcapture_engine::sink::{error::SinkError, event::Batching};

use crate::sink::Kind;

pub(crate) const KIND: Kind = Kind {
    name: "webhook",
    schemes: &[],
    formats: &[],
    has_debezium_schema: false,
    options: &[],
    batching: Batching {
        rows: 1,
        bytes: 1,
        flush_interval: std::time::Duration::ZERO,
    },
    follows_schemas: false,
    configure: |_| Err(SinkError::option("to", "placeholder")),
};
