//! Plans a dump: the heaps to read, their sizes, and the position at which they were measured.
//!
//! All queries run in one snapshot on the dump source, so the source is queried only if it is also
//! the dump source. A partitioned table expands to its leaves, each labelled with its published
//! name. Only published tables are dumped, because no changes would keep the rows of other tables
//! up to date.

use std::time::Duration;

use pgcapture_engine::{
    dump::{Heap, TableName},
    tables::pattern::TablePattern,
};
use tokio::time::{Instant, sleep};

use super::{
    DumpTable, PlanPosition, ReadError, Replica, ReplicaKind, ReplicaOptions, Sharing, TablePlan,
    TableProblem,
    applied::{applied_position, hash_sql, lsn_after, unusable_replica},
    replica::connect,
    session::{IDENTITY, check_history, identity, unreachable},
};
use crate::postgres::{
    Connection,
    catalog::is_key,
    quote_literal,
    row::{Row, first_parsed, flag, owned, parsed, text},
};

/// How often to check whether a new replica has its copy of the source's catalog.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A heap of the publication.
struct Candidate {
    name: TableName,
    label: TableName,
    oid: u32,
    /// The heap's partition ancestors.
    ancestors: Vec<TableName>,
}

impl Replica {
    /// Resolves table patterns to heaps. A pattern is `schema.table`, where each part may contain
    /// `*`. Without a dot it matches a table in any schema. It may name a partitioned table or a
    /// leaf.
    ///
    /// # Errors
    ///
    /// Fails if the dump source cannot be queried. Problems with individual tables are returned in
    /// the plan.
    pub async fn plan(&self, names: &[String]) -> Result<TablePlan, ReadError> {
        let options = self.options();
        let mut catalog = Catalog::open(options).await?;
        let position = catalog.position().await?;
        let candidates = catalog.candidates().await?;
        let mut chosen = Vec::new();
        let mut problems = catalog.unreplicated_tables(names).await?;
        for name in names {
            let pattern = TablePattern::lenient(name);
            let matches = |candidate: &&Candidate| {
                let names = [&candidate.name, &candidate.label];
                names
                    .into_iter()
                    .chain(&candidate.ancestors)
                    .any(|name| pattern.matches(&name.schema, &name.table))
            };
            let found: Vec<u32> = candidates
                .iter()
                .filter(matches)
                .map(|each| each.oid)
                .collect();
            if found.is_empty() {
                problems.extend(catalog.explain_no_match(&pattern).await?);
            }
            chosen.extend(found);
        }
        let (page_bytes, rows) = catalog.sizes(&chosen).await?;
        let mut tables = Vec::new();
        for candidate in candidates {
            let row = rows
                .iter()
                .find(|row| parsed(row, 0) == Some(candidate.oid));
            let Some(row) = row else {
                continue;
            };
            let name = candidate.name.clone();
            match measured(candidate, row, page_bytes) {
                Ok(table) => tables.push(table),
                Err(error) => problems.push(TableProblem { name, error }),
            }
        }
        if options.applied.is_some() {
            catalog.add_sharing(&mut tables).await?;
        }
        Ok(TablePlan {
            tables,
            problems,
            position,
            page_bytes,
        })
    }
}

/// A read-only transaction for catalog queries on the dump source.
struct Catalog<'a> {
    connection: Connection,
    options: &'a ReplicaOptions,
}

impl<'a> Catalog<'a> {
    async fn open(options: &'a ReplicaOptions) -> Result<Self, ReadError> {
        let connection = connect(options).await?;
        let version = connection.server_version();
        let mut catalog = Self {
            connection,
            options,
        };
        let rows = catalog.query(IDENTITY).await?;
        identity(rows.first(), version, options)?;
        check_history(options).await?;
        if options.has_source_catalog() {
            catalog.wait_for_source_catalog().await?;
        }
        let lock_timeout = options.limits.lock_timeout.as_millis().max(1);
        catalog
            .query(&format!(
                "SET statement_timeout = 0; SET lock_timeout = {lock_timeout}; \
                 SET search_path = ''; BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
            ))
            .await?;
        Ok(catalog)
    }

    async fn query(&mut self, sql: &str) -> Result<Vec<Row>, ReadError> {
        let rows = self.connection.query(sql).await;
        rows.map_err(|source| unreachable(self.options, source))
    }

    /// Must be the first query, because it takes the snapshot. The position is read afterwards. On
    /// a standby it includes all received WAL, because the record being replayed may already be
    /// visible.
    async fn position(&mut self) -> Result<PlanPosition, ReadError> {
        let at = match self.options.kind {
            ReplicaKind::Standby => "greatest(pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn())",
            ReplicaKind::Source => "pg_current_wal_insert_lsn()",
            ReplicaKind::Logical => "NULL",
        };
        let xmin = "SELECT pg_snapshot_xmin(pg_current_snapshot())";
        let rows = self.query(&format!("{xmin}; SELECT {at}")).await?;
        let xmin: u64 = first_parsed(&rows, 0).unwrap_or_default();
        let at = match &self.options.applied {
            Some(applied) => {
                let position = applied_position(&mut self.connection, &applied.ids).await;
                lsn_after(position.map_err(|source| unreachable(self.options, source))?)
            }
            None => rows
                .get(1)
                .and_then(|row| parsed(row, 0))
                .unwrap_or_default(),
        };
        Ok(PlanPosition {
            at,
            // Rows store only the lower 32 bits of a transaction ID.
            since_xid: (xmin & u64::from(u32::MAX)) as u32,
        })
    }

    /// Lists the publication's heaps, ordered by label and name.
    async fn candidates(&mut self) -> Result<Vec<Candidate>, ReadError> {
        let sql = format!(
            "SELECT DISTINCT hn.nspname, h.relname, ln.nspname, l.relname, h.oid, \
             (SELECT string_agg(an.nspname || E'\\n' || a.relname, E'\\n\\n') \
               FROM pg_partition_ancestors(h.oid) t JOIN pg_class a ON a.oid = t.relid \
               JOIN pg_namespace an ON an.oid = a.relnamespace WHERE h.relispartition) \
             FROM {} p \
             JOIN pg_namespace ln ON ln.nspname = p.schemaname \
             JOIN pg_class l ON l.relname = p.tablename AND l.relnamespace = ln.oid \
             CROSS JOIN LATERAL (SELECT l.oid AS oid WHERE l.relkind <> 'p' \
               UNION SELECT relid FROM pg_partition_tree(l.oid) WHERE isleaf) heap \
             JOIN pg_class h ON h.oid = heap.oid JOIN pg_namespace hn ON hn.oid = h.relnamespace \
             WHERE p.pubname = {} ORDER BY 3, 4, 1, 2",
            self.options.published_sql(),
            quote_literal(&self.options.publication)
        );
        let name = |row: &Row, column| TableName {
            schema: owned(row, column),
            table: owned(row, column + 1),
        };
        let above = |row: &Row| {
            let names = text(row, 5).unwrap_or_default().split("\n\n");
            let names = names.filter_map(|name| name.split_once('\n'));
            let name = |(schema, table): (&str, &str)| TableName {
                schema: schema.to_owned(),
                table: table.to_owned(),
            };
            names.map(name).collect()
        };
        let rows = self.query(&sql).await?;
        let candidate = |row: &Row| Candidate {
            name: name(row, 0),
            label: name(row, 2),
            oid: parsed(row, 4).unwrap_or_default(),
            ancestors: above(row),
        };
        let applied = self.options.applied.as_ref();
        let is_published =
            |it: &Candidate| applied.is_none_or(|applied| applied.published.has(&it.label));
        Ok(rows.iter().map(candidate).filter(is_published).collect())
    }

    /// The catalog copy is written concurrently with the initial copy, which may finish slightly
    /// earlier.
    async fn wait_for_source_catalog(&mut self) -> Result<(), ReadError> {
        let deadline = Instant::now() + self.options.limits.catch_up_timeout;
        let noted = "SELECT 1 WHERE to_regclass('pgcapture.source_catalog') IS NOT NULL";
        while self.query(noted).await?.is_empty() {
            if Instant::now() >= deadline {
                let what =
                    "pgcapture.source_catalog does not exist; see the node's log for the reason";
                return Err(ReadError::NotApplied(unusable_replica(what.to_owned())));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reports the requested published tables that this logical replica does not hold. A pattern
    /// must not silently match fewer tables here than on the source.
    async fn unreplicated_tables(
        &mut self,
        names: &[String],
    ) -> Result<Vec<TableProblem>, ReadError> {
        if !self.options.has_source_catalog() {
            return Ok(Vec::new());
        }
        let sql = "SELECT schema, name FROM pgcapture.source_catalog WHERE kind = 'other' \
             OR kind = 'table' AND to_regclass(format('%I.%I', schema, name)) IS NULL ORDER BY 1, 2";
        let rows = self.query(sql).await?;
        let patterns: Vec<_> = names.iter().map(|it| TablePattern::lenient(it)).collect();
        let names = rows.iter().map(|row| TableName {
            schema: owned(row, 0),
            table: owned(row, 1),
        });
        let wanted = names.filter(|name| {
            patterns
                .iter()
                .any(|it| it.matches(&name.schema, &name.table))
        });
        let problem = |name| TableProblem {
            error: ReadError::NotApplied(unusable_replica(format!(
                "the replica does not replicate {name}"
            ))),
            name,
        };
        Ok(wanted.map(problem).collect())
    }

    /// Determines how each heap's read can be split among logical replicas. Uses the partition
    /// root's key, because that is the key that ranges use.
    async fn add_sharing(&mut self, tables: &mut [DumpTable]) -> Result<(), ReadError> {
        let oids: Vec<_> = tables.iter().map(|it| it.heap.oid.to_string()).collect();
        let sql = format!(
            "SELECT h.number - 1, concat_ws(' ', current_setting('server_encoding'), hashtext('byte order'), \
               regexp_replace(pg_get_partition_constraintdef(h.oid), '[0-9]+''::oid', '', 'g'), \
               least(a.atttypid, 16384)), a.attname, a.atttypid \
             FROM unnest('{{{}}}'::oid[]) WITH ORDINALITY h (oid, number) \
             JOIN pg_class c ON c.oid = coalesce(pg_partition_root(h.oid), h.oid) \
             LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attgenerated = '' AND {} ORDER BY 1, 3",
            oids.join(","),
            is_key("c.relreplident")
        );
        for row in self.query(&sql).await? {
            let Some(table) = parsed::<usize>(&row, 0).and_then(|at| tables.get_mut(at)) else {
                continue;
            };
            table.sharing.signature.push_str(&owned(&row, 1));
            if parsed(&row, 3).is_some_and(|oid| hash_sql("", oid).is_some()) {
                table.sharing.key.push(owned(&row, 2));
            }
        }
        Ok(())
    }

    /// Returns the page size in bytes, and one row of measurements per heap.
    async fn sizes(&mut self, oids: &[u32]) -> Result<(u32, Vec<Row>), ReadError> {
        let list: Vec<String> = oids.iter().map(u32::to_string).collect();
        let sql = format!(
            "SELECT current_setting('block_size'); \
             SELECT c.oid, {}, c.relkind, c.relpersistence, \
             pg_relation_size(c.oid), pg_table_size(c.oid), c.reltuples::int8, \
             c.reltoastrelid <> 0, has_table_privilege(c.oid, 'SELECT') \
             AND has_schema_privilege(c.relnamespace, 'USAGE') \
             FROM pg_class c WHERE c.oid = ANY ('{{{}}}')",
            self.options.layout_sql("pg_relation_filenode(c.oid)"),
            list.join(",")
        );
        let mut rows = self.query(&sql).await?;
        let page_bytes = first_parsed(&rows, 0).unwrap_or(8_192);
        Ok((page_bytes, rows.split_off(1.min(rows.len()))))
    }

    /// Explains why a pattern matched nothing. Returns `None` for a partitioned table without
    /// partitions.
    async fn explain_no_match(
        &mut self,
        pattern: &TablePattern,
    ) -> Result<Option<TableProblem>, ReadError> {
        let named = pattern.names().map(|(schema, table)| {
            let table = format!("c.relname = {}", quote_literal(table));
            match schema {
                Some(schema) => format!("{table} AND n.nspname = {}", quote_literal(schema)),
                None => table,
            }
        });
        // A wildcard pattern names no single relation, so the list may be empty.
        let named: Vec<_> = named.chain(["false".to_owned()]).collect();
        let publication = self.options.publication.clone();
        let sql = format!(
            "SELECT c.relkind, c.relpersistence, n.nspname, c.relkind = 'p' AND NOT EXISTS \
             (SELECT FROM pg_partition_tree(c.oid) WHERE isleaf), c.relname \
             FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE {} ORDER BY c.relkind = 'r' DESC LIMIT 1",
            named.join(" OR ")
        );
        let rows = self.query(&sql).await?;
        let Some(row) = rows.first() else {
            let table = missing_name(pattern);
            let error = ReadError::Missing {
                table: table.clone(),
            };
            return Ok(Some(TableProblem { name: table, error }));
        };
        let table = TableName {
            schema: owned(row, 2),
            table: owned(row, 4),
        };
        let name = table.clone();
        let error = match unusable(row, 0, &table) {
            Some(error) => error,
            None if flag(row, 3) => return Ok(None),
            None => ReadError::NotPublished { table, publication },
        };
        Ok(Some(TableProblem { name, error }))
    }
}

/// Returns why a relation cannot be dumped, based on its `relkind` in `column` and its
/// `relpersistence` in the next column.
fn unusable(row: &Row, column: usize, table: &TableName) -> Option<ReadError> {
    let table = table.clone();
    let kind = match text(row, column) {
        Some("r" | "p") => None,
        Some("v") => Some("view"),
        Some("m") => Some("materialized view"),
        Some("f") => Some("foreign table"),
        Some("S") => Some("sequence"),
        Some("i" | "I") => Some("index"),
        Some("c") => Some("composite type"),
        _ => Some("relation of another kind"),
    };
    if let Some(kind) = kind {
        return Some(ReadError::NoHeap { table, kind });
    }
    let kind = match text(row, column + 1) {
        Some("u") => "unlogged",
        Some("t") => "temporary",
        _ => return None,
    };
    Some(ReadError::NotInWal { table, kind })
}

fn measured(candidate: Candidate, row: &Row, page_bytes: u32) -> Result<DumpTable, ReadError> {
    let table = candidate.name.clone();
    if let Some(error) = unusable(row, 2, &table) {
        return Err(error);
    }
    if !flag(row, 8) {
        return Err(ReadError::NoSelect { table });
    }
    // Both are NULL if the table has just been dropped.
    let (Some(filenode), Some(heap_bytes)) = (parsed(row, 1), parsed::<u64>(row, 4)) else {
        return Err(ReadError::Missing { table });
    };
    let estimate: Option<i64> = parsed(row, 6);
    Ok(DumpTable {
        heap: Heap {
            name: candidate.name,
            label: candidate.label,
            oid: candidate.oid,
            filenode,
        },
        page_count: u32::try_from(heap_bytes / u64::from(page_bytes.max(1))).unwrap_or(u32::MAX),
        byte_count: parsed(row, 5).unwrap_or_default(),
        // -1 means that the table has never been analyzed or vacuumed.
        row_estimate: estimate.and_then(|rows| u64::try_from(rows).ok()),
        has_toast: flag(row, 7),
        sharing: Sharing::default(),
    })
}

/// Returns the name to report for a table that does not exist.
fn missing_name(pattern: &TablePattern) -> TableName {
    let text = pattern.to_string();
    let named = pattern.names().next();
    let (schema, table) = match named {
        Some((schema, table)) => (schema.unwrap_or("*"), table),
        None => text.split_once('.').unwrap_or(("*", &text)),
    };
    TableName {
        schema: schema.to_owned(),
        table: table.to_owned(),
    }
}
