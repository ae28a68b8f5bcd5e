//! What a slot of `pglogical_output` needs of its database.
//!
//! The plugin knows no publications. As it is distributed, it needs a pglogical node and sends the tables of
//! replication sets: each slot has a set, which mirrors the source's publication. The build that comes with the Go
//! program needs no node and sends every table.

use pgcapture_engine::{
    codes::source,
    pglogical::{CatalogColumn, CatalogTable, Truncated},
    plugin::{Plugin, replication_set},
};

use super::slot;
use crate::postgres::{
    Connection, PgError, quote_ident, quote_literal,
    row::{Row, first_column, flag, only, owned, parsed, text},
    slot_copy::plugin_arguments,
};

/// Adding a table to a set locks out its writers, also while the lock is waited for.
const LOCK_MAX: &str = "2s";

/// Whether the table `c` has an index as its replica identity: a set takes no other.
const HAS_IDENTITY: &str = "EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisvalid \
     AND i.indimmediate AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END)";

/// How the plugin chooses its tables in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    /// The replication set; `None` where there is no node.
    pub set: Option<String>,
    server_version: u32,
}

impl Selection {
    /// Returns the options that the plugin is started with.
    #[must_use]
    pub fn options(&self, is_binary: bool) -> Vec<(&'static str, String)> {
        let mut options = vec![
            ("startup_params_format", "1".to_owned()),
            ("min_proto_version", "1".to_owned()),
            ("max_proto_version", "1".to_owned()),
            // It converts neither names nor values in text form; so it refuses a database of another encoding.
            ("expected_encoding", "UTF8".to_owned()),
            ("binary.want_binary_basetypes", is_binary.to_string()),
            (
                "binary.basetypes_major_version",
                (self.server_version / 100).to_string(),
            ),
            // As pgoutput does.
            ("pglogical.forward_origins", "all".to_owned()),
        ];
        // Named even if it is missing: with a node and no set the plugin would send nothing, and say nothing.
        options.extend(
            self.set
                .clone()
                .map(|set| ("pglogical.replication_set_names", set)),
        );
        options
    }
}

/// Returns how the tables of a slot are, or would be, chosen.
///
/// # Errors
///
/// A lost connection, or no right to the schema `pglogical`.
pub async fn selection(connection: &mut Connection, slot: &str) -> Result<Selection, PgError> {
    let has_node = exists(connection, "pg_extension WHERE extname = 'pglogical'").await?
        && exists(connection, "pglogical.local_node").await?;
    Ok(Selection {
        set: has_node.then(|| replication_set(slot)),
        server_version: connection.server_version(),
    })
}

/// Returns the same of a slot that is there and is of this plugin; `None` of any other.
///
/// # Errors
///
/// As [`selection`].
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

/// Starts the plugin once, on `slot` or on a temporary one, and consumes nothing: only that tells which build it is,
/// and whether it is loaded.
///
/// # Errors
///
/// [`PgError::Check`] with what the server says against it.
pub async fn try_plugin(
    mut connection: Connection,
    slot: Option<&str>,
    selection: &Selection,
) -> Result<(), PgError> {
    let mut selection = selection.clone();
    let name = match slot {
        Some(slot) => quote_literal(slot),
        None => {
            // Its set is yet to be made.
            selection.set = None;
            "(SELECT slot_name FROM pg_create_logical_replication_slot(\
             'pgcapture_try_' || pg_backend_pid(), 'pglogical_output', true))"
                .to_owned()
        }
    };
    let sql = format!(
        "SET lock_timeout = '{LOCK_MAX}'; \
         SELECT count(*) FROM pg_logical_slot_peek_binary_changes({name}, '0/1', 1, {}); \
         SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
         WHERE temporary AND active_pid = pg_backend_pid()",
        plugin_arguments(&selection.options(true))
    );
    match connection.query(&sql).await {
        // lock_not_available: the plugin is loaded, and an open transaction holds up the slot. The agent says the rest.
        Err(error) if error.has_sqlstate("55P03") => Ok(()),
        Err(PgError::Server(error)) => {
            let what = format!("pglogical_output does not start: {}", error.message);
            Err(PgError::check(&source::PGLOGICAL_UNUSABLE, what))
        }
        tried => tried.map(drop),
    }
}

/// The tables of a publication with their partitions, as `c`; ends in a condition.
fn published(publication: &str) -> String {
    format!(
        "pg_class c WHERE c.oid IN (SELECT coalesce(t.relid::oid, p.relid) FROM pg_get_publication_tables({}) p \
         LEFT JOIN LATERAL pg_partition_tree(p.relid) t ON true) \
         AND c.relpersistence = 'p' AND c.relnamespace <> 'pglogical'::regnamespace",
        quote_literal(publication)
    )
}

/// Returns the statement that makes a set, unless it is there.
#[must_use]
pub fn create_set_sql(set: &str) -> String {
    let set = quote_literal(set);
    format!(
        "SELECT pglogical.create_replication_set({set}) \
         WHERE NOT EXISTS (SELECT FROM pglogical.replication_set WHERE set_name = {set})"
    )
}

/// Returns the statements that give a set the tables of a publication. Idempotent; the lock puts two in turn who do
/// it at once.
#[must_use]
pub fn mirror_sql(set: &str, publication: &str) -> String {
    let (members, published) = (members(set), published(publication));
    let set = quote_literal(set);
    format!(
        "-- Give replication set {set} the tables of the publication.\n\
         SET LOCAL lock_timeout = '{LOCK_MAX}'; LOCK pglogical.local_node IN SHARE UPDATE EXCLUSIVE MODE;\n\
         SELECT pglogical.replication_set_add_table({set}, c.oid) FROM {published} \
         AND {HAS_IDENTITY} AND c.oid NOT IN ({members});\n\
         SELECT pglogical.replication_set_remove_table({set}, m.oid) FROM ({members}) m (oid) \
         WHERE m.oid NOT IN (SELECT c.oid FROM {published})"
    )
}

/// Returns the statement that takes the table of DDL out of a set, so that it can be dropped.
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

/// Gives the set of a slot the tables of the publication, if it has one; returns those that a set does not take.
///
/// # Errors
///
/// What the server refuses: a right, or a lock that was not to be had.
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

/// Returns those of some tables, named as in SQL, that a set does not take.
///
/// # Errors
///
/// A lost connection.
pub async fn unfit(connection: &mut Connection, tables: &[String]) -> Result<Vec<String>, PgError> {
    let names: Vec<_> = tables.iter().map(|table| quote_literal(table)).collect();
    let sql = format!(
        "SELECT name FROM unnest(ARRAY[{}]::text[]) name JOIN pg_class c ON c.oid = to_regclass(name) \
         WHERE NOT {HAS_IDENTITY}",
        names.join(", ")
    );
    Ok(first_column(&connection.query(&sql).await?))
}

/// Drops the set of a slot that is gone, if there is one that this role can see.
///
/// # Errors
///
/// What the server refuses.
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

/// Tells whether other sessions do not see a transaction yet: it is sent once its commit is in the WAL, which is
/// earlier.
///
/// # Errors
///
/// A lost connection.
pub async fn is_running(connection: &mut Connection, xid: u32) -> Result<bool, PgError> {
    let lock = format!("pg_locks WHERE transactionid = '{xid}' AND mode = 'ExclusiveLock'");
    exists(connection, &lock).await
}

/// The table above the partition `c` under whose name it is published; NULL for any other table.
fn root(publication: &str) -> String {
    format!(
        "CASE WHEN c.relispartition THEN (SELECT a.relid::oid FROM pg_partition_ancestors(c.oid) a \
         JOIN pg_get_publication_tables({}) p ON p.relid = a.relid WHERE a.relid <> c.oid LIMIT 1) END",
        quote_literal(publication)
    )
}

/// Returns what the plugin does not say of a relation; `None` when it is gone.
///
/// # Errors
///
/// A lost connection.
pub async fn table(
    connection: &mut Connection,
    publication: &str,
    relation: u32,
) -> Result<Option<CatalogTable>, PgError> {
    // The built-in types that are passed by value, and uuid, are sent in as many bytes as they are stored in.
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

/// Tells whether the rows of a table are published under the name of another one.
///
/// # Errors
///
/// A lost connection.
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

/// Returns the statement after which partitions have their own names, as the Go program gives them.
#[must_use]
pub fn by_partition_sql(publication: &str) -> String {
    let publication = quote_ident(publication);
    format!("ALTER PUBLICATION {publication} SET (publish_via_partition_root = false)")
}
