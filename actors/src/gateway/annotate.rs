//! Adds table schemas, dump positions and dump marks to the messages of a session that asked for
//! them.
//!
//! The engine decides what to add. This module reads the catalog and watches the cluster state.

use std::{collections::BTreeSet, future::pending, mem, sync::Arc};

use pgcapture_engine::{
    apply::{change::Change, change_parser::ChangeParser},
    cluster::State,
    delivery::{
        capture_options::{CaptureOptions, OptionError},
        dump_marks::DumpMarks,
        filter::{Filter, is_ddl_row, peek_change},
        schemas::{Catalog, Recorded, RowSchema, SchemaTracker},
    },
    dump::TableName,
    log::batch::{Entry, EntryKind, MalformedBatch},
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::{CaptureMessage, DumpMark, TableSchema};
use prost::Message as _;
use tokio::sync::watch;

use super::{
    error::CaptureError,
    hub::Hub,
    metadata::StreamMetadata,
    writer::{Addition, Annotations, Rows},
};
use crate::cursors::SubscriptionId;

/// Computes the annotations of one session.
pub(super) struct Annotator {
    // Both fields are boxed, so that they do not enlarge the tasks of sessions without these options.
    schemas: Option<Box<Schemas>>,
    marks: Option<Box<Marks>>,
}

impl Annotator {
    pub(super) fn new(
        options: &CaptureOptions,
        id: &SubscriptionId,
        hub: &Hub,
    ) -> Result<Self, OptionError> {
        let metadata = |name: &str| {
            hub.metadata.get().cloned().ok_or_else(|| OptionError {
                name: name.to_owned(),
                reason: "this gateway does not support it".to_owned(),
            })
        };
        let filter = || {
            Filter::new(CaptureOptions {
                with_schemas: false,
                ..options.clone()
            })
        };
        let mut annotator = Self {
            schemas: None,
            marks: None,
        };
        if options.with_schemas {
            annotator.schemas = Some(Box::new(Schemas {
                metadata: metadata("Schemas")?,
                stream: id.stream.clone(),
                incarnation: 0,
                tracker: SchemaTracker::default(),
                filter: filter(),
            }));
        }
        if options.with_dump_marks {
            let mut state = metadata("DumpMarks")?.state();
            state.mark_changed();
            annotator.marks = Some(Box::new(Marks {
                state,
                id: id.clone(),
                sent: DumpMarks::default(),
                filter: filter(),
            }));
        }
        Ok(annotator)
    }

    /// Returns the annotations of `rows`, which the caller must then send.
    pub(super) async fn annotate(&mut self, rows: &Rows) -> Result<Annotations, CaptureError> {
        let mut annotations = Annotations::default();
        if let (Some(marks), Rows::Dump(rows)) = (&mut self.marks, rows) {
            let (dump, table) = (rows.origin.dump, &rows.origin.table);
            let begin = marks.sent.begin(dump, table);
            annotations.marks = marks.wanted(begin.into_iter().collect());
            annotations.dump_position = Some(rows.origin.at);
        }
        if let Some(schemas) = &mut self.schemas {
            annotations.additions = Box::pin(schemas.additions(rows)).await?;
        }
        Ok(annotations)
    }

    /// Waits until dumps of tables have ended, and returns their marks. Cancellation-safe.
    pub(super) async fn end_marks(&mut self) -> Vec<DumpMark> {
        if let Some(marks) = &mut self.marks {
            while marks.state.changed().await.is_ok() {
                let ends = marks.ends();
                if !ends.is_empty() {
                    return ends;
                }
            }
        }
        pending().await
    }
}

struct Marks {
    state: watch::Receiver<Arc<State>>,
    id: SubscriptionId,
    sent: DumpMarks,
    filter: Filter,
}

impl Marks {
    fn ends(&mut self) -> Vec<DumpMark> {
        let state = Arc::clone(&self.state.borrow_and_update());
        let dumps = state.dumps.values().map(Arc::as_ref);
        let id = &self.id;
        let dumps = dumps.filter(|dump| dump.stream == id.stream && dump.consumer == id.consumer);
        let ends = self.sent.ends(&dumps.collect::<Vec<_>>());
        self.wanted(ends)
    }

    fn wanted(&self, mut marks: Vec<DumpMark>) -> Vec<DumpMark> {
        marks.retain(|mark| self.filter.selects(&mark.schema, &mark.table));
        marks
    }
}

struct Schemas {
    metadata: Arc<dyn StreamMetadata>,
    stream: String,
    /// The source's incarnation at the latest row. The OIDs in `tracker` belong to its database.
    incarnation: u16,
    tracker: SchemaTracker,
    /// The session's filter without the option `Schemas`.
    filter: Filter,
}

impl Schemas {
    async fn additions(&mut self, rows: &Rows) -> Result<Vec<Addition>, CaptureError> {
        match rows {
            Rows::Redelivered(_) => self.tracker.rewind(),
            // Repeat the schema at the start of each range: the consumer may have rejected the row that carried it.
            Rows::Dump(rows) if rows.rows_before == 0 => self.tracker.repeat(&rows.origin.table),
            Rows::Dump(_) | Rows::Part(_) => {}
        }
        let payloads = rows.payloads();
        // A gap may hide DDL statements, so the tracked schemas are outdated after it.
        let mut gap = payloads
            .iter()
            .rposition(|it| it.first() == Some(&EntryKind::Gap.tag()));
        let changes = changes(payloads);
        let mut catalog = Catalog::new();
        let mut additions = Vec::new();
        let mut parser = ChangeParser::default();
        for (index, entry) in &changes {
            let incarnation = rows
                .position(*index)
                .map_or(self.incarnation, Lsn::incarnation);
            let follows_gap = gap.take_if(|gap| *gap < *index).is_some();
            if mem::replace(&mut self.incarnation, incarnation) != incarnation || follows_gap {
                self.tracker.forget_schemas();
                (catalog, parser) = Default::default();
            }
            let encoded = entry.inner().map_err(malformed)?;
            let parsed = parser.parse(encoded).map_err(malformed)?;
            let row = parsed.change;
            let (schemas, keeps_payload) = if is_ddl_row(row) {
                let is_wanted = |schema: &str, table: &str| self.filter.selects(schema, table);
                let recorded = Recorded::of(row);
                let schemas = recorded.map(|it| self.tracker.statement(it, is_wanted));
                let is_dumped = matches!(rows, Rows::Dump(_));
                let keeps_payload = is_dumped || self.filter.wants(entry).map_err(malformed)?;
                (schemas.unwrap_or_default(), keeps_payload)
            } else if parsed.has_same_shape {
                continue;
            } else {
                (self.of_row(row, &mut catalog, &changes).await?, true)
            };
            if !schemas.is_empty() || !keeps_payload {
                let fields = CaptureMessage {
                    schemas,
                    ..CaptureMessage::default()
                };
                additions.push(Addition {
                    index: *index,
                    fields: fields.encode_to_vec(),
                    keeps_payload,
                });
            }
        }
        if gap.is_some() {
            self.tracker = SchemaTracker::default();
        }
        Ok(additions)
    }

    /// Returns the schema to send with `row`, if any. A catalog query also fetches the other new
    /// tables of `changes`, to save connections to the source.
    async fn of_row(
        &mut self,
        row: &Change<'_>,
        catalog: &mut Catalog,
        changes: &[(usize, Entry<'_>)],
    ) -> Result<Vec<TableSchema>, CaptureError> {
        loop {
            match self.tracker.row(row, catalog) {
                RowSchema::Known => return Ok(Vec::new()),
                RowSchema::Send(schema) => return Ok(vec![schema]),
                RowSchema::NeedsCatalog => {}
            }
            let mut tables = self.new_tables(changes).map_err(malformed)?;
            tables.insert(table_name(row.schema, row.table));
            let tables = tables.into_iter().filter(|it| !catalog.contains_key(it));
            let tables: Vec<_> = tables.collect();
            let found = self
                .metadata
                .schemas(&self.stream, self.incarnation, &tables)
                .await;
            let found = found.map_err(CaptureError::SchemasUnavailable)?;
            catalog.extend(tables.into_iter().map(|name| (name, None)));
            for schema in found {
                catalog.insert(table_name(&schema.schema, &schema.table), Some(schema));
            }
        }
    }

    /// Returns the tables of `changes` for which the session has sent no schema.
    fn new_tables(
        &self,
        changes: &[(usize, Entry<'_>)],
    ) -> Result<BTreeSet<TableName>, MalformedBatch> {
        let mut tables = BTreeSet::new();
        for (_, entry) in changes {
            let peek = peek_change(entry.inner()?)?;
            let [schema, table] = [peek.schema, peek.table].map(String::from_utf8_lossy);
            if !self.tracker.knows(&schema, &table) {
                tables.insert(table_name(&schema, &table));
            }
        }
        Ok(tables)
    }
}

/// Returns the row changes among `payloads`, each with its index.
fn changes(payloads: Vec<&[u8]>) -> Vec<(usize, Entry<'_>)> {
    let kind = EntryKind::Change;
    let payloads = payloads.into_iter().enumerate();
    let changes = payloads.filter(|(_, payload)| payload.first() == Some(&kind.tag()));
    let entries = changes.map(|(index, payload)| {
        let entry = Entry {
            checkpoint: Default::default(),
            kind,
            payload,
        };
        (index, entry)
    });
    entries.collect()
}

fn table_name(schema: &str, table: &str) -> TableName {
    TableName {
        schema: schema.to_owned(),
        table: table.to_owned(),
    }
}

fn malformed(error: MalformedBatch) -> CaptureError {
    tracing::error!(%error, "cannot parse a row to find its schema");
    CaptureError::Failed
}
