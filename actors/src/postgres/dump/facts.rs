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
    dump::{
        Extent, Heap, KeyRange, TableName,
        copy_row::{RowColumn, ValueForm},
    },
    tables::coverage::sql_name,
};

use super::{
    RangeRequest, ReadError, ReplicaOptions,
    applied::{hash_sql, unusable_replica},
    source_catalog::TYPE_NAME,
    steps::CURSOR,
};
use crate::postgres::{
    catalog::{PARTS, is_key, lacks_binary},
    quote_ident, quote_literal,
    row::{Row, flag, owned, parsed, text},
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
    let publication = quote_literal(&options.publication);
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
    // Most types have no component types, and can skip the recursive query.
    let lacks_binary = format!(
        "CASE WHEN t.typsend = 0 THEN true \
         WHEN t.typelem = 0 AND t.typbasetype = 0 AND t.typtype = 'b' THEN false ELSE {} END",
        lacks_binary("a.atttypid")
    );
    // The relation that the publication lists: the heap or its partition root.
    let published = options.published_sql();
    let label = format!(
        "{published} p \
         JOIN pg_catalog.pg_namespace n ON n.nspname = p.schemaname \
         JOIN pg_catalog.pg_class c ON c.relname = p.tablename AND c.relnamespace = n.oid \
         WHERE p.pubname = {publication} AND (c.oid = $1 \
         OR c.oid IN (SELECT relid FROM pg_catalog.pg_partition_ancestors($1)))"
    );
    let is_key = is_key("p.relreplident");
    let then = options.layout_sql("c.relfilenode");
    let now = options.layout_sql("pg_catalog.pg_relation_filenode(c.oid)");
    let types = match options.has_source_catalog() {
        true => types_preparation(),
        false => String::new(),
    };
    format!(
        "SET plan_cache_mode = force_generic_plan; PREPARE pgcapture_heap (oid) AS \
         SELECT 'heap', n.nspname, c.relname, c.relkind, {then}, {now} FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1; \
         PREPARE pgcapture_label (oid) AS \
         SELECT 'label', n.nspname, c.relname, {filter} FROM {label}; \
         PREPARE pgcapture_columns (oid) AS \
         SELECT 'column', a.attname, a.atttypid, NOT ({lacks_binary}), \
         t.typoutput IN ('textout'::regproc, 'varcharout'::regproc, 'bpcharout'::regproc), {is_key} \
         FROM (SELECT c.oid, c.relreplident, p.* FROM {label}) p JOIN pg_catalog.pg_attribute a \
         ON a.attrelid = p.oid AND a.attnum > 0 AND NOT a.attisdropped \
         JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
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
         SELECT 'type', t.oid, (SELECT source_oid FROM pgcapture.source_catalog \
           WHERE kind = 'type' AND schema = n.nspname AND name = {TYPE_NAME}), t.typtype, t.typsend, \
         coalesce((SELECT rngsubtype FROM pg_catalog.pg_range WHERE t.oid IN (rngtypid, rngmultitypid)), \
           t.typbasetype), t.typname FROM part JOIN pg_catalog.pg_type t ON t.oid = part.oid \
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
    fn read(row: &Row) -> Result<Self, ReadError> {
        let unknown = || {
            let what = format!(
                "the source's OID of type {} has not been recorded yet",
                owned(row, 6)
            );
            ReadError::NotApplied(unusable_replica(what))
        };
        Ok(Self {
            oid: parsed(row, 1).unwrap_or_default(),
            source_oid: parsed(row, 2).ok_or_else(unknown)?,
            shape: Shape::of(
                &owned(row, 3),
                &owned(row, 4),
                parsed(row, 5).unwrap_or_default(),
            ),
        })
    }
}

/// Returns the queries whose rows [`Facts::read`] parses. The table must be locked.
pub(super) fn queries(request: &RangeRequest) -> String {
    let oid = request.heap.oid;
    let age = match request.extent {
        Extent::Sweep { since_xid } => format!("; SELECT 'age', age('{since_xid}'::xid) < 0"),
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
        let of_kind =
            |kind: &'static str| rows.iter().filter(move |row| text(row, 0) == Some(kind));
        let heap_row = of_kind("heap").next();
        match check_heap(heap_row, &request.heap) {
            Err(ReadError::Rewritten { table, .. }) if options.applied.is_some() => {
                let message = "it was rewritten, or its server has restarted".to_owned();
                return Err(ReadError::Changed { table, message });
            }
            checked => checked?,
        }
        let label = of_kind("label").next();
        check_label(label, &request.heap, options)?;
        let mut facts = Self {
            columns: Vec::new(),
            expressions: Vec::new(),
            row_filter: label.and_then(|row| text(row, 3)).map(str::to_owned),
            since_is_too_old: of_kind("age").any(|row| flag(row, 1)),
            key_filter: None,
            types: of_kind("type")
                .map(UserType::read)
                .collect::<Result<_, _>>()?,
        };
        for row in of_kind("column") {
            let (has_binary, is_text) = (flag(row, 3), flag(row, 4));
            let form = if options.binary && has_binary {
                ValueForm::Binary
            } else {
                ValueForm::Text
            };
            let name = owned(row, 1);
            let quoted = quote_ident(&name);
            facts.expressions.push(match form {
                ValueForm::Text if !is_text => format!(
                    // format() calls the type's output function, which a cast to text may not.
                    "CASE WHEN {quoted} IS DISTINCT FROM NULL \
                     THEN pg_catalog.format('%s', {quoted}) END"
                ),
                ValueForm::Text | ValueForm::Binary => quoted,
            });
            facts.columns.push(RowColumn {
                name,
                type_oid: parsed(row, 2).unwrap_or_default(),
                form,
                is_key: flag(row, 5),
            });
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
    pub(super) fn statement(&self, request: &RangeRequest) -> String {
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
        let rows = format!("SELECT {columns} FROM ONLY {table}{condition}");
        if request.bytes_per_second.is_some() {
            return format!(
                "SET LOCAL idle_in_transaction_session_timeout = 0; \
                 DECLARE {CURSOR} NO SCROLL BINARY CURSOR FOR {rows}"
            );
        }
        format!("COPY ({rows}) TO STDOUT (FORMAT binary); COMMIT")
    }
}

fn check_heap(row: Option<&Row>, heap: &Heap) -> Result<(), ReadError> {
    let table = heap.name.clone();
    let Some(row) = row else {
        // The lock succeeded, so the name exists, but with a different OID.
        let message = "it was dropped and recreated".to_owned();
        return Err(ReadError::Changed { table, message });
    };
    let name = TableName {
        schema: owned(row, 1),
        table: owned(row, 2),
    };
    if name != table {
        let message = format!("it was renamed to {name}");
        return Err(ReadError::Changed { table, message });
    }
    if text(row, 3) != Some("r") {
        let message = "it has no rows of its own".to_owned();
        return Err(ReadError::Changed { table, message });
    }
    // Check the file both as of the snapshot and now.
    for column in [4, 5] {
        let found = parsed(row, column).unwrap_or_default();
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

fn check_label(row: Option<&Row>, heap: &Heap, options: &ReplicaOptions) -> Result<(), ReadError> {
    let table = heap.name.clone();
    let Some(row) = row else {
        let publication = options.publication.clone();
        return Err(ReadError::NotPublished { table, publication });
    };
    let label = TableName {
        schema: owned(row, 1),
        table: owned(row, 2),
    };
    if label != heap.label {
        let message = format!("it is published as {label}, not as {}", heap.label);
        return Err(ReadError::Changed { table, message });
    }
    Ok(())
}
