//! Plans a dump: the heaps to read, their sizes, and the position at which they were measured.
//!
//! All queries run in one snapshot on the dump source. A partitioned table expands to its leaves, each labelled with its published
//! name. Only published tables are dumped, because no changes would keep the rows of other tables
//! up to date.

use std::time::Duration;

use pgcapture_engine::{
    dump::{Heap, TableName},
    lsn::Lsn,
    tables::pattern::TablePattern,
};
use tokio::time::{Instant, sleep};

use super::{
    DumpTable, PlanPosition, ReadError, Replica, ReplicaKind, ReplicaOptions, Sharing, TablePlan,
    TableProblem,
    applied::{applied_position, hash_sql, unusable_replica},
    candidates::{self, Candidate},
    facts::table_name,
    replica::connect,
    session::{IDENTITY, check_history, identity, unreachable},
    source_catalog::is_recorded,
};
use crate::postgres::{
    Connection, PgError, Row,
    catalog::{is_key, with_partitions},
};

/// How often to check whether a replica has a current copy of the source's catalog.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Describes the rows that belong in partition `h`. A default partition depends on its siblings.
/// `pg_get_partition_constraintdef` is avoided, because it evaluates the owner's partition key.
const PARTITION_BOUNDS: &str = "SELECT string_agg(bound, ' ' ORDER BY depth, bound COLLATE \"C\") FROM (\
     SELECT depth, concat_ws(' ', pg_get_partkeydef(own.inhparent), s.oid = p.oid, pg_get_expr(s.relpartbound, 0)) \
     FROM pg_partition_ancestors(h.oid) WITH ORDINALITY ancestor (relid, depth) \
     JOIN pg_class p ON p.oid = relid JOIN pg_inherits own ON own.inhrelid = p.oid \
     JOIN pg_inherits sibling ON sibling.inhparent = own.inhparent AND (sibling.inhrelid = p.oid \
       OR p.oid IN (SELECT partdefid FROM pg_partitioned_table WHERE partrelid = own.inhparent)) \
     JOIN pg_class s ON s.oid = sibling.inhrelid WHERE p.relispartition) bounds (depth, bound)";

/// The size and properties of a heap. The optional values are `None` if it has just been dropped.
struct Measurement {
    oid: u32,
    relkind: String,
    relpersistence: String,
    can_select: Option<bool>,
    filenode: Option<u32>,
    heap_bytes: Option<u64>,
    table_bytes: Option<u64>,
    /// -1 if the table has never been analyzed or vacuumed.
    row_estimate: i64,
    needs_sweep: bool,
}

impl Measurement {
    fn read(row: &Row) -> Result<Self, PgError> {
        Ok(Self {
            oid: row.get("oid")?,
            relkind: row.get("relkind")?,
            relpersistence: row.get("relpersistence")?,
            can_select: row.get("can_select")?,
            filenode: row.get("filenode")?,
            heap_bytes: row.get("heap_bytes")?,
            table_bytes: row.get("table_bytes")?,
            row_estimate: row.get("row_estimate")?,
            needs_sweep: row.get("needs_sweep")?,
        })
    }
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
        let plan = async {
            let position = catalog.begin().await?;
            catalog.plan(names, position).await
        };
        plan.await.map_err(|source| unreachable(options, source))
    }
}

/// A read-only transaction for catalog queries on the dump source.
struct Catalog<'a> {
    connection: Connection,
    options: &'a ReplicaOptions,
}

impl<'a> Catalog<'a> {
    async fn open(options: &'a ReplicaOptions) -> Result<Self, ReadError> {
        let failed = |source| unreachable(options, source);
        let mut connection = connect(options).await?;
        let row = connection.query_one(IDENTITY, &[]).await.map_err(failed)?;
        identity(&row, connection.server_version(), options)?;
        check_history(options).await?;
        Ok(Self {
            connection,
            options,
        })
    }

    /// Starts the transaction, and returns its position.
    ///
    /// A logical replica must have a copy of the source's catalog for that position. The node writes the copy
    /// concurrently with the initial copy and with the applier, so it can be slightly late.
    async fn begin(&mut self) -> Result<PlanPosition, PgError> {
        let deadline = Instant::now() + self.options.limits.catch_up_timeout;
        let lock_timeout = self.options.limits.lock_timeout.as_millis().max(1);
        let begin = format!(
            "SET statement_timeout = 0; SET lock_timeout = {lock_timeout}; \
             SET search_path = ''; BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
        );
        loop {
            self.connection.batch_execute(&begin).await?;
            let position = self.position().await?;
            if !self.options.has_source_catalog()
                || is_recorded(&mut self.connection, position.at.incarnation()).await?
            {
                return Ok(position);
            }
            if Instant::now() >= deadline {
                let what = "pgcapture.source_catalog is missing or outdated; see the node's log for the reason";
                return Err(unusable_replica(what.to_owned()));
            }
            self.connection.batch_execute("ROLLBACK").await?;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn plan(
        &mut self,
        names: &[String],
        position: PlanPosition,
    ) -> Result<TablePlan, PgError> {
        let candidates = self.candidates().await?;
        let mut chosen = Vec::new();
        let mut problems = self.unreplicated_tables(names).await?;
        for name in names {
            let pattern = TablePattern::lenient(name);
            let found: Vec<u32> = candidates
                .iter()
                .filter(|it| it.matches(&pattern))
                .map(|each| each.oid)
                .collect();
            if found.is_empty() {
                problems.extend(self.explain_no_match(&pattern).await?);
            }
            chosen.extend(found);
        }
        let block_size = "SELECT current_setting('block_size')::int";
        let page_bytes = self.connection.query_value(block_size, &[]).await?;
        let measurements = self.measure(&chosen).await?;
        let mut tables = Vec::new();
        for candidate in candidates {
            let Some(measurement) = measurements.iter().find(|it| it.oid == candidate.oid) else {
                continue;
            };
            let name = candidate.name.clone();
            match measured(candidate, measurement, page_bytes) {
                Ok(table) => tables.push(table),
                Err(error) => problems.push(TableProblem { name, error }),
            }
        }
        if self.options.applied.is_some() {
            self.add_sharing(&mut tables).await?;
        }
        Ok(TablePlan {
            tables,
            problems,
            position,
            page_bytes,
        })
    }

    /// Must be the first query, because it takes the snapshot. The position is read afterwards. On
    /// a standby it includes all received WAL, because the record being replayed may already be
    /// visible.
    async fn position(&mut self) -> Result<PlanPosition, PgError> {
        let at = match self.options.kind {
            ReplicaKind::Standby => "greatest(pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn())",
            ReplicaKind::Source => "pg_current_wal_insert_lsn()",
            ReplicaKind::Logical => "NULL",
        };
        let sql = format!("SELECT pg_snapshot_xmin(pg_current_snapshot()) AS xmin, {at} AS lsn");
        let row = self.connection.query_one(&sql, &[]).await?;
        let xmin: u64 = row.get("xmin")?;
        let at = match &self.options.applied {
            Some(applied) => {
                let position = applied_position(&mut self.connection, &applied.ids).await?;
                applied.planned_at(position).await?
            }
            None => row.get::<Option<Lsn>>("lsn")?.unwrap_or_default(),
        };
        Ok(PlanPosition {
            at,
            // Rows store only the lower 32 bits of a transaction ID.
            since_xid: (xmin & u64::from(u32::MAX)) as u32,
        })
    }

    async fn candidates(&mut self) -> Result<Vec<Candidate>, PgError> {
        let published = self.options.published_sql(self.connection.server_version());
        let mut candidates = candidates::list(&mut self.connection, &published).await?;
        if let Some(applied) = &self.options.applied {
            candidates.retain(|it| applied.published.has(&it.label));
        }
        Ok(candidates)
    }

    /// Reports the requested published tables that this logical replica does not hold. A pattern
    /// must not silently match fewer tables here than on the source.
    async fn unreplicated_tables(
        &mut self,
        names: &[String],
    ) -> Result<Vec<TableProblem>, PgError> {
        if !self.options.has_source_catalog() {
            return Ok(Vec::new());
        }
        let sql = "SELECT schema AS nspname, name AS relname FROM pgcapture.source_catalog WHERE kind = 'other' \
             OR kind = 'table' AND to_regclass(format('%I.%I', schema, name)) IS NULL ORDER BY 1, 2";
        let rows = self.connection.query(sql, &[]).await?;
        let patterns: Vec<_> = names.iter().map(|it| TablePattern::lenient(it)).collect();
        let names = rows.iter().map(table_name);
        let names = names.collect::<Result<Vec<_>, _>>()?;
        let wanted = names.into_iter().filter(|name| {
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
    async fn add_sharing(&mut self, tables: &mut [DumpTable]) -> Result<(), PgError> {
        let oids: Vec<u32> = tables.iter().map(|it| it.heap.oid).collect();
        let sql = format!(
            "SELECT h.number - 1 AS table_index, concat_ws(' ', current_setting('server_encoding'), hashtext('byte order'), \
               ({PARTITION_BOUNDS}), \
               least(a.atttypid, 16384)) AS signature, a.attname, a.atttypid \
             FROM unnest($1) WITH ORDINALITY h (oid, number) \
             JOIN pg_class c ON c.oid = coalesce(pg_partition_root(h.oid), h.oid) \
             LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attgenerated = '' AND {} ORDER BY 1, 3",
            is_key("c.relreplident")
        );
        for row in self.connection.query(&sql, &[&oids]).await? {
            let Some(table) = tables.get_mut(row.get::<usize>("table_index")?) else {
                continue;
            };
            let signature: String = row.get("signature")?;
            table.sharing.signature.push_str(&signature);
            let type_oid: Option<u32> = row.get("atttypid")?;
            if type_oid.is_some_and(|oid| hash_sql("", oid).is_some()) {
                table.sharing.key.push(row.get("attname")?);
            }
        }
        Ok(())
    }

    async fn measure(&mut self, oids: &[u32]) -> Result<Vec<Measurement>, PgError> {
        let sql = format!(
            "SELECT c.oid, {} AS filenode, c.relkind, c.relpersistence, \
             pg_relation_size(c.oid) AS heap_bytes, pg_table_size(c.oid) AS table_bytes, \
             c.reltuples::int8 AS row_estimate, c.reltoastrelid <> 0 \
               OR EXISTS (SELECT FROM pg_publication WHERE pubname = $2::name AND NOT pubupdate) AS needs_sweep, \
             has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(c.relnamespace, 'USAGE') AS can_select \
             FROM pg_class c WHERE c.oid = ANY ($1)",
            self.options.layout_sql("pg_relation_filenode(c.oid)")
        );
        let rows = self
            .connection
            .query(&sql, &[&oids, &self.options.publication])
            .await?;
        rows.iter().map(Measurement::read).collect()
    }

    /// Explains why a pattern matched nothing. Returns `None` for a partitioned table without
    /// partitions.
    async fn explain_no_match(
        &mut self,
        pattern: &TablePattern,
    ) -> Result<Option<TableProblem>, PgError> {
        // A wildcard pattern names no single relation, so the lists may be empty.
        let (mut unqualified, mut schemas, mut tables) = (Vec::new(), Vec::new(), Vec::new());
        for (schema, table) in pattern.names() {
            if let Some(schema) = schema {
                schemas.push(schema);
                tables.push(table);
            } else {
                unqualified.push(table);
            }
        }
        let publication = self.options.publication.clone();
        let tree = with_partitions("SELECT c.oid");
        let sql = format!(
            "SELECT n.nspname, c.relname, c.relkind, c.relpersistence, c.relkind = 'p' AND NOT EXISTS \
             (SELECT FROM pg_class leaf WHERE leaf.relkind <> 'p' AND leaf.oid IN ({tree})) AS has_no_partitions \
             FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE c.relname = ANY ($1::name[]) \
             OR (n.nspname, c.relname) IN (SELECT * FROM unnest($2::name[], $3::name[])) \
             ORDER BY c.relkind = 'r' DESC, n.oid LIMIT 1"
        );
        let row = self
            .connection
            .query_opt(&sql, &[&unqualified, &schemas, &tables])
            .await?;
        let Some(row) = row else {
            let table = missing_name(pattern);
            let error = ReadError::Missing {
                table: table.clone(),
            };
            return Ok(Some(TableProblem { name: table, error }));
        };
        let table = table_name(&row)?;
        let name = table.clone();
        let relkind: String = row.get("relkind")?;
        let relpersistence: String = row.get("relpersistence")?;
        let has_no_partitions: bool = row.get("has_no_partitions")?;
        let error = match unusable(&relkind, &relpersistence, &table) {
            Some(error) => error,
            None if has_no_partitions => return Ok(None),
            None => ReadError::NotPublished { table, publication },
        };
        Ok(Some(TableProblem { name, error }))
    }
}

/// Returns why a relation cannot be dumped.
fn unusable(relkind: &str, relpersistence: &str, table: &TableName) -> Option<ReadError> {
    let table = table.clone();
    let kind = match relkind {
        "r" | "p" => None,
        "v" => Some("view"),
        "m" => Some("materialized view"),
        "f" => Some("foreign table"),
        "S" => Some("sequence"),
        "i" | "I" => Some("index"),
        "c" => Some("composite type"),
        _ => Some("relation of another kind"),
    };
    if let Some(kind) = kind {
        return Some(ReadError::NoHeap { table, kind });
    }
    let kind = match relpersistence {
        "u" => "unlogged",
        "t" => "temporary",
        _ => return None,
    };
    Some(ReadError::NotInWal { table, kind })
}

fn measured(
    candidate: Candidate,
    measurement: &Measurement,
    page_bytes: u32,
) -> Result<DumpTable, ReadError> {
    let table = candidate.name.clone();
    if let Some(error) = unusable(&measurement.relkind, &measurement.relpersistence, &table) {
        return Err(error);
    }
    if measurement.can_select == Some(false) {
        return Err(ReadError::NoSelect { table });
    }
    let (Some(filenode), Some(heap_bytes)) = (measurement.filenode, measurement.heap_bytes) else {
        return Err(ReadError::Missing { table });
    };
    Ok(DumpTable {
        heap: Heap {
            name: candidate.name,
            label: candidate.label,
            oid: candidate.oid,
            filenode,
        },
        page_count: u32::try_from(heap_bytes / u64::from(page_bytes.max(1))).unwrap_or(u32::MAX),
        byte_count: measurement.table_bytes.unwrap_or_default(),
        row_estimate: u64::try_from(measurement.row_estimate).ok(),
        needs_sweep: measurement.needs_sweep,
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
