//! Applies a sink's rules to tables and rows that do not come from its session.

use std::sync::Arc;

use pgcapture_proto::pgcapture::TableSchema;

use super::{Collector, malformed, tables::Carrier};
use crate::{
    apply::change::{Change, WireValue, next},
    dump::copy_row::EncodedRows,
    sink::{error::SinkError, event::Row, mapping::Mapped, table::Table},
};

/// The number of the field `change` in `pgcapture.Message`.
const MESSAGE_CHANGE: u64 = 3;

impl Collector {
    /// Returns the table that the sink would write for a schema from the catalog.
    ///
    /// # Errors
    ///
    /// Fails if the sink's rules do not apply to the table.
    pub fn preview(&mut self, schema: &TableSchema) -> Result<Arc<Table>, SinkError> {
        self.tables.set(schema, Carrier::Other);
        let (mapping, _) = self.mapping((&schema.schema, &schema.table), Carrier::Other)?;
        Ok(Arc::clone(&mapping.table))
    }

    /// Like [`Self::preview`], for a sink that is being added or changed.
    ///
    /// # Errors
    ///
    /// Also fails if a filter names an unknown enum label. A running sink accepts that, because its
    /// rows can be older than the label.
    pub fn check(&mut self, schema: &TableSchema) -> Result<Arc<Table>, SinkError> {
        let table = self.preview(schema)?;
        let (mapping, _) = self.mapping((&schema.schema, &schema.table), Carrier::Other)?;
        mapping.check_labels().map(|()| table)
    }

    /// Returns the rows that the sink would write for a dump of a table that was previewed.
    ///
    /// # Errors
    ///
    /// Fails if a row does not match the previewed schema.
    pub fn preview_rows(&mut self, encoded: &EncodedRows) -> Result<Vec<Row>, SinkError> {
        let mut rows = Vec::with_capacity(encoded.rows.len());
        let mut rest = encoded.bytes.as_ref();
        while !rest.is_empty() {
            let Ok((MESSAGE_CHANGE, WireValue::Bytes(change))) = next(&mut rest) else {
                return Err(malformed());
            };
            let change = Change::parse(change).map_err(|_| malformed())?;
            let (mapping, _) = self.mapping((change.schema, change.table), Carrier::Other)?;
            match mapping
                .apply(&change, true, self.growth_max())
                .map(|(mapped, _)| mapped)
            {
                Ok(Mapped::Nothing) => {}
                Ok(Mapped::One(row) | Mapped::Undecided(row)) => rows.push(row),
                Ok(Mapped::TooLong(row, _)) => rows.push(mapping.without_long_values(row)),
                Ok(Mapped::KeyChange(_) | Mapped::Incomplete(..) | Mapped::Withheld(_))
                | Err(_) => {
                    return Err(malformed());
                }
            }
        }
        Ok(rows)
    }
}
