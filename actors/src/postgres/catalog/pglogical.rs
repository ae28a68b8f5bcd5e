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
    Connection, PgError, Row, quote_ident, quote_literal, slot_copy::plugin_arguments,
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
    let sql = format!("SELECT EXISTS (SELECT FROM {rows})");
    connection.query_value(&sql, &[]).await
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
    match connection.batch_execute(&sql).await {
        // lock_not_available: the plugin is loaded, but an open transaction blocks slot creation.
        // The agent reports any remaining problem.
        Err(error) if error.has_sqlstate("55P03") => Ok(()),
        Err(PgError::Server(error)) => {
            let mut what = format!("pglogical_output failed to start: {}", error.message);
            // The hint is translated, but keeps the setting's name.
            if error.hint.contains("output_plugin_libraries") {
                what += "; add it to the server's setting output_plugin_libraries, and reload the configuration";
            }
            Err(PgError::check(&source::PGLOGICAL_UNUSABLE, what))
        }
        tried => tried,
    }
}

/// Returns a `FROM` fragment for a publication's tables and their partitions, aliased as `c`. It
/// ends in a `WHERE` condition that callers can extend. `publication` is an SQL expression.
fn published(publication: &str) -> String {
    let tables = super::with_partitions(&format!(
        "SELECT relid FROM pg_get_publication_tables({publication})"
    ));
    format!(
        "pg_class c WHERE c.oid IN ({tables}) AND c.relpersistence = 'p' AND c.relnamespace <> 'pglogical'::regnamespace"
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
    let set = quote_literal(set);
    let (members, published) = (members(&set), published(&quote_literal(publication)));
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
    let set = quote_literal(set);
    format!(
        "SELECT pglogical.replication_set_remove_table({set}, m.oid) FROM ({}) m (oid) \
         WHERE m.oid = to_regclass('pgcapture.ddl_logs')",
        members(&set)
    )
}

/// Returns a query for the tables of a replication set. `set` is an SQL expression.
fn members(set: &str) -> String {
    format!(
        "SELECT set_reloid::oid FROM pglogical.replication_set_table \
         JOIN pglogical.replication_set USING (set_id) WHERE set_name = {set}"
    )
}

/// The tables, as SQL names, for which a replication set does not deliver what its publication would.
#[derive(Debug, Default)]
pub struct Mirrored {
    /// The set cannot accept these tables.
    pub rejected: Vec<String>,
    /// These tables have just joined the set, and already had rows.
    pub incomplete: Vec<String>,
}

/// Synchronizes the slot's replication set, if it has one, with the publication.
///
/// # Errors
///
/// Fails if a privilege is missing or a lock times out.
pub async fn mirror(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<Mirrored, PgError> {
    let Some(set) = selection_of_slot(connection, slot)
        .await?
        .and_then(|it| it.set)
    else {
        return Ok(Mirrored::default());
    };
    let (members, published) = (members("$1::name"), published("$2"));
    let before: Vec<u32> = connection.query_column(&members, &[&set]).await?;
    connection
        .batch_execute(&mirror_sql(&set, publication))
        .await?;
    let joined = format!(
        "SELECT id::regclass::text FROM ({members} EXCEPT SELECT unnest($2)) joined (id) \
         WHERE pg_relation_size(id) > 0 AND id::regclass::text <> 'pgcapture.ddl_logs' ORDER BY id"
    );
    let sql = format!(
        "SELECT c.oid::regclass::text FROM {published} AND c.relkind = 'r' \
         AND c.oid NOT IN ({members}) ORDER BY c.oid"
    );
    Ok(Mirrored {
        incomplete: connection.query_column(&joined, &[&set, &before]).await?,
        rejected: connection.query_column(&sql, &[&set, &publication]).await?,
    })
}

/// Returns the `tables`, given as SQL names, that a replication set cannot accept.
pub async fn ineligible_tables(
    connection: &mut Connection,
    tables: &[String],
) -> Result<Vec<String>, PgError> {
    let sql = format!(
        "SELECT name FROM unnest($1) name JOIN pg_class c ON c.oid = to_regclass(name) \
         WHERE NOT {HAS_IDENTITY}"
    );
    connection.query_column(&sql, &[&tables]).await
}

/// Drops the replication set of a dropped slot, if the set exists and is visible to this role.
pub async fn drop_set(connection: &mut Connection, slot: &str) -> Result<(), PgError> {
    let visible = "pg_class c JOIN pg_extension e ON e.extnamespace = c.relnamespace \
                   WHERE extname = 'pglogical' AND relname = 'replication_set' \
                   AND has_schema_privilege(extnamespace, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')";
    if exists(connection, visible).await? {
        let sql = "SELECT pglogical.drop_replication_set(set_name) FROM pglogical.replication_set \
                   WHERE set_name = $1::name \
                   AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $2::name)";
        let set = replication_set(slot);
        connection.execute(sql, &[&set, &slot]).await?;
    }
    Ok(())
}

/// Returns whether a transaction is still invisible to other sessions. A transaction is streamed as
/// soon as its commit is in the WAL, which is before it becomes visible.
pub async fn is_running(connection: &mut Connection, xid: u32) -> Result<bool, PgError> {
    let sql = "SELECT EXISTS (SELECT FROM pg_locks \
               WHERE transactionid = $1::text::xid AND mode = 'ExclusiveLock')";
    connection.query_value(sql, &[&xid]).await
}

/// SQL expression: the ancestor under whose name publication `$1` publishes partition `c`. It is
/// NULL for any other table.
const ROOT: &str = "CASE WHEN c.relispartition THEN (SELECT a.relid::oid FROM pg_partition_ancestors(c.oid) a \
     JOIN pg_get_publication_tables($1) p ON p.relid = a.relid WHERE a.relid <> c.oid LIMIT 1) END";

/// Returns the relation metadata that the plugin does not send, or `None` if the relation was
/// dropped.
pub async fn table(
    connection: &mut Connection,
    publication: &str,
    relation: u32,
) -> Result<Option<CatalogTable>, PgError> {
    // For uuid and the built-in pass-by-value types, the wire size equals the storage size.
    let sql = format!(
        "SELECT n.nspname AS root_schema, r.relname AS root_table, c.relreplident = 'f' AS is_whole_row, \
         a.attname AS name, a.atttypid AS type_oid, \
         CASE WHEN a.attbyval AND a.atttypid < 10000 OR a.atttypid = 'uuid'::regtype THEN a.attlen END AS width, \
         a.attgenerated <> '' AS is_generated \
         FROM pg_class c LEFT JOIN pg_class r ON r.oid = {ROOT} LEFT JOIN pg_namespace n ON n.oid = r.relnamespace \
         JOIN pg_attribute a ON a.attrelid = coalesce(r.oid, c.oid) AND a.attnum > 0 AND NOT a.attisdropped \
         WHERE c.oid = $2 ORDER BY a.attnum"
    );
    let rows = connection.query(&sql, &[&publication, &relation]).await?;
    let Some(first) = rows.first() else {
        return Ok(None);
    };
    let root_schema: Option<String> = first.get("root_schema")?;
    let root_table: Option<String> = first.get("root_table")?;
    Ok(Some(CatalogTable {
        root: root_schema.zip(root_table),
        is_whole_row: first.get("is_whole_row")?,
        columns: rows.iter().map(column).collect::<Result<_, _>>()?,
    }))
}

fn column(row: &Row) -> Result<CatalogColumn, PgError> {
    Ok(CatalogColumn {
        name: row.get("name")?,
        type_oid: row.get("type_oid")?,
        width: row.get("width")?,
        is_generated: row.get("is_generated")?,
    })
}

/// Returns whether a table's rows are published under the name of an ancestor.
pub async fn has_root(
    connection: &mut Connection,
    publication: &str,
    table: &Truncated,
) -> Result<bool, PgError> {
    let sql = format!(
        "SELECT count({ROOT}) > 0 FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE n.nspname = $2::name AND c.relname = $3::name"
    );
    let (schema, name): (&str, &str) = (&table.schema_name, &table.table_name);
    connection
        .query_value(&sql, &[&publication, &schema, &name])
        .await
}

/// Returns the statement that publishes partitions under their own names, as the Go implementation
/// does.
#[must_use]
pub fn by_partition_sql(publication: &str) -> String {
    let publication = quote_ident(publication);
    format!("ALTER PUBLICATION {publication} SET (publish_via_partition_root = false)")
}
