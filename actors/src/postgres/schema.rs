//! Reads a database's schema for [`pgcapture_engine::apply::schema`], and confirms the differences between
//! two schemas.
//!
//! The whole schema is everything that `pg_dump` writes, except publications, subscriptions, large
//! objects, extension versions and pgcapture's own objects.

mod foreign_keys;

use pgcapture_engine::{
    apply::initial_copy::{has_implicit_operator, with_bare_row_operators},
    apply::schema::{self, Difference, Entry, Key, Schema, foreign_keys::Trigger},
    dump::TableName,
    tables::coverage::sql_name,
};

use super::{
    Connection, PgError, Row,
    event_triggers::{ENABLED, FIRES_ON_REPLICA, scripts_query},
    quote_literal,
};

const ENTRIES: &str = include_str!("schema/entries.sql");

const QUERIES: &str = include_str!("schema/queries.sql");

const BEFORE_PROBES: &str = include_str!("schema/before_probes.sql");

const OPERATOR_PATH: &str = include_str!("schema/operator_path.sql");

/// Makes both servers print names and constants identically. The lock timeout is below the default
/// `deadlock_timeout`, so that in a deadlock with a migration our query fails first.
///
/// Outside a transaction, the settings apply only to statements in the same simple query.
const SETTINGS: &str = "SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL quote_all_identifiers = on; \
     SET LOCAL standard_conforming_strings = on; SET LOCAL DateStyle = 'ISO, MDY'; \
     SET LOCAL IntervalStyle = postgres; SET LOCAL TimeZone = 'UTC'; SET LOCAL extra_float_digits = 3; \
     SET LOCAL bytea_output = hex; SET LOCAL lc_monetary = 'C'; SET LOCAL lock_timeout = '500ms'";

/// The tablespaces that an object can name. Objects in the database's default tablespace name none.
const TABLESPACES: &str = "SELECT quote_ident(spcname) FROM pg_tablespace \
     WHERE (oid < 16384 OR has_tablespace_privilege(oid, 'CREATE')) \
     AND oid NOT IN (SELECT dattablespace FROM pg_database WHERE datname = current_database())";

/// Keeps event triggers from firing for a probe, if the role has the privilege.
const SUPPRESS_EVENT_TRIGGERS: &str = "DO $$ BEGIN SET LOCAL pgcapture.replaying = on; SET LOCAL session_replication_role = replica; \
     EXCEPTION WHEN insufficient_privilege THEN NULL; END $$";

/// Prints the temporary object that a probe has created. A probe is a statement that makes the replica
/// parse a definition.
const PROBED: &str = "SELECT CASE ev_type WHEN '1' THEN pg_get_viewdef(ev_class) ELSE pg_get_ruledef(r.oid) END \
     FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class WHERE relnamespace = pg_my_temp_schema() \
     UNION ALL SELECT pg_get_function_sqlbody(oid) FROM pg_proc WHERE pronamespace = pg_my_temp_schema()";

/// The catalogs that [`read`] depends on. A `:column` suffix names the column used to exclude the
/// rows of temporary tables.
const CATALOGS: &str = "pg_class:oid pg_attribute:attrelid pg_attrdef:adrelid pg_constraint:conrelid \
     pg_index:indrelid pg_sequence:seqrelid pg_trigger:tgrelid pg_rewrite:ev_class pg_policy pg_inherits \
     pg_partitioned_table pg_foreign_table pg_enum pg_range pg_proc pg_aggregate pg_namespace pg_extension \
     pg_collation pg_conversion pg_operator pg_opclass pg_opfamily pg_amop pg_amproc pg_am pg_cast pg_transform \
     pg_language pg_ts_parser pg_ts_template pg_ts_dict pg_ts_config pg_ts_config_map pg_statistic_ext \
     pg_foreign_data_wrapper pg_foreign_server pg_event_trigger pg_default_acl pg_description pg_seclabel pg_tablespace";

/// The part of a schema to read.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'a> {
    /// Every object, with owners, grants and comments.
    Whole,
    /// These tables with their partitions and partitioned parents: columns, constraints and indexes only.
    Tables(&'a [TableName]),
}

/// Reads a schema, and locks each table only briefly. Inside a transaction, it changes `search_path`,
/// `quote_all_identifiers`, `lock_timeout` and the output formats until that transaction ends.
///
/// # Errors
///
/// SQLSTATE 55P03 while another transaction holds an exclusive lock on a table.
pub async fn read(connection: &mut Connection, scope: Scope<'_>) -> Result<Schema, PgError> {
    let (queries, tables) = match scope {
        Scope::Whole => (QUERIES, "NULL".to_owned()),
        Scope::Tables(tables) => {
            let names = tables.iter().map(|it| quote_literal(&sql_name(it)));
            (
                "",
                format!("ARRAY[{}]", names.collect::<Vec<_>>().join(", ")),
            )
        }
    };
    let tablespaces = format!("{SETTINGS}; {TABLESPACES}");
    let tablespaces = connection.simple_query(&tablespaces).await?;
    let tablespaces = tablespaces.iter().map(Row::value);
    let tablespaces = tablespaces.collect::<Result<Vec<String>, _>>()?;
    let mut schema = Schema::new(connection.server_version() / 10_000, &tablespaces);
    let entries = ENTRIES.replacen("$tables", &tables, 1);
    let sql = format!("{SETTINGS};\n{queries};\n{entries}");
    for row in connection.simple_query(&sql).await? {
        // An object that is being dropped may have no identity.
        let identity: Option<String> = row.get("identity")?;
        let key = Key {
            kind: row.get("kind")?,
            identity: identity.unwrap_or_default(),
            part: row.get("part")?,
            aspect: row.get("aspect")?,
        };
        let entry = Entry {
            definition: row.get("definition")?,
            probe: row.get("probe")?,
            boundary: row.get("boundary")?,
        };
        schema.add(key, entry);
    }
    if matches!(scope, Scope::Whole) {
        for trigger in key_triggers(connection).await? {
            schema.add_key_trigger(trigger);
        }
    }
    Ok(schema)
}

/// Returns the triggers of all foreign keys, in firing order.
pub(super) async fn key_triggers(connection: &mut Connection) -> Result<Vec<Trigger>, PgError> {
    let sql = format!("{SETTINGS};\n{}", foreign_keys::QUERY);
    let rows = connection.simple_query(&sql).await?;
    rows.iter().map(foreign_keys::trigger).collect()
}

/// Returns the differences between two schemas. If the text of an expression differs, the replica
/// parses and prints both versions in a transaction that is rolled back. `on_replica` must not be
/// in a transaction.
///
/// # Errors
///
/// SQLSTATE 55P03, as for [`read`].
pub async fn compare(
    source: &Schema,
    replica: &Schema,
    on_replica: &mut Connection,
) -> Result<Vec<Difference>, PgError> {
    confirm(
        source,
        replica,
        on_replica,
        ["BEGIN READ WRITE", "ROLLBACK"],
    )
    .await
}

/// Like [`compare`], for a session in a transaction that may write.
pub(super) async fn compare_in_transaction(
    source: &Schema,
    replica: &Schema,
    on_replica: &mut Connection,
) -> Result<Vec<Difference>, PgError> {
    let savepoint = ["SAVEPOINT probes", "ROLLBACK TO probes; RELEASE probes"];
    confirm(source, replica, on_replica, savepoint).await
}

/// Returns the differences that remain after the replica has parsed and printed both versions of each
/// definition. `begin` runs before these probes, and `undo` rolls them back.
async fn confirm(
    source: &Schema,
    replica: &Schema,
    on_replica: &mut Connection,
    [begin, undo]: [&str; 2],
) -> Result<Vec<Difference>, PgError> {
    let differences = schema::differences(source, replica);
    if differences.iter().all(|it| it.probes().is_none()) {
        return Ok(differences);
    }
    let prepare = BEFORE_PROBES
        .replace("/* event triggers */", &scripts_query(FIRES_ON_REPLICA))
        .replace(
            "/* remaining triggers */",
            &format!("{ENABLED} AND {FIRES_ON_REPLICA}"),
        );
    let prepare = format!("{begin}; {SETTINGS}; {SUPPRESS_EVENT_TRIGGERS};\n{prepare}");
    let confirmed = async {
        on_replica.batch_execute(&prepare).await?;
        let mut confirmed = Vec::new();
        for difference in differences {
            if !is_printed_alike(on_replica, &difference).await? {
                confirmed.push(difference);
            }
        }
        Ok(confirmed)
    };
    let confirmed = confirmed.await;
    on_replica.batch_execute(undo).await?;
    confirmed
}

async fn is_printed_alike(
    connection: &mut Connection,
    difference: &Difference,
) -> Result<bool, PgError> {
    let Some((ours, theirs)) = difference.probes() else {
        return Ok(false);
    };
    let ours = reprint(connection, ours).await?;
    Ok(ours.is_some() && ours == reprint(connection, theirs).await?)
}

/// Wraps statements printed by PostgreSQL, so that they find the comparison operators of extensions if
/// they may need them.
///
/// The result must run in a transaction whose search path has only the system's schemas.
pub(super) fn with_extension_operators(statements: &str) -> String {
    match has_implicit_operator(statements) {
        true => {
            format!("{OPERATOR_PATH};\n{statements}\n; SET LOCAL search_path = pg_catalog, pg_temp")
        }
        false => statements.to_owned(),
    }
}

/// Returns `None` when the server rejects the probe, for example because it names a missing column.
async fn reprint(connection: &mut Connection, probe: &str) -> Result<Option<String>, PgError> {
    let printed = run_probe(connection, probe).await?;
    // This cannot hide another operator, because a definition's operators are compared separately.
    match printed.is_none().then(|| with_bare_row_operators(probe)) {
        Some(bare) if bare != probe => run_probe(connection, &bare).await,
        Some(_) | None => Ok(printed),
    }
}

async fn run_probe(connection: &mut Connection, probe: &str) -> Result<Option<String>, PgError> {
    let sql = format!("SAVEPOINT probe; {}", with_extension_operators(probe));
    let printed = async {
        connection.batch_execute(&sql).await?;
        connection.simple_query(PROBED).await
    };
    let printed = printed.await;
    connection
        .batch_execute("ROLLBACK TO probe; RELEASE probe")
        .await?;
    match printed {
        Ok(rows) => Ok(Some(join_values(&rows, "")?)),
        Err(error @ PgError::Server(_)) if !error.has_sqlstate("55P03") => {
            tracing::debug!(%error, "the replica cannot parse a definition");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns a value that changes with every committed schema change, and with some other catalog
/// writes. It is much cheaper than [`read`] and locks no table. Values from different databases are
/// not comparable.
pub async fn fingerprint(connection: &mut Connection) -> Result<String, PgError> {
    let versions = "count(*) || ' ' || coalesce(sum(xmin::text::int8), 0)";
    let catalogs = CATALOGS.split(' ').map(|it| match it.split_once(':') {
        Some((catalog, relation)) => format!(
            "SELECT {versions} FROM {catalog} \
             WHERE {relation} NOT IN (SELECT oid FROM pg_class WHERE relpersistence = 't');"
        ),
        None => format!("SELECT {versions} FROM {it};"),
    });
    let sql = format!(
        "{SETTINGS}; {} SELECT {versions} FROM pg_type \
         WHERE typnamespace NOT IN (SELECT oid FROM pg_namespace WHERE nspname ~ '^pg_'); \
         SELECT {versions} FROM pg_depend WHERE refclassid = 'pg_extension'::regclass; \
         SELECT sum(hashtextextended(m::text, 0)) FROM pg_user_mappings m; \
         SELECT sum(hashtextextended(rolname, oid::int8)) FROM pg_roles",
        catalogs.collect::<String>()
    );
    join_values(&connection.simple_query(&sql).await?, ",")
}

/// Joins the values of rows that have one column. NULL counts as an empty string.
fn join_values(rows: &[Row], separator: &str) -> Result<String, PgError> {
    let values = rows
        .iter()
        .map(|row| row.value::<Option<String>>().map(Option::unwrap_or_default));
    Ok(values.collect::<Result<Vec<_>, _>>()?.join(separator))
}
