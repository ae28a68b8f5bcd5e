//! Catalog support for slots that use the `pglogical_output` plugin.
//!
//! The plugin does not support publications. The upstream build requires a pglogical node and sends
//! the tables of replication sets, so each slot has a set that mirrors the source's publication.
//! The build that ships with the Go implementation needs no node and sends every table.

use pgcapture_engine::{
    codes::source,
    decode::{
        pglogical::{CatalogColumn, CatalogTable, Truncated},
        plugin::{Plugin, replication_set},
    },
};

use super::slot;
use crate::postgres::{
    Connection, PgError, quote_ident, quote_literal,
    row::{Row, first_column, flag, only, owned, parsed, text},
    slot_copy::plugin_arguments,
};

/// Lock timeout. Adding a table to a replication set blocks the table's writers, even while waiting
/// for the lock.
const LOCK_TIMEOUT: &str = "2s";

/// SQL condition: table `c` has an index as its replica identity. A replication set accepts only
/// such tables.
const HAS_IDENTITY: &str = "EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisvalid \
     AND i.indimmediate AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END)";

/// How the plugin selects the tables of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// The replication set; `None` if the database has no pglogical node.
    pub set: Option<String>,
    server_version: u32,
}

impl Selection {
    /// Returns the plugin's startup options.
    #[must_use]
    pub fn options(&self, is_binary: bool) -> Vec<(&'static str, String)> {
        let mut options = vec![
            ("startup_params_format", "1".to_owned()),
            ("min_proto_version", "1".to_owned()),
            ("max_proto_version", "1".to_owned()),
            // The plugin does not convert names or text values. This option makes it reject a
            // database with another encoding.
            ("expected_encoding", "UTF8".to_owned()),
            ("binary.want_binary_basetypes", is_binary.to_string()),
            (
                "binary.basetypes_major_version",
                (self.server_version / 100).to_string(),
            ),
            // Matches pgoutput's behaviour.
            ("pglogical.forward_origins", "all".to_owned()),
        ];
        // Name the set even if it does not exist. With a node but no set name, the plugin would
        // silently send nothing.
        options.extend(
            self.set
                .clone()
                .map(|set| ("pglogical.replication_set_names", set)),
        );
        options
    }
}

/// Returns the table selection for a slot, whether or not the slot exists yet.
///
/// # Errors
///
/// Fails if the role has no access to the `pglogical` schema.
pub async fn selection(connection: &mut Connection, slot: &str) -> Result<Selection, PgError> {
    let has_node = exists(connection, "pg_extension WHERE extname = 'pglogical'").await?
        && exists(connection, "pglogical.local_node").await?;
    Ok(Selection {
        set: has_node.then(|| replication_set(slot)),
        server_version: connection.server_version(),
    })
}

/// Like [`selection`], but returns `None` unless the slot exists and uses this plugin.
pub async fn selection_of_slot(
    connection: &mut Connection,
    name: &str,
) -> Result<Option<Selection>, PgError> {
    match slot(connection, name)
        .await?
        .and_then(|slot| slot.known_plugin())
    {
        Some(Plugin::Pglogical) => selection(connection, name).await.map(Some),
        Some(Plugin::Pgoutput) | None => Ok(None),
    }
}

async fn exists(connection: &mut Connection, rows: &str) -> Result<bool, PgError> {
    let rows = connection
        .query(&format!("SELECT 1 FROM {rows} LIMIT 1"))
        .await?;
    Ok(!rows.is_empty())
}

/// Starts the plugin on `slot`, or on a temporary slot, without consuming changes. This is the only
/// way to learn which build is installed and whether it is loaded.
///
/// # Errors
///
/// [`PgError::Check`] with the server's message if the plugin does not start.
pub async fn try_plugin(
    mut connection: Connection,
    slot: Option<&str>,
    selection: &Selection,
) -> Result<(), PgError> {
    let mut selection = selection.clone();
    let name = match slot {
        Some(slot) => quote_literal(slot),
        None => {
            // The slot's replication set does not exist yet.
            selection.set = None;
            "(SELECT slot_name FROM pg_create_logical_replication_slot(\
             'pgcapture_try_' || pg_backend_pid(), 'pglogical_output', true))"
                .to_owned()
        }
    };
    let sql = format!(
        "SET lock_timeout = '{LOCK_TIMEOUT}'; \
         SELECT count(*) FROM pg_logical_slot_peek_binary_changes({name}, '0/1', 1, {}); \
         SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
         WHERE temporary AND active_pid = pg_backend_pid()",
        plugin_arguments(&selection.options(true))
    );
    match connection.query(&sql).await {
        // lock_not_available: the plugin is loaded, but an open transaction blocks slot creation.
        // The agent reports any remaining problem.
        Err(error) if error.has_sqlstate("55P03") => Ok(()),
        Err(PgError::Server(error)) => {
            let what = format!("pglogical_output failed to start: {}", error.message);
            Err(PgError::check(&source::PGLOGICAL_UNUSABLE, what))
        }
        tried => tried.map(drop),
    }
}

/// Returns a `FROM` fragment for a publication's tables and their partitions, aliased as `c`. It
/// ends in a `WHERE` condition that callers can extend.
fn published(publication: &str) -> String {
    format!(
        "pg_class c WHERE c.oid IN (SELECT coalesce(t.relid::oid, p.relid) FROM pg_get_publication_tables({}) p \
         LEFT JOIN LATERAL pg_partition_tree(p.relid) t ON true) \
         AND c.relpersistence = 'p' AND c.relnamespace <> 'pglogical'::regnamespace",
        quote_literal(publication)
    )
}

/// Returns the statement that creates a replication set if it is missing.
#[must_use]
pub fn create_set_sql(set: &str) -> String {
    let set = quote_literal(set);
    format!(
        "SELECT pglogical.create_replication_set({set}) \
         WHERE NOT EXISTS (SELECT FROM pglogical.replication_set WHERE set_name = {set})"
    )
}

/// Returns idempotent statements that synchronize a replication set with a publication's tables.
/// The lock serializes concurrent callers.
#[must_use]
pub fn mirror_sql(set: &str, publication: &str) -> String {
    let (members, published) = (members(set), published(publication));
    let set = quote_literal(set);
    format!(
        "-- Give replication set {set} the tables of the publication.\n\
         SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'; LOCK pglogical.local_node IN SHARE UPDATE EXCLUSIVE MODE;\n\
         SELECT pglogical.replication_set_add_table({set}, c.oid) FROM {published} \
         AND {HAS_IDENTITY} AND c.oid NOT IN ({members});\n\
         SELECT pglogical.replication_set_remove_table({set}, m.oid) FROM ({members}) m (oid) \
         WHERE m.oid NOT IN (SELECT c.oid FROM {published})"
    )
}

/// Returns the statement that removes the DDL table from a replication set, so that the table can
/// be dropped.
#[must_use]
pub fn release_ddl_sql(set: &str) -> String {
    format!(
        "SELECT pglogical.replication_set_remove_table({}, m.oid) FROM ({}) m (oid) \
         WHERE m.oid = to_regclass('pgcapture.ddl_logs')",
        quote_literal(set),
        members(set)
    )
}

fn members(set: &str) -> String {
    format!(
        "SELECT set_reloid::oid FROM pglogical.replication_set_table \
         JOIN pglogical.replication_set USING (set_id) WHERE set_name = {}",
        quote_literal(set)
    )
}

/// Synchronizes the slot's replication set, if it has one, with the publication. Returns the tables
/// that a set cannot accept.
///
/// # Errors
///
/// Fails if a privilege is missing or a lock times out.
pub async fn mirror(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<Vec<String>, PgError> {
    let Some(set) = selection_of_slot(connection, slot)
        .await?
        .and_then(|it| it.set)
    else {
        return Ok(Vec::new());
    };
    connection.query(&mirror_sql(&set, publication)).await?;
    let (members, published) = (members(&set), published(publication));
    let sql = format!(
        "SELECT c.oid::regclass FROM {published} AND c.relkind = 'r' AND c.oid NOT IN ({members}) ORDER BY 1"
    );
    Ok(first_column(&connection.query(&sql).await?))
}

/// Returns the `tables`, given as SQL names, that a replication set cannot accept.
pub async fn ineligible_tables(
    connection: &mut Connection,
    tables: &[String],
) -> Result<Vec<String>, PgError> {
    let names: Vec<_> = tables.iter().map(|table| quote_literal(table)).collect();
    let sql = format!(
        "SELECT name FROM unnest(ARRAY[{}]::text[]) name JOIN pg_class c ON c.oid = to_regclass(name) \
         WHERE NOT {HAS_IDENTITY}",
        names.join(", ")
    );
    Ok(first_column(&connection.query(&sql).await?))
}

/// Drops the replication set of a dropped slot, if the set exists and is visible to this role.
pub async fn drop_set(connection: &mut Connection, slot: &str) -> Result<(), PgError> {
    let visible = "pg_class c JOIN pg_extension e ON e.extnamespace = c.relnamespace \
                   WHERE extname = 'pglogical' AND relname = 'replication_set' \
                   AND has_schema_privilege(extnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')";
    if exists(connection, visible).await? {
        let sql = format!(
            "SELECT pglogical.drop_replication_set(set_name) FROM pglogical.replication_set WHERE set_name = {} \
             AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {})",
            quote_literal(&replication_set(slot)),
            quote_literal(slot)
        );
        connection.query(&sql).await?;
    }
    Ok(())
}

/// Returns whether a transaction is still invisible to other sessions. A transaction is streamed as
/// soon as its commit is in the WAL, which is before it becomes visible.
pub async fn is_running(connection: &mut Connection, xid: u32) -> Result<bool, PgError> {
    let lock = format!("pg_locks WHERE transactionid = '{xid}' AND mode = 'ExclusiveLock'");
    exists(connection, &lock).await
}

/// Returns an expression for the ancestor under whose name partition `c` is published. It is NULL
/// for any other table.
fn root(publication: &str) -> String {
    format!(
        "CASE WHEN c.relispartition THEN (SELECT a.relid::oid FROM pg_partition_ancestors(c.oid) a \
         JOIN pg_get_publication_tables({}) p ON p.relid = a.relid WHERE a.relid <> c.oid LIMIT 1) END",
        quote_literal(publication)
    )
}

/// Returns the relation metadata that the plugin does not send, or `None` if the relation was
/// dropped.
pub async fn table(
    connection: &mut Connection,
    publication: &str,
    relation: u32,
) -> Result<Option<CatalogTable>, PgError> {
    // For uuid and the built-in pass-by-value types, the wire size equals the storage size.
    let sql = format!(
        "SELECT n.nspname, r.relname, c.relreplident = 'f', a.attname, a.atttypid, \
         CASE WHEN a.attbyval AND a.atttypid < 10000 OR a.atttypid = 'uuid'::regtype THEN a.attlen END, \
         a.attgenerated <> '' \
         FROM pg_class c LEFT JOIN pg_class r ON r.oid = {} LEFT JOIN pg_namespace n ON n.oid = r.relnamespace \
         JOIN pg_attribute a ON a.attrelid = coalesce(r.oid, c.oid) AND a.attnum > 0 AND NOT a.attisdropped \
         WHERE c.oid = '{relation}' ORDER BY a.attnum",
        root(publication)
    );
    let rows = connection.query(&sql).await?;
    let column = |row: &Row| CatalogColumn {
        name: owned(row, 3),
        type_oid: parsed(row, 4).unwrap_or_default(),
        width: parsed(row, 5),
        is_generated: flag(row, 6),
    };
    Ok(rows.first().map(|first| CatalogTable {
        root: text(first, 0).map(|schema| (schema.to_owned(), owned(first, 1))),
        is_whole_row: flag(first, 2),
        columns: rows.iter().map(column).collect(),
    }))
}

/// Returns whether a table's rows are published under the name of an ancestor.
pub async fn has_root(
    connection: &mut Connection,
    publication: &str,
    table: &Truncated,
) -> Result<bool, PgError> {
    let sql = format!(
        "SELECT count({}) > 0 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE n.nspname = {} AND c.relname = {}",
        root(publication),
        quote_literal(&table.schema_name),
        quote_literal(&table.table_name)
    );
    Ok(flag(&only(connection.query(&sql).await?)?, 0))
}

/// Returns the statement that publishes partitions under their own names, as the Go implementation
/// does.
#[must_use]
pub fn by_partition_sql(publication: &str) -> String {
    let publication = quote_ident(publication);
    format!("ALTER PUBLICATION {publication} SET (publish_via_partition_root = false)")
}
