//! Determines how the change stream represents a table at a snapshot: its columns, published name
//! and row filter.
//!
//! The queries run inside the snapshot, so that dump rows have the same columns as changes at that
//! position. The result matches pgoutput exactly:
//!
//! - The columns are those of the relation that the publication lists, in its order. This is the
//!   partition root if partitions are published through their root.
//! - Dropped and unpublished columns are omitted.
//! - A domain column has the domain as its type.
//! - A type that has no binary format, or contains such a type, is sent as text while the other
//!   columns stay binary.

use pgcapture_engine::{
    decode::{
        charset::Charset,
        transcode::{Shape, Shapes, Transcoder},
    },
    dump::{Extent, Heap, KeyRange, TableName, copy_row::RowColumn},
    tables::coverage::sql_name,
};

use super::{
    RangeRequest, ReadError, ReplicaOptions,
    applied::{hash_sql, unusable_replica},
    source_catalog::TYPE_NAME,
    steps::CURSOR,
};
use crate::postgres::{
    PgError, Row,
    catalog::{PARTS, is_key},
    quote_ident,
    read_guard::OwnerReader,
    row_columns::{format_sql, read_column},
};

/// First version with row filters and column lists.
const FILTERS_SINCE: u32 = 150_000;
/// First version that can publish generated columns.
const GENERATED_SINCE: u32 = 180_000;

/// A table's definition as seen in the snapshot.
#[derive(Debug)]
pub(super) struct Facts {
    /// The columns as they appear in the change stream.
    pub(super) columns: Vec<RowColumn>,
    /// The select expression for each column.
    expressions: Vec<String>,
    /// The publication's row filter.
    row_filter: Option<String>,
    /// The sweep's transaction ID is too old to compare with, so all rows must be read.
    since_is_too_old: bool,
    /// The condition that selects this range's share of the keys.
    key_filter: Option<String>,
    /// The user-defined types in the rows, which have different OIDs on the source.
    types: Vec<UserType>,
}

#[derive(Debug)]
struct UserType {
    oid: u32,
    source_oid: u32,
    shape: Shape,
}

/// Returns the statements that prepare [`queries`] in a new session. Planning them for each range
/// would take longer than reading a small range.
pub(super) fn preparation(version: u32, options: &ReplicaOptions) -> String {
    let is_physical = options.applied.is_none();
    let (filter, listed) = if options.has_source_catalog() {
        ("NULL", "AND a.attname <> ALL (p.omitted)")
    } else if is_physical && version >= FILTERS_SINCE {
        ("p.rowfilter", "AND a.attname = ANY (p.attnames)")
    } else {
        ("NULL", "")
    };
    let generated = if options.has_source_catalog() || (is_physical && version >= GENERATED_SINCE) {
        "a.attgenerated <> 'v'"
    } else {
        "a.attgenerated = ''"
    };
    let format = format_sql();
    // The relation that the publication lists: the heap or its partition root.
    let published = options.published_sql(version);
    let label = format!(
        "{published} p \
         JOIN pg_catalog.pg_namespace n ON n.nspname = p.schemaname \
         JOIN pg_catalog.pg_class c ON c.relname = p.tablename AND c.relnamespace = n.oid \
         WHERE c.oid = $1 OR c.oid IN (SELECT relid FROM pg_catalog.pg_partition_ancestors($1))"
    );
    // As in changes, a table with `REPLICA IDENTITY FULL` has no key unless its whole primary key is published.
    let is_key = is_key("p.relreplident");
    let then = options.layout_sql("c.relfilenode");
    let now = options.layout_sql("pg_catalog.pg_relation_filenode(c.oid)");
    let types = match options.has_source_catalog() {
        true => types_preparation(),
        false => String::new(),
    };
    format!(
        "SET plan_cache_mode = force_generic_plan; PREPARE pgcapture_heap (oid) AS \
         SELECT n.nspname, c.relname, c.relkind, {then} AS snapshot_filenode, {now} AS current_filenode \
         FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1; \
         PREPARE pgcapture_label (oid) AS \
         SELECT n.nspname, c.relname, {filter} AS row_filter FROM {label}; \
         PREPARE pgcapture_columns (oid) AS \
         SELECT {format}, k.is_key AND (p.relreplident <> 'f' OR count(*) FILTER (WHERE k.is_key) OVER () \
           = (SELECT indnkeyatts FROM pg_catalog.pg_index WHERE indrelid = p.oid AND indisprimary)) AS is_key \
         FROM (SELECT c.oid, c.relreplident, p.* FROM {label}) p JOIN pg_catalog.pg_attribute a \
         ON a.attrelid = p.oid AND a.attnum > 0 AND NOT a.attisdropped \
         JOIN pg_catalog.pg_type t ON t.oid = a.atttypid CROSS JOIN LATERAL (SELECT {is_key} AS is_key) k \
         WHERE {generated} {listed} ORDER BY a.attnum; {types}"
    )
}

/// Prepares a query for the user-defined types in a heap's rows, at any depth, with their OIDs on
/// the source.
fn types_preparation() -> String {
    format!(
        "PREPARE pgcapture_types (oid) AS WITH RECURSIVE part (oid) AS (\
           SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = $1 AND atttypid >= 16384 \
           UNION SELECT x.oid FROM part p JOIN pg_catalog.pg_type t ON t.oid = p.oid \
           CROSS JOIN LATERAL ({PARTS}) x (oid) WHERE x.oid >= 16384) \
         SELECT t.oid, (SELECT source_oid FROM pgcapture.source_catalog \
           WHERE kind = 'type' AND schema = n.nspname AND name = {TYPE_NAME}) AS source_oid, t.typtype, t.typsend, \
         coalesce((SELECT rngsubtype FROM pg_catalog.pg_range WHERE t.oid IN (rngtypid, rngmultitypid)), \
           t.typbasetype) AS inner_type, t.typname FROM part JOIN pg_catalog.pg_type t ON t.oid = part.oid \
         JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace; "
    )
}

/// Returns the query to run after [`queries`] on a replica that has a copy of the source's
/// catalog.
pub(super) fn types_query(request: &RangeRequest, options: &ReplicaOptions) -> String {
    match options.has_source_catalog() {
        true => format!("; EXECUTE pgcapture_types ({})", request.heap.oid),
        false => String::new(),
    }
}

impl UserType {
    fn read(row: &Row, table: &TableName) -> Result<Self, ReadError> {
        let malformed = |source| ReadError::while_reading(table, source);
        let Some(source_oid) = row.get("source_oid").map_err(malformed)? else {
            let name: String = row.get("typname").map_err(malformed)?;
            let what = format!("the source's OID of type {name} has not been recorded yet");
            return Err(ReadError::NotApplied(unusable_replica(what)));
        };
        Self::with_source_oid(row, source_oid).map_err(malformed)
    }

    fn with_source_oid(row: &Row, source_oid: u32) -> Result<Self, PgError> {
        let (kind, send): (String, String) = (row.get("typtype")?, row.get("typsend")?);
        Ok(Self {
            oid: row.get("oid")?,
            source_oid,
            shape: Shape::of(&kind, &send, row.get("inner_type")?),
        })
    }
}

/// The relation that has the planned heap's OID.
struct FoundHeap {
    name: TableName,
    relkind: String,
    /// The file numbers in the snapshot and at present. Zero if the relation has no file.
    filenodes: [u32; 2],
}

impl FoundHeap {
    fn read(row: &Row) -> Result<Self, PgError> {
        let current: Option<u32> = row.get("current_filenode")?;
        Ok(Self {
            name: table_name(row)?,
            relkind: row.get("relkind")?,
            filenodes: [row.get("snapshot_filenode")?, current.unwrap_or_default()],
        })
    }
}

/// Reads the columns `nspname` and `relname`.
pub(super) fn table_name(row: &Row) -> Result<TableName, PgError> {
    Ok(TableName {
        schema: row.get("nspname")?,
        table: row.get("relname")?,
    })
}

/// Returns the queries whose rows [`Facts::read`] parses. The table must be locked. They are
/// sent as one simple query, which takes one round trip and also works on a walsender.
pub(super) fn queries(request: &RangeRequest) -> String {
    let oid = request.heap.oid;
    let age = match request.extent {
        Extent::Sweep { since_xid } => {
            format!("; SELECT age('{since_xid}'::xid) < 0 AS is_too_old")
        }
        Extent::Pages(_) => String::new(),
    };
    format!(
        "EXECUTE pgcapture_heap ({oid}); EXECUTE pgcapture_label ({oid}); \
         EXECUTE pgcapture_columns ({oid}){age}"
    )
}

impl Facts {
    /// Parses the query results and checks them against the plan.
    pub(super) fn read(
        rows: &[Row],
        request: &RangeRequest,
        options: &ReplicaOptions,
    ) -> Result<Self, ReadError> {
        let malformed = |source| ReadError::while_reading(&request.heap.name, source);
        let having = |column: &'static str| rows.iter().filter(move |row| row.has(column));
        let heap = having("current_filenode").next().map(FoundHeap::read);
        match check_heap(heap.transpose().map_err(malformed)?, &request.heap) {
            Err(ReadError::Rewritten { table, .. }) if options.applied.is_some() => {
                let message = "it was rewritten, or its server has restarted".to_owned();
                return Err(ReadError::Changed { table, message });
            }
            checked => checked?,
        }
        let Some(label) = having("row_filter").next() else {
            return Err(ReadError::NotPublished {
                table: request.heap.name.clone(),
                publication: options.publication.clone(),
            });
        };
        check_label(&table_name(label).map_err(malformed)?, &request.heap)?;
        let age = having("is_too_old").next();
        let mut facts = Self {
            columns: Vec::new(),
            expressions: Vec::new(),
            row_filter: label.get("row_filter").map_err(malformed)?,
            since_is_too_old: age.map_or(Ok(false), Row::value).map_err(malformed)?,
            key_filter: None,
            types: having("source_oid")
                .map(|row| UserType::read(row, &request.heap.name))
                .collect::<Result<_, _>>()?,
        };
        for row in having("attname") {
            facts.add_column(row, options).map_err(malformed)?;
        }
        if let Some(keys) = &request.keys {
            let filter = facts.filter_of(keys).ok_or_else(|| ReadError::Changed {
                table: request.heap.name.clone(),
                message: "its key has changed".to_owned(),
            });
            facts.key_filter = Some(filter?);
        }
        Ok(facts)
    }

    fn add_column(&mut self, row: &Row, options: &ReplicaOptions) -> Result<(), PgError> {
        let (column, expression) = read_column(row, options.binary)?;
        self.columns.push(column);
        self.expressions.push(expression);
        Ok(())
    }

    fn filter_of(&self, keys: &KeyRange) -> Option<String> {
        let hashes = keys.columns.iter().map(|name| {
            let column = self
                .columns
                .iter()
                .find(|it| it.is_key && it.name == *name)?;
            hash_sql(&quote_ident(name), column.type_oid)
        });
        let sum = hashes.collect::<Option<Vec<_>>>()?.join("::int8 + ");
        // Use one comparison, so that the hash is computed once.
        let (first, width) = (keys.first, keys.last.checked_sub(keys.first)?);
        Some(format!(
            "(({sum} - {first}::int8) & {}) <= {width}",
            u16::MAX
        ))
    }

    /// Returns the columns with the type OIDs that they have on the source.
    pub(super) fn source_columns(&self) -> Vec<RowColumn> {
        let mut columns = self.columns.clone();
        for column in &mut columns {
            if let Some(known) = self.types.iter().find(|it| it.oid == column.type_oid) {
                column.type_oid = known.source_oid;
            }
        }
        columns
    }

    /// Extends the transcoder to replace the type OIDs embedded in array and composite values with
    /// the source's.
    pub(super) fn renumbering(&self, transcoder: Option<Transcoder>) -> Option<Transcoder> {
        if !self
            .types
            .iter()
            .any(|it| matches!(it.shape, Shape::Array | Shape::Composite))
        {
            return transcoder;
        }
        let mut transcoder =
            transcoder.unwrap_or_else(|| Transcoder::new(Charset::NONE, Shapes::default()));
        for known in &self.types {
            transcoder.set_fallback_shape(known.oid, known.shape);
            transcoder.remap_oid(known.oid, known.source_oid);
        }
        Some(transcoder)
    }

    /// Returns the range's COPY followed by COMMIT. For a rate-limited range, declares a cursor
    /// instead and disables the idle timeout: the consumer controls the time between fetches, just
    /// as it controls how long a COPY blocks.
    pub(super) fn statement(
        &self,
        request: &RangeRequest,
        owner_reader: Option<OwnerReader>,
    ) -> String {
        let mut conditions = Vec::new();
        match request.extent {
            Extent::Pages(pages) => {
                conditions.extend(self.key_filter.clone());
                if pages.first > 0 {
                    conditions.push(format!("ctid >= '({},0)'", pages.first));
                }
                if pages.last != pgcapture_engine::dump::PageRange::OPEN {
                    conditions.push(format!("ctid <= '({},65535)'", pages.last));
                }
            }
            Extent::Sweep { since_xid } if !self.since_is_too_old => {
                conditions.push(format!(
                    "pg_catalog.age(xmin) <= pg_catalog.age('{since_xid}'::pg_catalog.xid)"
                ));
            }
            Extent::Sweep { .. } => {}
        }
        conditions.extend(self.row_filter.as_ref().map(|filter| format!("({filter})")));
        let condition = match conditions.as_slice() {
            [] => String::new(),
            conditions => format!(" WHERE {}", conditions.join(" AND ")),
        };
        let (columns, table) = (self.expressions.join(", "), sql_name(&request.heap.name));
        let mut rows = format!("ONLY {table}{condition}");
        if let Some(reader) = owner_reader {
            rows = reader.rows_sql(&request.heap.name, &rows);
        }
        let rows = format!("SELECT {columns} FROM {rows}");
        if request.bytes_per_second.is_some() {
            return format!(
                "SET LOCAL idle_in_transaction_session_timeout = 0; \
                 DECLARE {CURSOR} NO SCROLL BINARY CURSOR FOR {rows}"
            );
        }
        format!("COPY ({rows}) TO STDOUT (FORMAT binary); COMMIT")
    }
}

fn check_heap(relation: Option<FoundHeap>, heap: &Heap) -> Result<(), ReadError> {
    let table = heap.name.clone();
    let Some(relation) = relation else {
        // The lock succeeded, so the name exists, but with a different OID.
        let message = "it was dropped and recreated".to_owned();
        return Err(ReadError::Changed { table, message });
    };
    if relation.name != table {
        let message = format!("it was renamed to {}", relation.name);
        return Err(ReadError::Changed { table, message });
    }
    if relation.relkind != "r" {
        let message = "it has no rows of its own".to_owned();
        return Err(ReadError::Changed { table, message });
    }
    for found in relation.filenodes {
        if found != heap.filenode {
            let planned = heap.filenode;
            return Err(ReadError::Rewritten {
                table,
                planned,
                found,
            });
        }
    }
    Ok(())
}

fn check_label(label: &TableName, heap: &Heap) -> Result<(), ReadError> {
    if *label != heap.label {
        let table = heap.name.clone();
        let message = format!("it is published as {label}, not as {}", heap.label);
        return Err(ReadError::Changed { table, message });
    }
    Ok(())
}
