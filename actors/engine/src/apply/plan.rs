//! Builds the SQL statements for one kind of change to one table: which columns are written, and
//! how the row is located.
//!
//! A plan is built once for each set of columns that the change log has for a table. It is cached
//! until the table's definition changes.
//!
//! # How a row is located
//!
//! 1. By the columns that the change log marks as the key.
//! 2. By the replica table's key if no column is marked, as in change logs written by the Go
//!    program.
//! 3. By the whole row, compared in PostgreSQL's binary representation, if there is no key. Only in
//!    this case are NULLs compared. If several rows are equal, one of them is used.

use std::sync::Arc;

use pgcapture_values::oid;

use super::{
    change::{Change, Field, Value},
    guard::Literal,
    sql,
    table::{Column, FIRST_USER_OID, Form, Table},
};
use crate::decode::relations::Operation;

/// A statement that is prepared once per session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    /// Unique for the lifetime of a planner.
    pub id: u32,
    pub sql: String,
    /// Type OIDs of the parameters.
    pub types: Vec<u32>,
}

/// The part of the schema that a change needs and the replica lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaMismatch {
    TableMissing,
    ColumnMissing(String),
}

/// How the target row of a change is located.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RowLookup {
    /// The row is being inserted, or its key is taken from the new row.
    New,
    /// By these columns of the old row, which the change log marks as the key.
    Marked(Vec<String>),
    /// By the replica table's key, with values from the old row.
    TableKey,
    /// By the whole old row.
    Row,
}

/// Where the value of a parameter comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The field at this index in the new row.
    New(usize),
    /// The field with this name in the old row, or NULL if it is absent.
    Old(String),
}

/// A parameter of a single-row statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Parameter {
    pub(super) source: Source,
    pub(super) form: Form,
    type_oid: u32,
    /// The target column. Its type may differ from `type_oid`, in which case PostgreSQL casts the
    /// value.
    column: Column,
}

/// The statement that applies many rows at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BulkStatement {
    /// A COPY of the rows.
    Copy(Arc<Statement>),
    /// A statement with one array parameter per column, and the element type OID of each array.
    Arrays(Arc<Statement>, Vec<u32>),
}

/// The statements for one kind of change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    operation: Operation,
    new: Vec<(String, u32, bool)>,
    lookup: RowLookup,
    replaces: bool,
    pub(super) parameters: Vec<Parameter>,
    /// Indexes of the key columns in `parameters`. Empty if rows cannot be distinguished.
    pub(super) key: Vec<usize>,
    pub(super) one: Arc<Statement>,
    pub(super) many: Option<BulkStatement>,
}

impl Plan {
    /// Returns whether this plan can be used for `change`.
    pub(super) fn matches(&self, table: &Table, change: &Change<'_>) -> bool {
        let is_same = |(field, (name, type_oid, is_key)): (&Field<'_>, &(String, u32, bool))| {
            field.name == name && field.type_oid == *type_oid && field.is_key == *is_key
        };
        self.operation == change.operation
            && self.new.len() == change.new.len()
            && change.new.iter().zip(&self.new).all(is_same)
            && match &self.lookup {
                RowLookup::Marked(names) => {
                    marked(table, &change.old).eq(names.iter().map(String::as_str))
                }
                known @ (RowLookup::New | RowLookup::TableKey | RowLookup::Row) => {
                    row_lookup(table, change) == *known
                }
            }
            && self.replaces == replaces(table, change)
    }

    /// Returns whether `change` is an UPDATE that changes the row's key.
    pub(super) fn changes_key(&self, change: &Change<'_>) -> bool {
        let key = self.key.iter().filter_map(|at| self.parameters.get(*at));
        change.operation == Operation::Update
            && !change.old.is_empty()
            && key.into_iter().any(|key| {
                let new = change
                    .new
                    .iter()
                    .find(|field| field.name == key.column.name);
                new.is_some_and(|new| new.value != key.value(change))
            })
    }

    pub(super) fn new(
        table: &Table,
        change: &Change<'_>,
        mut next_id: impl FnMut() -> u32,
    ) -> Result<Self, SchemaMismatch> {
        let lookup = row_lookup(table, change);
        let replaces = replaces(table, change);
        let written = written_parameters(table, change, replaces)?;
        let found = lookup_parameters(table, change, &lookup)?;
        let key = match (change.operation, &lookup) {
            (_, RowLookup::Row) => Vec::new(),
            (Operation::Insert, _) => key_of_insert(&written, &found),
            _ => (written.len()..written.len() + found.len()).collect(),
        };
        let is_insert = change.operation == Operation::Insert;
        let (one, many) = match is_insert {
            true => insert_sql(table, &written),
            false => update_or_delete_sql(table, change, replaces, &written, &found, &lookup),
        };
        let parameters: Vec<_> = match is_insert {
            true => written,
            false => written.into_iter().chain(found).collect(),
        };
        let mut statement = |sql, types| {
            let id = next_id();
            Arc::new(Statement { id, sql, types })
        };
        let types = parameters.iter().map(|it| it.type_oid).collect();
        let literals: Vec<_> = parameters.iter().map(Parameter::literal).collect();
        let one = statement(sql::finish(table, &one, &literals), types);
        let many = match many {
            None => None,
            Some(copy) if is_insert && table.guard.is_none() => {
                Some(BulkStatement::Copy(statement(copy, Vec::new())))
            }
            Some(_) if !parameters.iter().all(Parameter::fits_array) => None,
            Some(many) => {
                let arrays = parameters.iter().map(|it| it.column.array_oid).collect();
                let elements = parameters.iter().map(|it| it.type_oid).collect();
                let literals = parameters.iter().map(Parameter::array_literal);
                let many = sql::finish(table, &many, &Vec::from_iter(literals));
                Some(BulkStatement::Arrays(statement(many, arrays), elements))
            }
        };
        Ok(Self {
            operation: change.operation,
            new: change
                .new
                .iter()
                .map(|field| (field.name.to_owned(), field.type_oid, field.is_key))
                .collect(),
            lookup,
            replaces,
            parameters,
            key,
            one,
            many,
        })
    }
}

/// Returns the single-row SQL for an INSERT, and the multi-row SQL if one is possible.
fn insert_sql(table: &Table, written: &[Parameter]) -> (String, Option<String>) {
    let columns: Vec<_> = written.iter().map(|it| it.column.name.as_str()).collect();
    let fits_copy = |it: &Parameter| it.is_exact() && !it.is_text_only();
    let is_copied = written.iter().all(fits_copy) && !columns.is_empty();
    let many = is_copied.then(|| match table.guard {
        // COPY cannot run inside a function.
        Some(_) => sql::insert_many(table, &columns),
        None => sql::copy(table, &columns),
    });
    (sql::insert(table, &columns), many)
}

/// Returns the single-row SQL for an UPDATE or DELETE, and the multi-row SQL if one is possible.
fn update_or_delete_sql(
    table: &Table,
    change: &Change<'_>,
    replaces: bool,
    written: &[Parameter],
    found: &[Parameter],
    found_by: &RowLookup,
) -> (String, Option<String>) {
    let find = sql::RowFilter {
        columns: found.iter().map(|it| (&it.column, it.is_exact())).collect(),
        first: written.len() + 1,
        is_whole_row: *found_by == RowLookup::Row,
    };
    let set: Vec<_> = written.iter().map(|it| it.column.name.as_str()).collect();
    if replaces {
        return (sql::replace(table, &set, &find), None);
    }
    match change.operation {
        Operation::Delete => (sql::delete(table, &find), sql::delete_many(table, &find)),
        Operation::Insert | Operation::Update => (
            sql::update(table, &set, &find),
            sql::update_many(table, &set, &find),
        ),
    }
}

impl Parameter {
    /// A built-in type keeps the source's OID: it is the same in every database, and PostgreSQL
    /// applies an assignment cast to the column's type. Any other type is assumed to be the target
    /// column's type.
    fn new(source: Source, type_oid: u32, column: &Column) -> Self {
        let is_known = type_oid != 0 && type_oid < FIRST_USER_OID;
        Self {
            source,
            form: column.form.clone(),
            type_oid: if is_known { type_oid } else { column.type_oid },
            column: column.clone(),
        }
    }

    pub(super) const fn is_text_only(&self) -> bool {
        self.column.is_text_only
    }

    /// Returns whether `value` is an empty `tsquery`, `int2vector` or `oidvector`. PostgreSQL sends these in binary
    /// format, but receives them only as text.
    pub(super) fn needs_empty_text(&self, value: &[u8]) -> bool {
        const VECTOR_HEADER_BYTES: usize = 20;
        match self.type_oid {
            oid::TSQUERY => value == [0; 4],
            oid::INT2VECTOR | oid::OIDVECTOR => value.len() == VECTOR_HEADER_BYTES,
            _ => false,
        }
    }

    /// Returns whether the value is bound as the column's own type, so that no cast is needed.
    fn is_exact(&self) -> bool {
        self.type_oid == self.column.type_oid
    }

    fn literal(&self) -> Literal<'_> {
        // An array may be bound as a built-in type while the column's elements are of a domain.
        let is_array = self.column.array_oid == 0;
        match !self.is_exact() || self.type_oid < FIRST_USER_OID && !is_array {
            true => Literal::BuiltIn(self.type_oid),
            false => Literal::Value(&self.column.name),
        }
    }

    fn array_literal(&self) -> Literal<'_> {
        match self.type_oid < FIRST_USER_OID {
            true => Literal::BuiltIn(self.column.array_oid),
            false => Literal::Array(&self.column.name),
        }
    }

    /// Returns whether values can be passed in an array. Composites cannot, because `unnest`
    /// expands them. Arrays cannot, because PostgreSQL treats an array of arrays as one array.
    fn fits_array(&self) -> bool {
        self.is_exact()
            && !self.is_text_only()
            && self.column.array_oid != 0
            && !matches!(self.form, Form::Composite(_))
    }

    /// Returns this parameter's value in `change`.
    pub(super) fn value<'a>(&self, change: &Change<'a>) -> Value<'a> {
        let field = match &self.source {
            Source::New(at) => change.new.get(*at),
            Source::Old(name) => change.old.iter().find(|field| field.name == name),
        };
        field.map_or(Value::Null, |field| field.value)
    }
}

/// Returns the names of the fields that the change log marks as the key.
///
/// Ignores the marks under `REPLICA IDENTITY FULL`. There they reflect the primary key at decoding
/// time, which may not have existed when the change was made. The replica table's key is the key
/// that the source had at that time.
fn marked<'a>(table: &Table, fields: &[Field<'a>]) -> impl Iterator<Item = &'a str> {
    let is_trusted = !table.has_full_identity;
    let marked = fields.iter().filter(move |it| it.is_key && is_trusted);
    marked.map(|field| field.name)
}

fn has_all(fields: &[Field<'_>], names: &[String]) -> bool {
    let has = |name: &String| fields.iter().any(|field| field.name == name);
    !names.is_empty() && names.iter().all(has)
}

fn row_lookup(table: &Table, change: &Change<'_>) -> RowLookup {
    let Change { new, old, .. } = change;
    match change.operation {
        Operation::Insert => return RowLookup::New,
        // `old` is also empty for a row that is all NULLs, but such a row has no key.
        Operation::Update if old.is_empty() => {
            if marked(table, new).next().is_some() || has_all(new, &table.key) {
                return RowLookup::New;
            }
        }
        Operation::Update | Operation::Delete => {}
    }
    let names: Vec<_> = marked(table, old).map(str::to_owned).collect();
    match names.is_empty() {
        false => RowLookup::Marked(names),
        true if has_all(old, &table.key) => RowLookup::TableKey,
        true => RowLookup::Row,
    }
}

/// Returns whether an UPDATE may have changed a `GENERATED ALWAYS` identity column. UPDATE cannot
/// set such a column, so the row must be replaced. Also returns true if the table has such a column and no
/// settable one.
fn replaces(table: &Table, change: &Change<'_>) -> bool {
    let differs = |column: &Column| {
        let is_it = |field: &&Field<'_>| field.name == column.name;
        match (change.old.iter().find(is_it), change.new.iter().find(is_it)) {
            (Some(old), Some(new)) => old.value != new.value,
            // Without an old value, only a column of the replica identity is known to be unchanged.
            (None, Some(new)) if marked(table, &change.new).next().is_some() => !new.is_key,
            (None, Some(new)) => !new.is_key && !table.key.contains(&column.name),
            _ => false,
        }
    };
    change.operation == Operation::Update
        && table.columns.iter().any(|it| {
            it.is_always_identity && (differs(it) || !table.columns.iter().any(Column::is_settable))
        })
}

/// Returns the parameters for the columns that are written.
fn written_parameters(
    table: &Table,
    change: &Change<'_>,
    replaces: bool,
) -> Result<Vec<Parameter>, SchemaMismatch> {
    let is_update = change.operation == Operation::Update;
    let mut written = Vec::with_capacity(change.new.len());
    let has_marks = marked(table, &change.new).next().is_some();
    let is_key = |field: &Field<'_>| match has_marks {
        true => field.is_key,
        false => table.key.iter().any(|name| name == field.name),
    };
    for (at, field) in change.new.iter().enumerate() {
        let Some(column) = table.column(field.name) else {
            return Err(SchemaMismatch::ColumnMissing(field.name.to_owned()));
        };
        let stays = is_update
            && !replaces
            && (column.is_always_identity || change.old.is_empty() && is_key(field));
        if !column.is_generated && !stays {
            written.push(Parameter::new(Source::New(at), field.type_oid, column));
        }
    }
    Ok(written)
}

/// Returns the parameters for the columns that locate the row. For an INSERT, these are the columns
/// that will locate the row in later changes.
fn lookup_parameters(
    table: &Table,
    change: &Change<'_>,
    found_by: &RowLookup,
) -> Result<Vec<Parameter>, SchemaMismatch> {
    let column = |name: &str| {
        let column = table.column(name);
        column.ok_or_else(|| SchemaMismatch::ColumnMissing(name.to_owned()))
    };
    let old = |name: &String| {
        let field = change.old.iter().find(|field| field.name == *name);
        let type_oid = field.map_or(0, |field| field.type_oid);
        Ok(Parameter::new(
            Source::Old(name.clone()),
            type_oid,
            column(name)?,
        ))
    };
    match found_by {
        RowLookup::Marked(names) => names.iter().map(old).collect(),
        RowLookup::TableKey => table.key.iter().map(old).collect(),
        RowLookup::Row => {
            // An UPDATE lists every column. A DELETE lists only the non-NULL columns.
            let is_named = |name: &str| {
                change.operation == Operation::Delete
                    || change.new.iter().any(|field| field.name == name)
                    || change.unchanged.contains(&name)
            };
            if let Some(field) = change.old.iter().find(|it| table.column(it.name).is_none()) {
                return Err(SchemaMismatch::ColumnMissing(field.name.to_owned()));
            }
            let columns = table.columns.iter().filter(|it| !it.is_generated);
            let columns = columns.filter(|column| is_named(&column.name));
            columns.map(|column| old(&column.name)).collect()
        }
        RowLookup::New => {
            let has_marks = marked(table, &change.new).next().is_some();
            if !has_marks && !has_all(&change.new, &table.key) {
                return Ok(Vec::new());
            }
            let fields = change
                .new
                .iter()
                .enumerate()
                .filter(|(_, field)| match has_marks {
                    true => field.is_key,
                    false => table.key.iter().any(|name| name == field.name),
                });
            let new = |(at, field): (usize, &Field<'_>)| {
                Ok(Parameter::new(
                    Source::New(at),
                    field.type_oid,
                    column(field.name)?,
                ))
            };
            fields.map(new).collect()
        }
    }
}

/// Returns the indexes of an inserted row's key columns in `written_parameters`. Returns none if a key column
/// is generated: it is not written, so the key is unknown.
fn key_of_insert(written: &[Parameter], found: &[Parameter]) -> Vec<usize> {
    let index_of = |key: &Parameter| {
        written
            .iter()
            .position(|it| it.column.name == key.column.name)
    };
    let indexes: Option<Vec<usize>> = found.iter().map(index_of).collect();
    indexes.unwrap_or_default()
}
