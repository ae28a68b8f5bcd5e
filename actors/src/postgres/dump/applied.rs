//! Support for a logical replica as a dump source: its position, and its lack of a publication.
//!
//! An applier commits whole transactions together with their position. The `pgcapture.sources` row
//! in a snapshot therefore states exactly which transactions that snapshot contains. It is a change
//! log position, not a server LSN.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use pgcapture_engine::{
    checkpoint::Checkpoint, codes::dump_source::LOGICAL_REPLICA, dump::TableName, lsn::Lsn,
    tables::pattern::TablePattern,
};

use crate::{
    log::{ChangeLog, reach::complete_before},
    postgres::{
        Connection, PgError, Row, connection::wire::Wire, ownership::check_owners, quote_literal,
    },
};

/// Relates a logical replica to its source's change log.
#[derive(Clone, Debug)]
pub struct AppliedLog {
    /// The IDs that the change log may have in `pgcapture.sources`.
    pub(super) ids: Vec<String>,
    pub(super) published: PublishedTables,
    log: Arc<dyn ChangeLog>,
    /// An earlier end of the change log that the replica had not reached, and when this was
    /// observed.
    lagging_since: Arc<Mutex<Option<(Lsn, Instant)>>>,
}

/// How to determine which tables of a logical replica are in the change stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishedTables {
    /// The node records them in the replica; see [`super::SourceCatalog`].
    Recorded,
    /// Another program writes the replica, so the source's table patterns are used.
    Matching {
        /// Tables to include. Empty means all.
        tables: Vec<TablePattern>,
        /// Tables to exclude.
        exclude: Vec<TablePattern>,
        /// Partitions are published under their root's name.
        via_root: bool,
    },
}

impl PublishedTables {
    /// Returns a subquery that substitutes for `pg_publication_tables`.
    pub(super) fn sql(&self) -> String {
        let kinds = match self {
            Self::Recorded => {
                return "(SELECT schema::name AS schemaname, name::name AS tablename, omitted \
                        FROM pgcapture.source_catalog WHERE kind = 'table')"
                    .to_owned();
            }
            Self::Matching { via_root: true, .. } => "relkind IN ('r', 'p') AND NOT relispartition",
            Self::Matching { .. } => "relkind = 'r'",
        };
        format!(
            "(SELECT nspname AS schemaname, relname AS tablename \
             FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace \
             WHERE {kinds} AND relpersistence = 'p' \
             AND nspname NOT IN ('pg_catalog', 'information_schema', 'pgcapture'))"
        )
    }

    /// Returns whether a table listed by [`Self::sql`] is in the change stream.
    pub(super) fn has(&self, name: &TableName) -> bool {
        let Self::Matching {
            tables, exclude, ..
        } = self
        else {
            return true;
        };
        let matches = |pattern: &TablePattern| pattern.matches(&name.schema, &name.table);
        (tables.is_empty() || tables.iter().any(matches)) && !exclude.iter().any(matches)
    }
}

impl AppliedLog {
    /// Describes a replica to which `log` is applied under one of `ids`.
    #[must_use]
    pub fn new(ids: Vec<String>, published: PublishedTables, log: Arc<dyn ChangeLog>) -> Self {
        Self {
            ids,
            published,
            log,
            lagging_since: Arc::default(),
        }
    }

    /// Returns whether both have the same IDs and published tables.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.ids == other.ids && self.published == other.published
    }

    /// Asks the source's agent to report when it has reached `at`. On an idle source, the report would
    /// otherwise be late.
    pub fn request_progress(&self, at: Lsn) {
        self.log.request_progress(at);
    }

    /// Returns whether a replica at `position` has every transaction committed before `wanted`.
    pub(super) async fn has_all(&self, position: Checkpoint, wanted: Lsn) -> Result<bool, PgError> {
        if lsn_after(position) >= wanted {
            return Ok(true);
        }
        self.log.request_progress(wanted);
        Ok(self.complete_before(position).await? >= wanted)
    }

    /// Returns the position of a dump that is planned on a replica at `position`.
    ///
    /// On an idle source, the last commit can be older than the position of an earlier dump from
    /// another server. A sink would then treat that dump's rows as newer, so the change log is searched
    /// for a later position. Sinks dump only from replicas that this cluster writes. Other replicas
    /// skip the search, because they may be planned for each range.
    pub(super) async fn planned_at(&self, position: Checkpoint) -> Result<Lsn, PgError> {
        match self.published {
            PublishedTables::Recorded => self.complete_before(position).await,
            PublishedTables::Matching { .. } => Ok(lsn_after(position)),
        }
    }

    async fn complete_before(&self, position: Checkpoint) -> Result<Lsn, PgError> {
        complete_before(&*self.log, position)
            .await
            .map_err(|error| {
                unusable_replica(format!(
                    "the change log cannot be read from the replica's position: {error}"
                ))
            })
    }

    /// Returns whether [`Self::has_all`] would have to read the change log. In a Pulsar topic, that
    /// starts with a search.
    pub(super) fn must_read(&self, position: Checkpoint, wanted: Lsn) -> bool {
        let last = self.log.tail().borrow().last;
        lsn_after(position) < wanted && last.is_some_and(|last| last.lsn > position.lsn)
    }

    /// Returns how long the replica is known to have been missing changes. The time of its last
    /// commit is not used, because it would make every idle source appear to lag.
    pub(super) async fn lag(&self, position: Checkpoint) -> Result<Duration, PgError> {
        let lacked = || {
            self.lagging_since
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let before = *lacked();
        if let Some((end, since)) = before
            && !self.has_all(position, end).await?
        {
            return Ok(since.elapsed());
        }
        let tail = *self.log.tail().borrow();
        let has_more = tail.last.is_some_and(|last| last.lsn > position.lsn);
        let end = lsn_after(tail.last.unwrap_or_default()).min(tail.resume_lsn);
        *lacked() = has_more.then(|| (end, Instant::now()));
        Ok(Duration::ZERO)
    }
}

/// Returns the LSN just after the commit of the replica's last transaction.
pub(super) const fn lsn_after(position: Checkpoint) -> Lsn {
    Lsn(position.lsn.0.saturating_add(1))
}

/// Returns how far a database has applied the change log with one of these `ids`.
///
/// # Errors
///
/// Also fails if the change log has not been applied to this database.
pub async fn applied_position(
    connection: &mut Connection,
    ids: &[String],
) -> Result<Checkpoint, PgError> {
    check_owners(connection).await?;
    position(&mut connection.wire, ids).await
}

/// Uses simple queries, because a range's session has only a [`Wire`].
pub(super) async fn position(wire: &mut Wire, ids: &[String]) -> Result<Checkpoint, PgError> {
    let ids: Vec<_> = ids.iter().map(|id| quote_literal(id)).collect();
    let ids = ids.join(", ");
    let sql = format!(
        "SELECT commit, coalesce(seq, 0) AS seq, \
         to_regclass('pgcapture.stale_tables') IS NOT NULL AS has_stale_tables \
         FROM pgcapture.sources WHERE id = ANY (ARRAY[{ids}]::text[]) AND commit IS NOT NULL \
         ORDER BY commit DESC LIMIT 1"
    );
    let Some(row) = query_row(wire, &sql).await? else {
        return Err(unusable_replica(format!(
            "pgcapture.sources has no position with the id {ids}"
        )));
    };
    let stale = "SELECT 1 FROM pgcapture.stale_tables WHERE is_due LIMIT 1";
    if row.get::<bool>("has_stale_tables")? && query_row(wire, stale).await?.is_some() {
        return Err(unusable_replica(
            "some of its tables are being copied again".to_owned(),
        ));
    }
    Ok(Checkpoint::new(row.get("commit")?, row.get("seq")?))
}

/// Runs a query for one row. Maps errors about a missing or inaccessible pgcapture table, so that
/// they are not blamed on the table being dumped.
async fn query_row(wire: &mut Wire, sql: &str) -> Result<Option<Row>, PgError> {
    match wire.query(sql).await {
        Err(PgError::Server(server))
            if matches!(server.sqlstate.as_str(), "42P01" | "3F000" | "42501") =>
        {
            Err(unusable_replica(format!(
                "cannot read the replica's position: {}",
                server.message
            )))
        }
        rows => Ok(rows?.pop()),
    }
}

pub(super) fn unusable_replica(what: String) -> PgError {
    PgError::check(&LOGICAL_REPLICA, what)
}

/// Returns the expression that replaces a table's file number on a logical replica. It also hashes
/// the server's start time and the database.
///
/// If the server loses its last commits or is restored, the changes are applied again, and the same
/// file can hold its rows on different pages. Another database may also have assigned the same file
/// number.
pub(super) fn layout_sql(filenode: &str) -> String {
    format!(
        "(pg_catalog.hashtext({filenode}::text || ' ' || \
         extract(epoch FROM pg_catalog.pg_postmaster_start_time()) || ' ' || (SELECT d.oid \
         FROM pg_catalog.pg_database d WHERE datname = pg_catalog.current_database())) & 2147483647)"
    )
}

/// Returns an expression that hashes a key column identically on every major version, or `None` if
/// the type has no such cheap hash.
pub(super) fn hash_sql(quoted: &str, type_oid: u32) -> Option<String> {
    match type_oid {
        // bigint, smallint, integer
        20 | 21 | 23 => Some(format!("pg_catalog.hashint8({quoted})")),
        // text, char, varchar
        25 | 1042 | 1043 => Some(format!("pg_catalog.hashtext({quoted}::text COLLATE \"C\")")),
        2950 => Some(format!("pg_catalog.uuid_hash({quoted})")),
        _ => None,
    }
}
