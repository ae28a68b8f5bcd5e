//! PLACEHOLDER that the Debezium helper replaces.

use std::sync::Arc;

use pgcapture_engine::{
    lsn::PgTime,
    sink::{
        event::Event,
        table::{Cell, Table},
    },
};

use super::encoder::{Encoder, Unencodable};
use crate::sink::Target;

pub(super) struct Debezium(super::json::Json);

impl Debezium {
    pub(super) fn new(_target: &Target, _prefix: &str) -> Self {
        Self(Default::default())
    }
}

impl Encoder for Debezium {
    fn event(&mut self, event: &Event, now: PgTime, out: &mut String) -> Result<(), Unencodable> {
        self.0.event(event, now, out)
    }
    fn key(
        &mut self,
        table: &Arc<Table>,
        cells: &[Cell],
        out: &mut String,
    ) -> Result<(), Unencodable> {
        self.0.key(table, cells, out)
    }
    fn message_key(&mut self, prefix: &str, out: &mut String) {
        self.0.message_key(prefix, out);
    }
}
