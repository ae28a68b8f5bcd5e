//! Decides which table schemas a session receives, and with which message.
//!
//! Schemas are not stored in the change log. They come from two places:
//!
//! - The event triggers record the schemas that a statement leaves, in its row of
//!   `pgcapture.ddl_logs`. These are exact at that position.
//! - For any other table the caller reads the source's catalog, which may be newer than the row.
//!
//! # Invariants
//!
//! - The latest schema that was sent for a table describes each of its rows: it has the row's
//!   columns, in the same order, with the same types and key. A DELETE has a subset of them.
//! - A schema has the origin `DDL` only if a statement in this session's stream recorded it.

mod description;
mod statement;

use std::{collections::BTreeMap, mem};

use pgcapture_proto::pgcapture::{ColumnSchema, TableSchema, table_schema::Origin};

use self::statement::FormerNames;
pub use self::{
    description::{Recorded, parse_catalog},
    statement::Statement,
};
use crate::{
    apply::{
        change::{Change, Field},
        table::FIRST_USER_OID,
    },
    decode::relations::Operation,
    dump::TableName,
};

/// Maximum total of the columns and the altered enums' labels that one session tracks, about 20 MB.
/// At this limit the session forgets all tables, and reads their schemas from the catalog again.
const COLUMNS_MAX: usize = 50_000;

/// Schemas that were read from the catalog. `None` means that the catalog has no such table.
pub type Catalog = BTreeMap<TableName, Option<TableSchema>>;

/// What a session must do before it sends a row.
#[derive(Clone, Debug, PartialEq)]
pub enum RowSchema {
    /// The consumer has the row's schema.
    Known,
    /// Send this schema with the row.
    Send(TableSchema),
    /// Add the row's table to the [`Catalog`], and ask again.
    NeedsCatalog,
}

/// The schemas that one session has sent.
#[derive(Debug, Default)]
pub struct SchemaTracker {
    /// By schema name, then by table name, so that a lookup allocates nothing.
    tables: BTreeMap<String, BTreeMap<String, Tracked>>,
    /// The enum labels that statements recorded, by OID. DDL on a table does not lock its enums, so
    /// these labels take precedence over those in a later table schema.
    enums: BTreeMap<u32, Vec<String>>,
    column_count: usize,
    former_names: FormerNames,
}

#[derive(Debug)]
struct Tracked {
    sent: TableSchema,
    /// The schema that the latest statement recorded, including columns that rows do not have.
    recorded: Option<TableSchema>,
    /// Whether `sent` must be sent again, because the consumer may have rejected the message that carried it.
    must_repeat: bool,
}

impl Tracked {
    /// Returns how much this table counts towards [`COLUMNS_MAX`]. A table without columns counts as one.
    const fn size(&self) -> usize {
        self.sent.columns.len() + 1
    }
}

impl SchemaTracker {
    /// Returns whether the session has sent a schema for this table.
    #[must_use]
    pub fn knows(&self, schema: &str, table: &str) -> bool {
        self.get(schema, table).is_some()
    }

    /// Decides which schema goes with a row. `catalog` must be at least as new as the row.
    pub fn row(&mut self, row: &Change<'_>, catalog: &Catalog) -> RowSchema {
        let recorded = match self.get_mut(row.schema, row.table) {
            Some(tracked) if describes(&tracked.sent, row) => {
                return match mem::take(&mut tracked.must_repeat) {
                    true => RowSchema::Send(tracked.sent.clone()),
                    false => RowSchema::Known,
                };
            }
            Some(tracked) => tracked.recorded.clone(),
            None => None,
        };
        let recorded = recorded.filter(|recorded| has_columns_of(recorded, row));
        let name = TableName {
            schema: row.schema.to_owned(),
            table: row.table.to_owned(),
        };
        let sent = match (&recorded, catalog.get(&name)) {
            (Some(whole), _) | (None, Some(Some(whole))) => restrict_to_row(whole, row),
            (None, Some(None)) => restrict_to_row(&unknown_table(name), row),
            (None, None) => return RowSchema::NeedsCatalog,
        };
        // Without event triggers, only this shows that a table was renamed. Another table may have taken its former name.
        if sent.oid != 0
            && self
                .get(row.schema, row.table)
                .is_none_or(|it| it.sent.oid != sent.oid)
        {
            self.forget_if(|it| it.recorded.is_none() && it.sent.oid == sent.oid);
        }
        self.insert(Tracked {
            sent: sent.clone(),
            recorded,
            must_repeat: false,
        });
        RowSchema::Send(sent)
    }

    /// Returns the schemas to send with a statement. `is_wanted` selects tables by schema and name.
    pub fn statement(
        &mut self,
        recorded: Recorded,
        is_wanted: impl Fn(&str, &str) -> bool,
    ) -> Vec<TableSchema> {
        if recorded.is_incomplete {
            self.forget_schemas();
        }
        self.forget_outdated(&recorded.schemas);
        if let Statement::Drop(names) = &recorded.statement {
            for name in names.iter().filter(|it| is_wanted(&it.schema, &it.table)) {
                self.former_names.add(name.clone());
            }
        }
        let mut changed = self.relabel(recorded.enums);
        for mut whole in recorded.schemas {
            // Do this for an unwanted table too, because its former name may be wanted.
            let mut described = whole.clone();
            let is_described = self
                .former_names
                .describe(&recorded.statement, &mut described);
            if !is_wanted(&whole.schema, &whole.table) {
                continue;
            }
            set_labels(&mut whole, &self.enums);
            let tracked = self.get(&whole.schema, &whole.table);
            let before = tracked.map(|it| &it.sent);
            // Rows have a generated column only if the publication asks for it.
            let is_published = |generated: &ColumnSchema| {
                recorded.published.contains(&(whole.oid, generated.number))
                    || before.is_some_and(|it| column(it, &generated.name).is_some())
            };
            let mut sent = whole.clone();
            sent.columns
                .retain(|column| !column.generated || is_published(column));
            // A row can carry a key before the statement that adds it. That statement must still be reported.
            let was_keyless = tracked
                .and_then(|it| it.recorded.as_ref())
                .is_some_and(|it| !has_key(it));
            if is_described
                || was_keyless && has_key(&whole)
                || tracked.is_none_or(|it| it.must_repeat || it.sent != sent)
            {
                described.columns.clone_from(&sent.columns);
                changed.push(described);
            }
            self.insert(Tracked {
                sent,
                recorded: Some(whole),
                must_repeat: false,
            });
        }
        changed
    }

    /// Call this before older messages are delivered again. They may precede the statements that
    /// the session has seen, so no schema is known to be exact any more.
    pub fn rewind(&mut self) {
        let enums = mem::take(&mut self.enums);
        self.column_count -= enums.values().map(Vec::len).sum::<usize>();
        for tracked in self.tables.values_mut().flat_map(BTreeMap::values_mut) {
            tracked.recorded = None;
            tracked.sent.origin = Origin::Catalog.into();
            tracked.must_repeat = true;
        }
    }

    /// Sends the table's schema again with its next row.
    pub fn repeat(&mut self, table: &TableName) {
        if let Some(tracked) = self.get_mut(&table.schema, &table.table) {
            tracked.must_repeat = true;
        }
    }

    /// Applies new enum labels to the tracked tables. Returns the schemas that use these enums.
    fn relabel(&mut self, enums: BTreeMap<u32, Vec<String>>) -> Vec<TableSchema> {
        let mut changed = Vec::new();
        if enums.is_empty() {
            return changed;
        }
        for tracked in self.tables.values_mut().flat_map(BTreeMap::values_mut) {
            if let Some(recorded) = &mut tracked.recorded {
                set_labels(recorded, &enums);
            }
            if set_labels(&mut tracked.sent, &enums) {
                changed.push(tracked.sent.clone());
            }
        }
        for (oid, labels) in enums {
            self.reserve(labels.len());
            let replaced = self.enums.insert(oid, labels);
            self.column_count -= replaced.as_ref().map_or(0, Vec::len);
        }
        changed
    }

    fn get_mut(&mut self, schema: &str, table: &str) -> Option<&mut Tracked> {
        self.tables.get_mut(schema)?.get_mut(table)
    }

    fn get(&self, schema: &str, table: &str) -> Option<&Tracked> {
        self.tables.get(schema)?.get(table)
    }

    /// Forgets the former names of the tables in `recorded`, and all partitions. Statements do not record
    /// the schemas of all partitions, so any statement may have changed them.
    fn forget_outdated(&mut self, recorded: &[TableSchema]) {
        self.forget_if(|Tracked { sent, .. }| {
            let is_renamed = |it: &TableSchema| {
                it.oid == sent.oid && (&it.schema, &it.table) != (&sent.schema, &sent.table)
            };
            sent.partition || recorded.iter().any(is_renamed)
        });
    }

    fn forget_if(&mut self, is_outdated: impl Fn(&Tracked) -> bool) {
        for tables in self.tables.values_mut() {
            let outdated = tables.extract_if(.., |_, tracked| is_outdated(tracked));
            self.column_count -= outdated.map(|(_, it)| it.size()).sum::<usize>();
        }
        self.tables.retain(|_, tables| !tables.is_empty());
    }

    /// Forgets all schemas and enum labels, but not the former table names. Call it when statements may
    /// have been missed, or when the stream continues with another database's OIDs.
    pub fn forget_schemas(&mut self) {
        self.tables.clear();
        self.enums.clear();
        self.column_count = 0;
    }

    fn reserve(&mut self, size: usize) {
        if self.column_count + size > COLUMNS_MAX {
            self.forget_schemas();
        }
        self.column_count += size;
    }

    fn insert(&mut self, tracked: Tracked) {
        self.reserve(tracked.size());
        let tables = self.tables.entry(tracked.sent.schema.clone()).or_default();
        let replaced = tables.insert(tracked.sent.table.clone(), tracked);
        self.column_count -= replaced.as_ref().map_or(0, Tracked::size);
    }
}

/// Removes the details of the columns with user-defined types, from a schema that describes rows of another database. The OID of
/// such a type can belong to an unrelated type there.
pub fn forget_user_types(schema: &mut TableSchema) {
    for column in schema
        .columns
        .iter_mut()
        .filter(|it| it.type_oid >= FIRST_USER_OID)
    {
        *column = ColumnSchema {
            key_position: column.key_position,
            generated: column.generated,
            ..unknown_column(&column.name, 0)
        };
    }
}

/// Returns whether `schema` uses any of `enums`.
fn set_labels(schema: &mut TableSchema, enums: &BTreeMap<u32, Vec<String>>) -> bool {
    let mut is_used = false;
    for column in &mut schema.columns {
        if let Some(labels) = enums.get(&column.base_type_oid) {
            column.enum_labels.clone_from(labels);
            is_used = true;
        }
    }
    is_used
}

fn has_key(schema: &TableSchema) -> bool {
    schema.columns.iter().any(|it| it.key_position > 0)
}

fn column<'a>(schema: &'a TableSchema, name: &str) -> Option<&'a ColumnSchema> {
    schema.columns.iter().find(|column| column.name == name)
}

/// Returns the column with the name and the type of `field`.
fn column_of<'a>(schema: &'a TableSchema, field: &Field<'_>) -> Option<&'a ColumnSchema> {
    column(schema, field.name).filter(|column| column.type_oid == field.type_oid)
}

fn is_field(column: &ColumnSchema, field: &Field<'_>) -> bool {
    column.name == field.name
        && column.type_oid == field.type_oid
        && (column.key_position > 0) == field.is_key
}

/// Returns whether `schema` may be the latest schema when `row` is sent.
fn describes(schema: &TableSchema, row: &Change<'_>) -> bool {
    let mut columns = schema.columns.iter();
    if row.operation == Operation::Delete {
        // The old row is in column order too, so one pass finds all its fields.
        let mut fields = row.old.iter();
        return fields.all(|field| columns.any(|column| is_field(column, field)));
    }
    let present = columns.filter(|column| !row.unchanged.contains(&column.name.as_str()));
    !schema.partial
        && schema.columns.len() == row.new.len() + row.unchanged.len()
        && present.clone().count() == row.new.len()
        && present.zip(&row.new).all(|(it, field)| is_field(it, field))
}

fn fields<'a, 'b>(row: &'a Change<'b>) -> &'a [Field<'b>] {
    match row.operation {
        Operation::Delete => &row.old,
        Operation::Insert | Operation::Update => &row.new,
    }
}

fn has_columns_of(schema: &TableSchema, row: &Change<'_>) -> bool {
    let mut unchanged = row.unchanged.iter();
    fields(row).iter().all(|it| column_of(schema, it).is_some())
        && unchanged.all(|name| column(schema, name).is_some())
}

fn unknown_table(name: TableName) -> TableSchema {
    TableSchema {
        schema: name.schema,
        table: name.table,
        origin: Origin::Catalog.into(),
        ..TableSchema::default()
    }
}

/// A column of which the catalog has no details.
fn unknown_column(name: &str, type_oid: u32) -> ColumnSchema {
    ColumnSchema {
        name: name.to_owned(),
        type_oid,
        type_modifier: -1,
        ..ColumnSchema::default()
    }
}

/// Returns a schema that describes `row`, with the details of `whole` for the columns that it has.
fn restrict_to_row(whole: &TableSchema, row: &Change<'_>) -> TableSchema {
    let mut schema = whole.clone();
    let is_delete = row.operation == Operation::Delete;
    if is_delete {
        let is_in_row = |name: &str| row.old.iter().any(|field| field.name == name);
        let columns = &mut schema.columns;
        columns.retain(|column| !column.generated || is_in_row(&column.name));
        if whole.oid != 0 && describes(&schema, row) {
            return schema;
        }
    }
    schema.partial = is_delete;
    let from_field = |field: &Field<'_>| {
        let known = column_of(whole, field).cloned();
        let mut column = known.unwrap_or_else(|| unknown_column(field.name, field.type_oid));
        // The row's key is exact. Key columns whose position is unknown sort last.
        column.key_position = match (field.is_key, column.key_position) {
            (false, _) => 0,
            (true, 0) => u32::MAX,
            (true, position) => position,
        };
        column
    };
    schema.columns = fields(row).iter().map(from_field).collect();
    for name in &row.unchanged {
        let known = column(whole, name).cloned();
        let unchanged = known.unwrap_or_else(|| unknown_column(name, 0));
        let is_later = |it: &ColumnSchema| unchanged.number != 0 && it.number > unchanged.number;
        let index = schema.columns.iter().position(is_later);
        let index = index.unwrap_or(schema.columns.len());
        schema.columns.insert(index, unchanged);
    }
    let key = schema.columns.iter_mut().filter(|it| it.key_position > 0);
    let mut key: Vec<_> = key.collect();
    key.sort_by_key(|column| column.key_position);
    for (column, position) in key.into_iter().zip(1..) {
        column.key_position = position;
    }
    schema
}

#[cfg(test)]
mod tests;
