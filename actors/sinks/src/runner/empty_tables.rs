//! Describes the tables for which a dump had no rows. The stream has no schema for them.

use std::sync::Arc;

use pgcapture_engine::sink::{
    error::SinkError,
    event::{Body, Event},
    table::Table,
};

use crate::{definition::Definition, host::Host};

/// Returns a schema event for each table in `ends`, which are `DumpEnd` events of one dump.
pub(super) async fn schema_events(
    definition: &Definition,
    host: &dyn Host,
    ends: &[Event],
) -> Result<Vec<Event>, SinkError> {
    let Some(end) = ends.iter().max_by_key(|it| it.version) else {
        return Ok(Vec::new());
    };
    let incarnation = end.version.lsn.incarnation();
    let names = ends.iter().filter_map(Event::table).cloned();
    let schemas = host.schemas(&names.collect()).await?;
    let mut previewer = definition.previewer(host).await?;
    previewer.add_types(host.types(incarnation).await?);
    // Only warn if a rule conflicts with the current catalog: a later migration may fix that before a row arrives.
    let sink = &definition.names().sink;
    let warn =
        |error: &SinkError| tracing::warn!(sink, "an empty table is not created yet: {error}");
    let tables = schemas
        .iter()
        .filter_map(|it| previewer.preview(it).inspect_err(warn).ok());
    let events = tables.map(|table| Event {
        body: Body::Schema(Arc::new(Table {
            incarnation,
            ..Arc::unwrap_or_clone(table)
        })),
        ..end.clone()
    });
    Ok(events.collect())
}
