//! The precomputed text of each table, and the writing of its rows and keys.

use std::{collections::HashMap, sync::Arc};

use pgcapture_engine::{
    dump::TableName,
    sink::{
        cells::{Cell, Cells},
        table::{Column, Table},
    },
};

use super::{
    defaults, envelope,
    jackson::quoted,
    kind::Type,
    problem::Problem,
    value::{Context, Input, Values},
};
use crate::format::{encoder::Unencodable, output::Output};

/// Maximum estimated size of all layouts. At this limit they are discarded and rebuilt on demand.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// The estimated size of a column's description and field, without its schema.
const COLUMN_BYTES: usize = 512;

/// Kafka's limit for topic names, which Debezium also applies to the names of schemas.
const NAME_CHARS_MAX: usize = 249;

/// The part of an event in which a value appears.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Key,
    Before,
    After,
}

#[derive(Debug)]
struct Field {
    name: String,
    /// The name as JSON, with a colon.
    label: String,
    of: Type,
    is_required: bool,
    default: Option<String>,
    placeholder: Option<String>,
}

#[derive(Debug)]
pub(super) struct Layout {
    table: Arc<Table>,
    fields: Vec<Field>,
    pub(super) source_names: String,
    /// The text before each payload. It is empty without the schema part.
    key_start: String,
    value_start: String,
    /// Like `value_start`, but all columns are optional. It is empty if no row can
    /// need it.
    relaxed_start: String,
}

/// The latest layout of each table.
#[derive(Debug, Default)]
pub(super) struct Layouts {
    prefix: String,
    has_schema: bool,
    by_name: HashMap<TableName, Arc<Layout>>,
    bytes: usize,
    /// Saves the lookup for consecutive rows of one table.
    last: Option<Arc<Layout>>,
}

impl Field {
    fn new(table: &Table, column: &Column, is_key: bool) -> Self {
        let of = Type::of(column, &table.types);
        Self {
            name: column.name.clone(),
            label: quoted(&column.name) + ":",
            of,
            // A key column is NOT NULL even if the catalog no longer describes it.
            is_required: column.is_not_null || is_key,
            default: defaults::of(column, of, &table.types),
            placeholder: of.placeholder(),
        }
    }

    fn schema(&self, column: &Column, is_required: bool) -> String {
        let mut members = self.of.schema(column, !is_required);
        if let Some(default) = &self.default {
            members += &format!(",\"default\":{default}");
        }
        format!("{{{members},\"field\":{}}}", quoted(&self.name))
    }

    /// Returns the JSON for a value that the stream does not have.
    fn stand_in(&self, part: Part) -> Option<&str> {
        match (part, &self.default) {
            (Part::Key, _) => None,
            (Part::After, _) => self.placeholder.as_deref(),
            (Part::Before, Some(default)) => Some(default),
            (Part::Before, None) if self.is_required => Some(self.of.zero()),
            (Part::Before, None) => Some("null"),
        }
    }
}

impl Layout {
    /// `name` is the start of the schemas' names, or `None` without the schema part.
    fn new(table: &Arc<Table>, name: Option<&str>) -> Self {
        let columns = table.columns.iter().enumerate();
        let field = |(at, column)| Field::new(table, column, table.key.contains(&at));
        let mut layout = Self {
            table: Arc::clone(table),
            fields: columns.map(field).collect(),
            source_names: envelope::source_names(&table.name.schema, &table.name.table),
            key_start: String::new(),
            value_start: String::new(),
            relaxed_start: String::new(),
        };
        if let Some(name) = name {
            let all = 0..table.columns.len();
            let key = layout.schemas(table.key.iter().copied(), false);
            let strict = layout.schemas(all.clone(), false);
            let relaxed = layout.schemas(all, true);
            layout.key_start = envelope::key_start(name, &key);
            layout.value_start = envelope::change_start(name, &strict);
            if relaxed != strict {
                layout.relaxed_start = envelope::change_start(name, &relaxed);
            }
        }
        layout
    }

    fn schemas(&self, indexes: impl Iterator<Item = usize>, is_relaxed: bool) -> String {
        let schema = |at: usize| {
            let (field, column) = self.fields.get(at).zip(self.table.columns.get(at))?;
            Some(field.schema(column, field.is_required && !is_relaxed))
        };
        indexes.filter_map(schema).collect::<Vec<_>>().join(",")
    }

    const fn bytes(&self) -> usize {
        let schemas = self.key_start.len() + self.value_start.len() + self.relaxed_start.len();
        schemas + (self.fields.len() + 1) * COLUMN_BYTES
    }

    /// Returns the text before the payload. A row that is older than a NOT NULL constraint can have
    /// NULL, which `JsonConverter` reads only if the field is optional.
    pub(super) fn value_start(&self, before: &Cells, after: &Cells) -> &str {
        let violates = |cells: &Cells| {
            let mut pairs = self.fields.iter().zip(cells.iter());
            cells.has_null()
                && pairs.any(|(field, cell)| field.is_required && matches!(cell, Cell::Null))
        };
        match !self.relaxed_start.is_empty() && (violates(before) || violates(after)) {
            true => &self.relaxed_start,
            false => &self.value_start,
        }
    }

    /// Appends a row, or `null` if the event has none.
    pub(super) fn write_row(
        &self,
        values: &mut Values,
        cells: &Cells,
        part: Part,
        out: &mut Output,
    ) -> Result<(), Unencodable> {
        if cells.is_empty() && !(self.fields.is_empty() && part == Part::After) {
            out.push_str("null");
            return Ok(());
        }
        self.write_struct(values, cells, 0..self.fields.len(), part, out)
    }

    /// Appends a key up to the end of its payload.
    pub(super) fn write_key(
        &self,
        values: &mut Values,
        cells: &Cells,
        out: &mut Output,
    ) -> Result<(), Unencodable> {
        out.push_str(&self.key_start);
        let indexes = self.table.key.iter().copied();
        self.write_struct(values, cells, indexes, Part::Key, out)
    }

    fn write_struct(
        &self,
        values: &mut Values,
        cells: &Cells,
        indexes: impl Iterator<Item = usize>,
        part: Part,
        out: &mut Output,
    ) -> Result<(), Unencodable> {
        out.push('{');
        let fields = indexes.filter_map(|at| Some((self.fields.get(at)?, cells.get(at))));
        for (count, (field, cell)) in fields.enumerate() {
            if count > 0 {
                out.push(',');
            }
            out.push_str(&field.label);
            let context = Context {
                types: &self.table.types,
                of: field.of,
                is_key: part == Part::Key,
            };
            let written = match cell {
                Some(Cell::Binary(bytes)) => values.write(context, Input::Binary(bytes), out),
                Some(Cell::Text(bytes)) => values.write(context, Input::Text(bytes), out),
                // The key's schema has no optional field, so consumers could not read the record.
                Some(Cell::Null) if part == Part::Key && !self.key_start.is_empty() => {
                    Err(Problem::NullKey)
                }
                Some(Cell::Null) => {
                    out.push_str("null");
                    Ok(())
                }
                Some(Cell::Absent) | None => {
                    let json = field.stand_in(part).ok_or(Problem::Unavailable);
                    json.map(|json| out.push_str(json))
                }
            };
            written.map_err(|problem| problem.in_column(&field.name))?;
            out.flush();
        }
        out.push('}');
        Ok(())
    }
}

impl Layouts {
    pub(super) fn new(prefix: &str, has_schema: bool) -> Self {
        Self {
            prefix: prefix.to_owned(),
            has_schema,
            ..Self::default()
        }
    }

    pub(super) fn get(&mut self, table: &Arc<Table>) -> &Layout {
        let is_current = |layout: &Arc<Layout>| Arc::ptr_eq(&layout.table, table);
        let last = self.last.take().filter(is_current);
        let cached = || self.by_name.get(&table.name).cloned().filter(is_current);
        let layout = last.or_else(cached).unwrap_or_else(|| self.insert(table));
        self.last.insert(layout)
    }

    fn insert(&mut self, table: &Arc<Table>) -> Arc<Layout> {
        let name = self.schema_name(&table.name);
        let layout = Arc::new(Layout::new(table, name.as_deref()));
        if self.bytes + layout.bytes() > CACHE_BYTES_MAX {
            self.by_name.clear();
            self.bytes = 0;
        }
        self.bytes += layout.bytes();
        let replaced = self.by_name.insert(table.name.clone(), Arc::clone(&layout));
        self.bytes -= replaced.map_or(0, |layout| layout.bytes());
        layout
    }

    /// Appends the text before the payload of a truncation. The event has no columns of its own, so
    /// its schema has those of the table's latest row, or none.
    pub(super) fn write_truncate_start(&self, table: &TableName, out: &mut String) {
        if let Some(layout) = self.by_name.get(table) {
            out.push_str(&layout.value_start);
        } else if let Some(name) = self.schema_name(table) {
            out.push_str(&envelope::change_start(&name, ""));
        }
    }

    /// Returns Debezium's default topic name, with which the names of a table's schemas begin. Each
    /// UTF-16 code unit that Kafka does not allow becomes `_`.
    fn schema_name(&self, table: &TableName) -> Option<String> {
        let adjust = |unit: u16| match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii_alphanumeric() || b"._-".contains(&byte) => char::from(byte),
            Ok(_) | Err(_) => '_',
        };
        self.has_schema.then(|| {
            let name = format!("{}.{}.{}", self.prefix, table.schema, table.table);
            let units = name.encode_utf16().take(NAME_CHARS_MAX);
            units.map(adjust).collect()
        })
    }
}
