//! Builds one Parquet file: a table's columns, followed by the metadata columns.

use std::sync::Arc;

use bytes::Bytes;
use parquet::{
    basic::{Compression, LogicalType, Repetition, Type as Physical},
    errors::ParquetError,
    file::properties::{EnabledStatistics, WriterProperties},
    schema::types::{ColumnPath, Type},
};
use pgcapture_engine::sink::{
    cells::{Cell, Cells},
    event::{Event, Operation, Row},
    table::Table,
};

use super::{
    column::ColumnData,
    field::{Field, STRING_COLUMNS, Scalar},
    row_group::RowGroup,
};
use crate::format::json::{operation_name, write_version};

const VERSION: &str = "_pgc_version";

/// The operation of a row that sets new columns in all earlier rows. It sorts before the operations
/// of rows, which can have the same version.
const ADD_COLUMN: &str = "add_column";

/// The length of a UUID and of a wide decimal.
const FIXED_BYTES: i32 = 16;

/// How many rows are converted before they are encoded.
const PENDING_ROWS_MAX: usize = 1_024;

/// After a method has failed, the file must not be encoded or finished.
pub(super) struct ParquetFile {
    /// Each column with the index of its cells.
    columns: Vec<(usize, ColumnData)>,
    operation: ColumnData,
    version: ColumnData,
    commit_time: ColumnData,
    unchanged: ColumnData,
    version_text: String,
    /// The number of rows that are not yet in `row_group`.
    pending_count: usize,
    row_group: Option<RowGroup>,
}

fn parquet_type(field: &Field) -> Result<Arc<Type>, ParquetError> {
    let physical = field.scalar.physical_type();
    let name = if field.is_list {
        "element"
    } else {
        &field.name
    };
    let mut value = Type::primitive_type_builder(name, physical)
        .with_repetition(Repetition::OPTIONAL)
        .with_logical_type(field.scalar.logical_type());
    if physical == Physical::FIXED_LEN_BYTE_ARRAY {
        value = value.with_length(FIXED_BYTES);
    }
    if let Scalar::Decimal { precision, scale } = field.scalar {
        value = value
            .with_precision(precision.into())
            .with_scale(scale.into());
    }
    let value = Arc::new(value.build()?);
    if !field.is_list {
        return Ok(value);
    }
    let repeated = Type::group_type_builder("list")
        .with_repetition(Repetition::REPEATED)
        .with_fields(vec![value]);
    let list = Type::group_type_builder(&field.name)
        .with_repetition(Repetition::OPTIONAL)
        .with_logical_type(Some(LogicalType::List))
        .with_fields(vec![Arc::new(repeated.build()?)]);
    list.build().map(Arc::new)
}

fn schema(columns: &[&mut ColumnData]) -> Result<Type, ParquetError> {
    let types = columns.iter().map(|data| parquet_type(&data.field));
    Type::group_type_builder("schema")
        .with_fields(types.collect::<Result<_, _>>()?)
        .build()
}

/// Only strings get a dictionary. For numbers and versions it costs time and rarely saves space.
/// A column with large values gets no dictionary and no statistics, which both copy values.
fn properties(columns: &[&mut ColumnData]) -> WriterProperties {
    let mut properties = WriterProperties::builder()
        .set_compression(Compression::SNAPPY)
        .set_dictionary_enabled(false);
    for data in columns {
        let path = ColumnPath::new(vec![data.field.name.clone()]);
        if data.has_large_value() {
            properties = properties.set_column_statistics_enabled(path, EnabledStatistics::None);
        } else if data.field.scalar == Scalar::String && data.field.name != VERSION {
            properties = properties.set_column_dictionary_enabled(path, true);
        }
    }
    properties.build()
}

impl ParquetFile {
    pub(super) fn new(fields: impl IntoIterator<Item = (usize, Field)>) -> Self {
        let own = |name, scalar| ColumnData::new(Field::own(name, scalar));
        let columns = fields.into_iter();
        Self {
            columns: columns
                .map(|(index, field)| (index, ColumnData::new(field)))
                .collect(),
            operation: own("_pgc_op", Scalar::String),
            version: own(VERSION, Scalar::String),
            commit_time: own("_pgc_commit_time", Scalar::TimestampUtc),
            unchanged: ColumnData::new(Field {
                is_list: true,
                ..Field::own("_pgc_unchanged", Scalar::String)
            }),
            version_text: String::new(),
            pending_count: 0,
            row_group: None,
        }
    }

    /// Creates a file for logical messages.
    pub(super) fn for_messages() -> Self {
        let fields = [("prefix", Scalar::String), ("content", Scalar::Binary)];
        let fields = fields.map(|(name, scalar)| Field::own(name, scalar));
        Self::new(fields.into_iter().enumerate())
    }

    /// Ends a row by adding its metadata columns. `is_unchanged` takes the index of a cell.
    fn end_row(&mut self, operation: &str, event: &Event, is_unchanged: impl Fn(usize) -> bool) {
        self.pending_count += 1;
        self.operation.push_bytes(operation.as_bytes());
        self.version_text.clear();
        write_version(event.version, &mut self.version_text);
        self.version.push_bytes(self.version_text.as_bytes());
        match event.commit_time {
            Some(time) => self.commit_time.push_int64(time.unix_micros()),
            None => self.commit_time.push_null(),
        }
        let unchanged = self.columns.iter().filter(|(at, _)| is_unchanged(*at));
        self.unchanged
            .push_strings(unchanged.map(|(_, data)| data.field.name.as_str()));
    }

    fn push_cells(&mut self, table: &Table, cells: &Cells) -> Result<(), String> {
        for (index, data) in &mut self.columns {
            let (Some(column), Some(cell)) = (table.columns.get(*index), cells.get(*index)) else {
                return Err("the row has fewer columns than its table".to_owned());
            };
            data.push(&table.types, column, cell).map_err(|unfit| {
                format!(
                    "the column \"{}\" has {unfit}, which its Parquet type cannot hold; add the \
                     column to the option {STRING_COLUMNS}",
                    column.name
                )
            })?;
        }
        Ok(())
    }

    /// Adds a change or a dump row. Returns the reason if a value does not fit.
    pub(super) fn push_row(&mut self, event: &Event, row: &Row) -> Result<(), String> {
        let cells = row.cells();
        self.push_cells(&row.table, cells)?;
        let has_unchanged = row.operation != Operation::Delete && cells.has_absent();
        self.end_row(operation_name(&event.body), event, |index| {
            has_unchanged && matches!(cells.get(index), Some(Cell::Absent))
        });
        Ok(())
    }

    /// Adds the row that gives the `added` columns their value in all rows before `event`.
    pub(super) fn push_added(
        &mut self,
        event: &Event,
        table: &Table,
        added: &[usize],
    ) -> Result<(), String> {
        let cells = table.columns.iter().enumerate().map(|(index, column)| {
            let value = column.existing_rows_value.as_ref();
            let value = value.filter(|_| added.contains(&index));
            value.map_or(Cell::Null, |text| Cell::Text(text.as_bytes()))
        });
        self.push_cells(table, &cells.collect())?;
        self.end_row(ADD_COLUMN, event, |index| !added.contains(&index));
        Ok(())
    }

    /// Adds the row for a truncate or the end of a resync.
    pub(super) fn push_marker(&mut self, event: &Event) {
        for (_, data) in &mut self.columns {
            data.push_null();
        }
        self.end_row(operation_name(&event.body), event, |_| false);
    }

    /// Adds a row to a file from [`Self::for_messages`].
    pub(super) fn push_message(&mut self, event: &Event, prefix: &str, content: &[u8]) {
        for ((_, data), value) in self.columns.iter_mut().zip([prefix.as_bytes(), content]) {
            data.push_bytes(value);
        }
        self.end_row(operation_name(&event.body), event, |_| false);
    }

    /// Encodes the pending rows if there are enough of them.
    pub(super) fn encode_if_due(&mut self) -> Result<(), ParquetError> {
        match self.pending_count >= PENDING_ROWS_MAX {
            true => self.encode(),
            false => Ok(()),
        }
    }

    fn encode(&mut self) -> Result<(), ParquetError> {
        let own = [
            &mut self.operation,
            &mut self.version,
            &mut self.commit_time,
            &mut self.unchanged,
        ];
        let columns = self.columns.iter_mut().map(|(_, data)| data);
        let columns: Vec<_> = columns.chain(own).collect();
        let row_group = match &mut self.row_group {
            Some(row_group) => row_group,
            none => none.insert(RowGroup::new(schema(&columns)?, properties(&columns))?),
        };
        self.pending_count = 0;
        let mut pairs = columns.into_iter().zip(row_group.writers());
        pairs.try_for_each(|(data, writer)| data.drain(writer))
    }

    /// Returns the file's content, or `None` if it has no rows.
    pub(super) fn finish(mut self) -> Result<Option<Bytes>, ParquetError> {
        if self.pending_count > 0 {
            self.encode()?;
        }
        self.row_group.map(RowGroup::finish).transpose()
    }
}
