//! Plans the initial copy: the heaps of the captured tables, and every object that they depend on.

use std::collections::HashSet;

use pgcapture_engine::{
    apply::initial_copy::{RequiredObjects, TableSize},
    dump::{PageRange, TableName},
    tables::{
        coverage::{quote_ident, sql_name},
        pattern::TablePattern,
    },
};

use super::{CopyError, selected::selected_tables};
use crate::postgres::{
    Connection, PgError, Row,
    catalog::{dropped_attribute_count, is_bound_to_database, publication_tables},
    quote_literal, sequences,
};

/// First version whose publications support row filters and column lists.
const FILTERS_SINCE: u32 = 150_000;

/// The OID of `pg_statistic_ext`.
const STATISTICS_CATALOG: u32 = 3381;

const LISTING: &str = "list the captured tables";

pub(in crate::postgres) const ALL_PAGES: PageRange = PageRange {
    first: 0,
    last: PageRange::OPEN,
};

/// The part of a source that a replica holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// The source's publication.
    pub publication: String,
    /// Only tables that match one of these patterns. Empty means all tables.
    pub tables: Vec<TablePattern>,
    /// Copy the whole schema with owners and grants, not only the objects that the tables depend
    /// on.
    pub is_whole: bool,
}

/// A table to copy. It stores its own rows, so it is never a partitioned table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyTable {
    /// The name on both the source and the replica.
    pub name: TableName,
    pub size: TableSize,
    /// Whether it belongs to an extension, whose functions may read it.
    pub is_in_extension: bool,
    /// The table itself, or the partitioned table under whose name it is published.
    pub(in crate::postgres) published_as: TableName,
    pub(super) oid: u32,
    /// The quoted, comma-separated columns to copy. Excludes generated columns, which the replica
    /// computes.
    pub(super) columns: String,
    /// Copy in text format, because some binary values are valid only in the source database.
    pub(super) is_text: bool,
    /// The publication's row filter. Its `money` constants are in the locale `C`.
    pub(in crate::postgres) row_filter: Option<String>,
    /// The columns' `attnum` values, and how many attributes their types have lost. They reveal a column or
    /// an attribute that was dropped and re-added under the same name.
    attnums: String,
}

impl CopyTable {
    /// Returns statements that lock the table against rewrites. Pass their rows to [`locked_file`].
    ///
    /// They detect a change by comparing catalog tables, which show the snapshot, with catalog
    /// functions, which show the present.
    pub(super) fn lock_sql(&self) -> String {
        let name = sql_name(&self.name);
        format!(
            "LOCK TABLE ONLY {name} IN ACCESS SHARE MODE; \
             SELECT relfilenode = pg_catalog.pg_relation_filenode({}) AND NOT EXISTS (\
              SELECT FROM pg_catalog.pg_attribute WHERE CASE WHEN attnum > 0 AND NOT attisdropped THEN attname::text \
               IS DISTINCT FROM (pg_catalog.pg_identify_object_as_address(c.tableoid, c.oid, attnum)).object_names[3] END \
              AND attrelid = c.oid) AS is_unaltered, relfilenode AS file \
             FROM pg_catalog.pg_class c WHERE oid = {}",
            quote_literal(&name),
            self.oid
        )
    }

    /// Returns a signature that must be unchanged for previously copied rows to remain valid.
    pub(super) fn signature(&self) -> String {
        format!(
            "{} {} {}\n",
            self.oid,
            self.attnums,
            self.read_sql(&self.rows_sql(ALL_PAGES))
        )
    }

    /// Returns the `COPY` statement that reads the table's rows. `rows` is the SQL after `FROM`.
    pub(super) fn read_sql(&self, rows: &str) -> String {
        format!(
            "COPY (SELECT {} FROM {rows}) TO STDOUT (FORMAT {})",
            self.columns,
            self.format()
        )
    }

    /// Like [`Self::read_sql`], but outputs each row as a record in text form.
    pub(super) fn read_records_sql(&self, rows: &str) -> String {
        let columns = &self.columns;
        format!("COPY (SELECT ROW({columns})::text FROM {rows}) TO STDOUT")
    }

    /// Returns whether `column` is left out of the copy.
    pub(in crate::postgres) fn omits(&self, column: &str) -> bool {
        let list = format!(", {}, ", self.columns);
        let item = format!(", {}, ", quote_ident(column));
        // After an odd number of quotes, a match would be inside another quoted name.
        let mut quote_count = 0;
        !list.char_indices().any(|(at, character)| {
            quote_count += usize::from(character == '"');
            quote_count % 2 == 0 && list.get(at..).is_some_and(|rest| rest.starts_with(&item))
        })
    }

    /// Returns the `FROM` target and `WHERE` clause that select the rows of `pages`. They must run
    /// with `lc_monetary` set to `C`.
    pub(super) fn rows_sql(&self, pages: PageRange) -> String {
        let mut conditions = Vec::new();
        if pages.first > 0 {
            conditions.push(format!("ctid >= '({},0)'", pages.first));
        }
        if pages.last != PageRange::OPEN {
            conditions.push(format!("ctid < '({},0)'", u64::from(pages.last) + 1));
        }
        conditions.extend(self.row_filter.as_ref().map(|filter| format!("({filter})")));
        let condition = if conditions.is_empty() {
            String::new()
        } else {
            format!(" WHERE {}", conditions.join(" AND "))
        };
        format!("ONLY {}{condition}", sql_name(&self.name))
    }

    /// Returns this table, switched to text format if a column has a different type on the replica.
    /// The replica would misread the binary format.
    pub(in crate::postgres) async fn for_replica(
        &self,
        source: &mut Connection,
        replica: &mut Connection,
    ) -> Result<Self, CopyError> {
        let types = "SELECT format('%I %s', attname, atttypid::regtype) FROM pg_attribute \
             WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped";
        let (name, doing) = (sql_name(&self.name), "read a table's column types");
        let there = source.query_column::<String>(types, &[&name]).await;
        let there = there.map_err(CopyError::on_source(doing))?;
        let here = replica.query_column::<String>(types, &[&name]).await;
        let here = here.map_err(CopyError::on_target(doing))?;
        let is_same = !there.is_empty() && there.iter().all(|column| here.contains(column));
        Ok(Self {
            is_text: self.is_text || !is_same,
            ..self.clone()
        })
    }

    pub(super) fn write_sql(&self) -> String {
        let columns = if self.columns.is_empty() {
            String::new()
        } else {
            format!(" ({})", self.columns)
        };
        let name = sql_name(&self.name);
        format!("COPY {name}{columns} FROM STDIN (FORMAT {})", self.format())
    }

    const fn format(&self) -> &'static str {
        if self.is_text { "text" } else { "binary" }
    }
}

/// Reads the result of [`CopyTable::lock_sql`]. Returns the table's file number, or `None` if the
/// table no longer has the file and the columns that it had in the snapshot.
pub(super) fn locked_file(rows: &[Row]) -> Result<Option<u32>, PgError> {
    match rows.first() {
        Some(row) if row.get::<Option<bool>>("is_unaltered")? == Some(true) => row.get("file"),
        Some(_) | None => Ok(None),
    }
}

/// The tables and schema objects to copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The heaps to copy, ordered by name.
    pub tables: Vec<CopyTable>,
    /// The objects to restore from the `pg_dump` archive.
    pub needed: RequiredObjects,
    /// Schemas that must exist.
    pub schemas: Vec<String>,
    /// Extensions that must exist.
    pub extensions: Vec<String>,
    /// Relations that the `pg_dump` archive creates, except indexes.
    pub created: Vec<TableName>,
    /// Quoted sequence names.
    pub(super) sequences: Vec<String>,
    /// Quoted names of the tables that the role cannot read, which are not copied.
    pub unreadable: Vec<String>,
    /// Restore everything that `pg_dump` finds, not only `needed`.
    pub is_whole: bool,
    /// Whether the replica will replay the DDL that our event triggers record.
    pub(super) replays_ddl: bool,
    /// Tablespaces of the source in which the replica cannot create objects.
    pub(super) missing_tablespaces: Vec<String>,
    /// Schemas that an administrator may have created on the replica for an extension that its role cannot install.
    pub(super) optional_schemas: Vec<String>,
    /// Whether to copy security labels. Requires all their providers on the replica.
    pub(super) has_labels: bool,
    /// Whether to copy the comments of extensions, which only their owner may set.
    pub(super) has_extension_comments: bool,
    /// A role that is not a superuser restores the owners and grants of the whole schema.
    pub(super) lacks_superuser: bool,
}

impl Plan {
    /// Lists the heaps of a publication, in the connection's current transaction.
    pub(in crate::postgres) async fn heaps(
        source: &mut Connection,
        publication: &str,
    ) -> Result<Vec<CopyTable>, CopyError> {
        let mut plan = Self::default();
        let added = plan.add_tables(source, publication, &[]).await;
        added.map_err(CopyError::on_source(LISTING))?;
        Ok(plan.tables)
    }

    /// Plans a copy of the tables in `scope` and of the objects that they need.
    pub(super) async fn read(source: &mut Connection, scope: &Scope) -> Result<Self, CopyError> {
        let (mut plan, publication) = (Self::default(), &scope.publication);
        let roots = plan.add_tables(source, publication, &scope.tables).await;
        let roots = roots.map_err(CopyError::on_source(LISTING))?;
        let needed = plan.add_needed(source, &roots, &[]).await;
        needed.map_err(CopyError::on_source(
            "find the dependencies of the captured tables",
        ))?;
        if scope.tables.is_empty() && !scope.is_whole {
            let added = plan.add_selected(source, publication, &roots).await;
            added.map_err(CopyError::on_source(
                "list the tables that may become captured",
            ))?;
        }
        plan.unreadable = source
            .query_column(UNREADABLE, &[])
            .await
            .map_err(CopyError::on_source("check which tables are readable"))?;
        Ok(plan)
    }

    /// Adds the heaps, and returns the OIDs of the relations whose dependencies are needed.
    async fn add_tables(
        &mut self,
        source: &mut Connection,
        publication: &str,
        wanted: &[TablePattern],
    ) -> Result<Vec<u32>, PgError> {
        let sql = heaps_sql(source.server_version());
        let mut roots = Vec::new();
        source.batch_execute("SET lc_monetary = 'C'").await?;
        let rows = source.query(&sql, &[&publication]).await;
        let reset = source.batch_execute("RESET lc_monetary").await;
        for row in rows.and_then(|rows| reset.map(|()| rows))? {
            // Match on the published name, as the change stream does.
            let schema: String = row.get("published_schema")?;
            let name: String = row.get("published_name")?;
            if wanted.is_empty() || wanted.iter().any(|it| it.matches(&schema, &name)) {
                // A partitioned table is needed even if it has no partitions.
                roots.push(row.get("oid")?);
                if row.get("is_heap")? {
                    self.tables.push(table(&row)?);
                }
            }
        }
        Ok(roots)
    }

    /// Adds the definitions of the tables that match the source's patterns and are not among `roots`.
    async fn add_selected(
        &mut self,
        source: &mut Connection,
        publication: &str,
        roots: &[u32],
    ) -> Result<(), PgError> {
        let Some(mut selected) = selected_tables(source, publication).await? else {
            return Ok(());
        };
        self.replays_ddl = true;
        let captured: HashSet<_> = roots.iter().collect();
        selected.retain(|it| !captured.contains(it));
        if !selected.is_empty() {
            let count = self.sequences.len();
            self.add_needed(source, roots, &selected).await?;
            // Omit these tables' sequences, which the role may not be able to read. Readable ones are advanced later.
            self.sequences.truncate(count);
        }
        Ok(())
    }

    async fn add_needed(
        &mut self,
        source: &mut Connection,
        roots: &[u32],
        selected: &[u32],
    ) -> Result<(), PgError> {
        for row in source.query(NEEDED, &[&roots, &selected]).await? {
            let object = (row.get("classid")?, row.get("objid")?);
            if !self.needed.objects.insert(object) {
                continue;
            }
            match row.get::<Option<String>>("kind")?.as_deref() {
                Some("schema") => self.schemas.push(row.get("name")?),
                Some("extension") => self.extensions.push(row.get("name")?),
                Some(kind) => {
                    let relation = TableName {
                        schema: row.get("schema")?,
                        table: row.get("name")?,
                    };
                    if kind == "S" {
                        self.sequences.push(sql_name(&relation));
                    }
                    if !matches!(kind, "i" | "I") {
                        self.created.push(relation.clone());
                    }
                    self.needed.relations.insert(relation);
                }
                None => {}
            }
        }
        Ok(())
    }

    pub(super) fn needs_statistics(&self, oid: u32) -> bool {
        self.needed.objects.contains(&(STATISTICS_CATALOG, oid))
    }

    /// Returns the statements that set the replica's sequences to the source's current values.
    pub(crate) async fn sequences_sql(&self, source: &mut Connection) -> Result<String, CopyError> {
        let sql = sequences::set_sql(source, &self.sequences).await;
        Ok(sql
            .map_err(CopyError::on_source("read the sequence values"))?
            .concat())
    }
}

/// Lists the heaps and the partitioned tables, each with the relation that publication `$1` names:
/// the table itself or a partitioned ancestor.
///
/// `pg_partition_tree` is avoided because it locks the partitions and could deadlock with the
/// application's DDL.
fn heaps_sql(version: u32) -> String {
    let (names, filter) = if version >= FILTERS_SINCE {
        ("AND a.attname = ANY (p.attnames)", "p.rowfilter")
    } else {
        ("", "NULL")
    };
    let published = publication_tables(version, "$1::name");
    format!(
        "SELECT hn.nspname AS schema, h.relname AS name, h.oid, \
         p.schemaname AS published_schema, p.tablename AS published_name, h.relkind = 'r' AS is_heap, \
         coalesce(CASE h.relkind WHEN 'r' THEN pg_relation_size(h.oid) END, 0) \
           / current_setting('block_size')::int AS pages, \
         coalesce(CASE h.relkind WHEN 'r' THEN pg_table_size(h.oid) END, 0) AS bytes, \
         coalesce(c.columns, '') AS columns, \
         EXISTS (SELECT FROM pg_depend WHERE classid = h.tableoid AND objid = h.oid AND deptype = 'e') AS is_in_extension, \
         c.is_text IS TRUE AS is_text, {filter} AS row_filter, c.numbers AS attnums \
         FROM {published} p \
         JOIN pg_namespace ln ON ln.nspname = p.schemaname \
         JOIN pg_class l ON l.relname = p.tablename AND l.relnamespace = ln.oid \
         CROSS JOIN LATERAL (WITH RECURSIVE below (oid) AS (SELECT l.oid \
           UNION ALL SELECT inhrelid FROM below JOIN pg_inherits ON inhparent = below.oid WHERE l.relkind = 'p') \
           TABLE below) heap \
         JOIN pg_class h ON h.oid = heap.oid AND h.relkind IN ('r', 'p') \
         JOIN pg_namespace hn ON hn.oid = h.relnamespace \
         CROSS JOIN LATERAL (\
           SELECT string_agg('\"' || replace(a.attname, '\"', '\"\"') || '\"', ', ' ORDER BY a.attnum) AS columns, \
             bool_or({}) AS is_text, \
             concat(array_agg(a.attnum ORDER BY a.attnum), nullif(sum({}) FILTER (WHERE a.atttypid >= 16384), 0)) AS numbers \
           FROM pg_attribute a WHERE a.attrelid = h.oid AND a.attnum > 0 AND NOT a.attisdropped \
             AND a.attgenerated = '' {names}) c \
         WHERE p.schemaname <> 'pgcapture' ORDER BY 1, 2",
        is_bound_to_database("a.atttypid"),
        dropped_attribute_count("a.atttypid")
    )
}

fn table(row: &Row) -> Result<CopyTable, PgError> {
    Ok(CopyTable {
        name: TableName {
            schema: row.get("schema")?,
            table: row.get("name")?,
        },
        published_as: TableName {
            schema: row.get("published_schema")?,
            table: row.get("published_name")?,
        },
        size: TableSize {
            pages: row.get("pages")?,
            bytes: row.get("bytes")?,
        },
        is_in_extension: row.get("is_in_extension")?,
        oid: row.get("oid")?,
        columns: row.get("columns")?,
        is_text: row.get("is_text")?,
        attnums: row.get("attnums")?,
        row_filter: row.get("row_filter")?,
    })
}

/// Follows `pg_depend` from the tables in `$1` and `$2` to all their dependencies. Includes the separate
/// objects that belong to a table: defaults, constraints, indexes, sequences and statistics. A
/// foreign key is included only if it references one of `$1`, whose rows are copied. Triggers, rules and
/// policies are skipped, because only the applier writes to the replica.
const NEEDED: &str = "WITH RECURSIVE copied (oid) AS MATERIALIZED (\
       SELECT unnest($1) UNION SELECT relid FROM unnest($1) r (oid) \
       CROSS JOIN LATERAL pg_partition_ancestors(r.oid)), \
     need (classid, objid) AS (\
       SELECT 'pg_class'::regclass::oid, oid FROM (TABLE copied UNION SELECT unnest($2)) roots \
       UNION SELECT x.classid, x.objid FROM need n CROSS JOIN LATERAL (\
         SELECT d.refclassid, d.refobjid FROM pg_depend d \
         WHERE d.classid = n.classid AND d.objid = n.objid AND d.refobjid >= 16384 \
         UNION ALL SELECT 'pg_class'::regclass, t.typrelid FROM pg_type t \
         WHERE n.classid = 'pg_type'::regclass AND t.oid = n.objid AND t.typrelid <> 0 \
         UNION ALL SELECT 'pg_attrdef'::regclass, a.oid FROM pg_attrdef a \
         WHERE n.classid = 'pg_class'::regclass AND a.adrelid = n.objid \
         UNION ALL SELECT 'pg_constraint'::regclass, c.oid FROM pg_constraint c \
         WHERE n.classid = 'pg_class'::regclass AND c.conrelid = n.objid \
         AND (c.contype <> 'f' OR c.confrelid IN (SELECT oid FROM copied)) \
         UNION ALL SELECT 'pg_constraint'::regclass, c.oid FROM pg_constraint c \
         WHERE n.classid = 'pg_type'::regclass AND c.contypid = n.objid \
         UNION ALL SELECT 'pg_class'::regclass, i.indexrelid FROM pg_index i \
         WHERE n.classid = 'pg_class'::regclass AND i.indrelid = n.objid \
         UNION ALL SELECT 'pg_class'::regclass, s.oid FROM pg_depend d \
         JOIN pg_class s ON s.oid = d.objid AND s.relkind = 'S' \
         WHERE d.classid = 'pg_class'::regclass AND n.classid = d.refclassid \
         AND d.refobjid = n.objid AND d.deptype IN ('a', 'i') \
         UNION ALL SELECT 'pg_statistic_ext'::regclass, s.oid FROM pg_statistic_ext s \
         WHERE n.classid = 'pg_class'::regclass AND s.stxrelid = n.objid) x (classid, objid)) \
     SELECT n.classid, n.objid, CASE WHEN s.oid IS NOT NULL THEN 'schema' \
       WHEN e.oid IS NOT NULL THEN 'extension' ELSE c.relkind::text END AS kind, \
       cn.nspname AS schema, coalesce(s.nspname, e.extname, c.relname) AS name FROM need n \
     LEFT JOIN pg_namespace s ON n.classid = 'pg_namespace'::regclass AND s.oid = n.objid \
     LEFT JOIN pg_extension e ON n.classid = 'pg_extension'::regclass AND e.oid = n.objid \
     LEFT JOIN pg_class c ON n.classid = 'pg_class'::regclass AND c.oid = n.objid \
     LEFT JOIN pg_namespace cn ON cn.oid = c.relnamespace ORDER BY 1, 2";

/// Selects the tables that the role may not read, as exact-match `pg_dump` patterns.
const UNREADABLE: &str = "SELECT format('%s.%s', \
     '\"' || replace(n.nspname, '\"', '\"\"') || '\"', '\"' || replace(c.relname, '\"', '\"\"') || '\"') \
     FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
     WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND c.oid >= 16384 AND n.nspname <> 'pgcapture' \
     AND NOT (has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE')) ORDER BY 1";
