//! Turns a batch into one file per table, and decides which tables need a resync. No I/O.

use std::{collections::HashMap, sync::Arc};

use pgcapture_engine::{
    codes::sink,
    dump::TableName,
    lsn::{Lsn, PgTime},
    sink::{
        error::SinkError,
        event::{Batch, Body, Event, Operation, Row},
        rules::ColumnList,
        settings::Format,
        table::{Exactness, SWITCHED, Table},
    },
};

use super::{
    commit::NewFile,
    content::{Content, Lines},
    field::{self, Field},
    layout,
    parquet_file::ParquetFile,
    shape::{self, Shape, Transition},
};
use crate::{
    format::Output,
    sink::{Target, WriteError},
};

/// The resync reason for an insert that lacks unchanged TOASTed values. Readers cannot look these values
/// up, because no earlier row has the same key.
const INCOMPLETE_INSERT: &str = "a row with an unchanged TOASTed value got a new key or entered \
                                 the filter; REPLICA IDENTITY FULL avoids this resync";

/// The settings that determine the content of files.
pub(super) struct Encoding {
    pub(super) target: Arc<Target>,
    pub(super) strings: ColumnList,
}

/// The events of a batch that belong to one table, or its logical messages.
#[derive(Debug, Default)]
pub(super) struct Group {
    starts_with_dump_row: bool,
    pub(super) name: Option<TableName>,
    /// `None` for a truncate or the end of a resync.
    pub(super) table: Option<Arc<Table>>,
    indexes: Vec<usize>,
    /// The last committed shapes of this name and of this OID, which the caller looks up.
    pub(super) by_name: Option<Arc<Shape>>,
    pub(super) by_oid: Option<Arc<Shape>>,
}

#[derive(Default)]
pub(super) struct Encoded {
    pub(super) files: Vec<NewFile>,
    /// The shapes among `files`, by directory.
    pub(super) shapes: Vec<(String, Arc<Shape>)>,
    /// The resyncs to request before the commit.
    pub(super) stale: Vec<(TableName, String, Lsn)>,
    rejected: Vec<(usize, String)>,
    /// How many more bytes of JSON lines may stay in memory.
    room: usize,
}

pub(super) fn groups(batch: &Batch) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    let mut places = HashMap::new();
    let mut place = 0;
    for (index, event) in batch.events.iter().enumerate() {
        let table = match &event.body {
            Body::Row(Row { table, .. }) | Body::Schema(table) => Some(table),
            Body::Message { .. } | Body::Truncate(_) | Body::DumpEnd(_) => None,
        };
        let last = groups.get(place).and_then(|group| group.table.as_ref());
        let is_same = last.zip(table).is_some_and(|(a, b)| Arc::ptr_eq(a, b));
        if !is_same {
            place = *places.entry(event.table()).or_insert_with(|| {
                groups.push(Group {
                    name: event.table().cloned(),
                    starts_with_dump_row: matches!(&event.body, Body::Row(it) if it.operation == Operation::Read),
                    ..Group::default()
                });
                groups.len() - 1
            });
        }
        if let Some(group) = groups.get_mut(place) {
            group.indexes.push(index);
            if !is_same {
                group.table = table.cloned();
            }
        }
    }
    groups
}

impl Group {
    fn events<'a>(&self, batch: &'a Batch) -> impl DoubleEndedIterator<Item = (usize, &'a Event)> {
        let indexes = self.indexes.iter();
        indexes.filter_map(|&index| Some((index, batch.events.get(index)?)))
    }
}

fn cannot_encode(error: impl std::fmt::Display) -> SinkError {
    SinkError::new(
        &sink::INCOMPATIBLE,
        format!("cannot encode a file: {error}"),
    )
}

impl Encoded {
    /// Adds the table's shape to the commit if it has changed, and compares it with the last one.
    fn follow(
        &mut self,
        group: &Group,
        fields: &[(usize, Field)],
    ) -> Result<Transition, SinkError> {
        let table = group.table.as_ref();
        let Some(table) = table.filter(|table| table.exactness != Exactness::Key) else {
            return Ok(Transition::Compatible { added: Vec::new() });
        };
        let shape = Arc::new(Shape::new(table, fields, group.by_oid.as_deref()));
        let by_name = (layout::shapes_by_name(&table.name), &group.by_name);
        let by_oid = (table.oid != 0).then(|| (layout::shapes_by_oid(table.oid), &group.by_oid));
        for (directory, last) in [by_name].into_iter().chain(by_oid) {
            if last.as_ref() != Some(&shape) {
                let json = serde_json::to_vec(&*shape).map_err(cannot_encode)?;
                self.files.push(NewFile {
                    directory: directory.clone(),
                    extension: "json",
                    content: Content::Encoded(json.into()),
                });
                self.shapes.push((directory, Arc::clone(&shape)));
            }
        }
        let last = (group.by_name.as_deref(), group.by_oid.as_deref());
        Ok(match shape::transition(last, &shape, table, fields) {
            // No dump spans a switchover, so the dump that delivers these rows is already the resync.
            Transition::Stale(reason) if reason == SWITCHED && group.starts_with_dump_row => {
                Transition::Compatible { added: Vec::new() }
            }
            other @ (Transition::Compatible { .. } | Transition::Stale(_)) => other,
        })
    }

    fn request_resync(&mut self, batch: &Batch, group: &Group, reason: String) {
        if let Some((name, (_, last))) = group.name.clone().zip(group.events(batch).next_back()) {
            self.stale.push((name, reason, last.version.lsn));
        }
    }

    fn add_file(&mut self, group: &Group, extension: &'static str, content: Content) {
        let directory = group.name.as_ref().map(layout::table_directory);
        self.files.push(NewFile {
            directory: directory.unwrap_or_else(|| layout::MESSAGES.to_owned()),
            extension,
            content,
        });
    }

    fn add_lines(&mut self, group: &Group, lines: Lines) -> Result<(), SinkError> {
        if let Transition::Stale(reason) = self.follow(group, &[])? {
            self.request_resync(&lines.batch, group, reason);
        }
        let mut out = Output::limited(self.room);
        self.rejected.extend(lines.encode(&mut out, || true));
        let bytes = out.size();
        if bytes > self.room {
            let lines = Arc::new(lines);
            self.add_file(group, "jsonl", Content::Streamed { lines, bytes });
        } else if bytes > 0 {
            self.room -= bytes;
            self.add_file(group, "jsonl", Content::Encoded(out.into_text().into()));
        }
        Ok(())
    }

    /// Starts the group's file, with a row for added columns if there are any. Also returns the reason
    /// for a resync, if the table needs one.
    fn start_parquet(
        &mut self,
        batch: &Batch,
        group: &Group,
        strings: &ColumnList,
    ) -> Result<(ParquetFile, Option<String>), SinkError> {
        if group.name.is_none() {
            return Ok((ParquetFile::for_messages(), None));
        }
        let Some((table, (_, first))) = group.table.as_ref().zip(group.events(batch).next()) else {
            // Some readers need the same columns in all files of a table.
            let fields = group.by_name.iter().flat_map(|shape| shape.fields.clone());
            return Ok((ParquetFile::new(fields.enumerate()), None));
        };
        let fields = field::fields(table, strings);
        let mut file = ParquetFile::new(fields.clone());
        Ok(match self.follow(group, &fields)? {
            Transition::Stale(reason) => (file, Some(reason)),
            Transition::Compatible { added } if added.is_empty() => (file, None),
            Transition::Compatible { added } => match file.push_added(first, table, &added) {
                Ok(()) => (file, None),
                Err(reason) => (ParquetFile::new(fields), Some(reason)),
            },
        })
    }

    fn add_parquet(
        &mut self,
        batch: &Batch,
        group: &Group,
        strings: &ColumnList,
    ) -> Result<(), SinkError> {
        let (mut file, mut stale) = self.start_parquet(batch, group, strings)?;
        for (index, event) in group.events(batch) {
            match &event.body {
                Body::Row(row) => {
                    if let Err(reason) = file.push_row(event, row) {
                        self.rejected.push((index, reason));
                    }
                    if row.operation == Operation::Insert && row.new.has_absent() {
                        stale.get_or_insert_with(|| INCOMPLETE_INSERT.to_owned());
                    }
                }
                Body::Message { prefix, content } => file.push_message(event, prefix, content),
                Body::Truncate(_) | Body::DumpEnd(_) => file.push_marker(event),
                Body::Schema(_) => {}
            }
            if self.rejected.is_empty() {
                file.encode_if_due().map_err(cannot_encode)?;
            }
        }
        if let Some(reason) = stale {
            self.request_resync(batch, group, reason);
        }
        if self.rejected.is_empty()
            && let Some(content) = file.finish().map_err(cannot_encode)?
        {
            self.add_file(group, "parquet", Content::Encoded(content));
        }
        Ok(())
    }
}

impl Encoding {
    /// Encodes a batch, or names all of its events that the format cannot hold. Keeps at most
    /// `bytes_max` of JSON lines in memory.
    pub(super) fn encode(
        &self,
        batch: &Arc<Batch>,
        groups: &[Group],
        now: PgTime,
        bytes_max: usize,
    ) -> Result<Encoded, WriteError> {
        let mut encoded = Encoded {
            room: bytes_max,
            ..Encoded::default()
        };
        for group in groups {
            match self.target.format {
                Format::Parquet => encoded.add_parquet(batch, group, &self.strings)?,
                Format::Json | Format::Debezium => {
                    let lines = Lines {
                        target: Arc::clone(&self.target),
                        batch: Arc::clone(batch),
                        indexes: group.indexes.clone(),
                        now,
                    };
                    encoded.add_lines(group, lines)?;
                }
            }
        }
        if encoded.rejected.is_empty() {
            return Ok(encoded);
        }
        encoded.rejected.sort_unstable();
        Err(WriteError::Rejected {
            written: 0,
            events: encoded.rejected,
        })
    }
}
