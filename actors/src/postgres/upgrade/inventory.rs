//! Collects the inventory that [`pgcapture_engine::apply::upgrade`] evaluates, without changing anything.

use pgcapture_engine::apply::upgrade::{Inventory, Topic};

use super::{
    database::{Database, NAME, RELATIONS},
    fence::BYPASSES,
    privileges::missing_privileges,
};
use crate::postgres::{
    Connection, Parameter, PgError, Replication,
    catalog::{STAND_IN_SUFFIX, oid_columns_sql, spare_members, with_partitions, with_spares},
    config::TargetSession,
    ddl::exposed_publication,
    read_only::FENCED,
};

/// The parameter that names the publication in the inventory queries.
const PUBLICATION: &str = "$1::name";

/// Lists the privileges that our role lacks to fence the database.
const FENCE_PRIVILEGES: &str = "SELECT format('role %I does not own the database', current_user) AS name FROM pg_database \
     WHERE datname = current_database() AND NOT pg_has_role(datdba, 'USAGE') \
     UNION SELECT format('role %I is not in pg_signal_backend', current_user) \
     WHERE NOT pg_has_role('pg_signal_backend', 'USAGE')";

const ASSUMED_ROLE: &str = "SELECT format('the privileges of login %1$I, which acts as role %2$I because of the setting role \
     (to undo that: ALTER ROLE %1$I IN DATABASE %3$I SET role = none;)', session_user, current_user, current_database()) \
     AS name WHERE current_user <> session_user";

const OFFERED: &str = "SELECT 'type ' || typname AS name FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace \
     UNION SELECT 'collation ' || collname FROM pg_collation WHERE collnamespace = 'pg_catalog'::regnamespace \
     UNION SELECT format('view column %s.%s', c.oid::regclass, attname) FROM pg_class c \
      JOIN pg_attribute ON attrelid = c.oid WHERE c.oid < 16384 AND relkind = 'v' \
     UNION SELECT 'routine setting ' || name FROM pg_settings";

/// The columns of system views that views read, and the settings that routines set. Members of extensions are
/// omitted, because the other server has its own version of them.
const USED_BY_CODE: &str = "SELECT name FROM (\
      SELECT format('view column %s.%s', s.oid::regclass, attname), v.tableoid, v.oid FROM pg_class v \
       JOIN pg_rewrite r ON ev_class = v.oid JOIN pg_depend ON (classid, objid) = (r.tableoid, r.oid) \
       JOIN pg_class s ON (refclassid, refobjid) = (s.tableoid, s.oid) \
       JOIN pg_attribute ON (attrelid, attnum) = (s.oid, refobjsubid) \
       WHERE s.oid < 16384 AND s.relkind = 'v' AND v.relpersistence <> 't' \
      UNION ALL SELECT 'routine setting ' || name, p.tableoid, p.oid FROM pg_proc p, unnest(proconfig) item \
       JOIN pg_settings ON name = split_part(item, '=', 1) WHERE context = 'user' AND name NOT LIKE '%.%'\
     ) used (name, class, id) WHERE id >= 16384 \
     AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (class, id, 'e'))";

const CATALOG_CHANGES: &str = include_str!("catalog_changes.sql");

const ROLE_MANAGERS: &str =
    "SELECT quote_ident(rolname) AS name FROM pg_roles WHERE rolcreaterole AND NOT rolsuper";

const UNASSUMABLE_ROLES: &str = "SELECT rolname::text AS name FROM pg_roles \
     WHERE NOT pg_has_role(oid, CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)";

const LOGIN_TRIGGERS: &str = "SELECT quote_ident(evtname) AS name FROM pg_event_trigger WHERE evtevent = 'login' AND evtenabled <> 'D'";

const OFFERED_EXTENSIONS: &str = "SELECT name, coalesce(installed_version, default_version) AS value FROM pg_available_extensions";

/// The columns differ between major versions. Reading the row as JSON makes a missing column NULL.
const LOCALE: &str = "SELECT v.* FROM pg_database d, to_jsonb(d) j, LATERAL (VALUES \
     ('collation', coalesce(j->>'datlocale', j->>'daticulocale', j->>'datcollate')), ('ctype', j->>'datctype'), \
     ('provider', coalesce(j->>'datlocprovider', 'c')), ('version', j->>'datcollversion'), \
     ('ICU rules', coalesce(j->>'daticurules', 'none'))) v (name, value) \
     WHERE datname = current_database() AND value IS NOT NULL";

const ENCODING: &str = "SELECT getdatabaseencoding() AS name";

/// Server settings that affect query results or cancel statements. pgcapture's sessions override most of them.
const COMPARED_SETTINGS: [&str; 23] = [
    "timezone",
    "datestyle",
    "intervalstyle",
    "bytea_output",
    "default_text_search_config",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "max_prepared_transactions",
    "default_transaction_isolation",
    "default_transaction_read_only",
    "standard_conforming_strings",
    "array_nulls",
    "xmloption",
    "extra_float_digits",
    "gin_fuzzy_search_limit",
    "row_security",
    "transform_null_equals",
    "statement_timeout",
    "lock_timeout",
    "transaction_timeout",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
];

/// Selects the settings in `$1`, and the other defaults for sessions. Those of extensions may be secrets. Omits the settings
/// that the database or our role overrides, because `pg_settings` then hides the server's value.
const SERVER_SETTINGS: &str = "SELECT name, replace(current_setting(name), 'Etc/UTC', 'UTC') AS value, \
      lower(name) = ANY ($1) AS is_listed, source <> 'default' AS is_configured FROM pg_settings \
     WHERE (lower(name) = ANY ($1) OR context = 'user' AND name !~ '[.]') \
     AND source IN ('default', 'configuration file', 'command line', 'environment variable') \
     UNION SELECT 'default tablespace', spcname, true, true FROM pg_database JOIN pg_tablespace t ON t.oid = dattablespace \
     WHERE datname = current_database()";

/// Selects the database's own `default_transaction_read_only`, if the server's configuration turns that
/// setting on. A switchover resets the database's value, so the server's would then apply.
const OVERRIDDEN_READ_ONLY: &str = "SELECT s.reset_val::bool FROM pg_settings s JOIN pg_file_settings f ON lower(f.name) = s.name \
     WHERE CASE WHEN s.name = 'default_transaction_read_only' AND s.source = 'database' AND f.applied \
     THEN f.setting::bool END";

/// User mappings whose options the role cannot see, which `pg_dump` omits. The condition is copied
/// from the `pg_user_mappings` view.
const HIDDEN_MAPPINGS: &str = "SELECT format('for %I server %I', usename, m.srvname) AS name FROM pg_user_mappings m \
     JOIN pg_foreign_server s ON s.oid = srvid WHERE current_setting('is_superuser') = 'off' AND NOT CASE umuser \
     WHEN 0 THEN pg_has_role(srvowner, 'USAGE') \
     ELSE usename = current_user AND (pg_has_role(srvowner, 'USAGE') OR has_server_privilege(s.oid, 'USAGE')) END";

/// Returns a query for the OIDs of the tables whose rows a publication sends, partitions included.
/// `publication` is an SQL expression.
pub(super) fn published(publication: &str) -> String {
    let in_spares = spare_members(publication);
    with_partitions(&format!(
        "SELECT relid FROM pg_publication p, pg_get_publication_tables(p.pubname::text) \
         WHERE p.pubname = {publication} UNION {in_spares}"
    ))
}

fn uncaptured() -> String {
    format!(
        "SELECT {NAME} AS name FROM {RELATIONS} WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid NOT IN ({})",
        published(PUBLICATION)
    )
}

/// Returns a query for the published tables whose replica identity has a generated column.
/// `publication` is an SQL expression, because a `DO` block cannot take parameters.
pub(super) fn generated_identities(publication: &str) -> String {
    format!(
        "SELECT DISTINCT c.oid::regclass::text AS name FROM pg_class c JOIN pg_attribute ON attrelid = c.oid \
         WHERE relkind = 'r' AND attgenerated <> '' AND NOT attisdropped AND c.oid IN ({}) \
         AND (relreplident = 'f' OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey) \
             AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END))",
        published(publication)
    )
}

fn authors() -> String {
    format!(
        "SELECT rolname::text AS name FROM pg_roles r WHERE rolcanlogin AND NOT rolsuper AND rolname <> session_user \
         AND EXISTS (SELECT FROM (SELECT DISTINCT relowner FROM {RELATIONS}) owners WHERE pg_has_role(r.oid, relowner, 'USAGE'))"
    )
}

fn unlogged() -> String {
    format!("SELECT {NAME} AS name FROM {RELATIONS} WHERE relkind = 'r' AND relpersistence = 'u'")
}

/// Returns the queries that find data missing from the change stream of publication `$1`, and the tables that would need
/// more data in it on PostgreSQL 18.
pub(super) fn uncaptured_data_queries(version: u32) -> [(Topic, String); 5] {
    let has_filter = match version {
        ..150_000 => "false",
        _ => "prqual IS NOT NULL OR prattrs IS NOT NULL",
    };
    let filtered = format!(
        "SELECT prrelid::regclass::text AS name FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
         WHERE pubname = {PUBLICATION} AND ({has_filter}) \
         UNION SELECT format('all, because publication %I omits INSERT, UPDATE, DELETE or TRUNCATE', pubname) FROM pg_publication \
         WHERE pubname = {PUBLICATION} AND NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate)"
    );
    let large = "SELECT DISTINCT lomowner::regrole::text AS name FROM pg_largeobject_metadata";
    [
        (Topic::Uncaptured, uncaptured()),
        (Topic::Filtered, filtered),
        (Topic::LargeObjects, large.to_owned()),
        (
            Topic::UnloggedPartitions,
            format!("{} AND c.oid IN ({})", unlogged(), published(PUBLICATION)),
        ),
        (
            Topic::GeneratedIdentities,
            generated_identities(PUBLICATION),
        ),
    ]
}

/// Returns the inventory queries for a database that is, or would be, captured through publication
/// `$1` and slot `$2`.
fn inventory_queries() -> Vec<(Topic, String)> {
    let relations = |condition| format!("SELECT {NAME} AS name FROM {RELATIONS} WHERE {condition}");
    let columns = format!("{RELATIONS} JOIN pg_attribute ON attrelid = c.oid AND attnum > 0");
    let used = format!(
        "SELECT 'type ' || typname AS name FROM {columns} JOIN pg_type t ON t.oid = atttypid \
         WHERE typnamespace = 'pg_catalog'::regnamespace \
         UNION SELECT 'collation ' || collname FROM {columns} JOIN pg_collation l ON l.oid = attcollation \
         WHERE collnamespace = 'pg_catalog'::regnamespace AND NOT attisdropped"
    );
    let slots = format!(
        "SELECT slot_name AS name FROM pg_replication_slots WHERE database = current_database() \
         AND NOT temporary AND slot_name NOT IN ($2::name, ($2 || '{STAND_IN_SUFFIX}')::name)"
    );
    let numbers = oid_columns_sql(&format!(
        "SELECT c.oid FROM {RELATIONS} WHERE relkind = 'r'"
    ));
    // PostgreSQL 14 records the dependencies for the column, and later versions for its default.
    let recomputed = format!(
        "SELECT {NAME} || '.' || quote_ident(attname) AS name FROM {columns} \
         JOIN pg_attrdef f ON (adrelid, adnum) = (attrelid, attnum) \
         WHERE attgenerated = 's' AND NOT relispartition \
         AND (pg_get_expr(adbin, adrelid) ~ '::reg(config|dictionary)|power[(]| \\^ ' OR EXISTS (SELECT FROM pg_depend \
         WHERE (classid, objid, objsubid) IN ((f.tableoid, f.oid, 0), (c.tableoid, c.oid, attnum)) \
         AND refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)))"
    );
    let extensions = "SELECT extname AS name, extversion AS value FROM pg_extension";
    let ours = with_spares(PUBLICATION);
    let replication = format!(
        "SELECT format('publication %I', pubname) AS name FROM pg_publication WHERE oid NOT IN ({ours}) \
         UNION SELECT format('subscription %I', subname) FROM pg_subscription \
         JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()"
    );
    let read_only =
        format!("SELECT 'default_transaction_read_only' AS name WHERE EXISTS ({FENCED})");
    let major = "SELECT 'major' AS name, (current_setting('server_version_num')::int / 10000)::text AS value";
    vec![
        (Topic::Unlogged, unlogged()),
        (Topic::LoginTriggers, LOGIN_TRIGGERS.to_owned()),
        (Topic::Sequences, relations("relkind = 'S'")),
        (Topic::OtherSlots, slots),
        (
            Topic::Unfenceable,
            format!("{FENCE_PRIVILEGES} UNION {BYPASSES}"),
        ),
        (Topic::OidColumns, numbers),
        (Topic::Recomputed, recomputed),
        (Topic::CatalogChanges, CATALOG_CHANGES.to_owned()),
        (Topic::RoleManagers, ROLE_MANAGERS.to_owned()),
        (Topic::Authors, authors()),
        (Topic::UnassumableRoles, UNASSUMABLE_ROLES.to_owned()),
        (Topic::Used, format!("{used} UNION {USED_BY_CODE}")),
        (Topic::Offered, OFFERED.to_owned()),
        (Topic::Extensions, extensions.to_owned()),
        (Topic::OfferedExtensions, OFFERED_EXTENSIONS.to_owned()),
        (Topic::Locale, LOCALE.to_owned()),
        (Topic::Encoding, ENCODING.to_owned()),
        (Topic::HiddenMappings, HIDDEN_MAPPINGS.to_owned()),
        (Topic::OtherReplication, replication),
        (Topic::ReadOnly, read_only),
        (Topic::Version, major.to_owned()),
        (Topic::MissingPrivileges, missing_privileges()),
        (Topic::AssumedRole, ASSUMED_ROLE.to_owned()),
    ]
}

impl Database {
    /// Runs queries whose rows consist of a `name` and an optional `value`.
    pub(super) async fn query_inventory(
        &mut self,
        questions: impl IntoIterator<Item = (Topic, String)>,
        parameters: &[&dyn Parameter],
    ) -> Result<Inventory, PgError> {
        let mut inventory = Inventory::default();
        for (topic, sql) in questions {
            for row in self.connection.query(&sql, parameters).await? {
                let name: String = row.get("name")?;
                let value: Option<String> = match row.has("value") {
                    true => row.get("value")?,
                    false => None,
                };
                inventory.add(topic, &name, value.as_deref().unwrap_or_default());
            }
        }
        Ok(inventory)
    }

    /// Adds the server's settings to `inventory`. Uses a new session, because this session overrides some of them.
    async fn add_server_settings(&self, inventory: &mut Inventory) -> Result<(), PgError> {
        let mut config = self.config.clone();
        // A fenced database would not count as writable.
        config.target = TargetSession::Primary;
        config.unpinned = &COMPARED_SETTINGS;
        let mut session = Connection::connect(&config, Replication::Off).await?;
        let is_superuser = "SELECT current_setting('is_superuser')::bool";
        let is_fenced: Vec<bool> = match session.query_value(is_superuser, &[]).await? {
            true => session.query_column(OVERRIDDEN_READ_ONLY, &[]).await?,
            false => Vec::new(),
        };
        match is_fenced.first() {
            Some(true) => {
                inventory.add(Topic::ServerSettings, "default_transaction_read_only", "on");
            }
            Some(false) => {
                let finding = "the server's default_transaction_read_only would apply after a switchover; turn it off";
                inventory.add(Topic::Unfenceable, finding, "");
            }
            None => {}
        }
        for row in session
            .query(SERVER_SETTINGS, &[&COMPARED_SETTINGS.as_slice()])
            .await?
        {
            let (name, value): (String, String) = (row.get("name")?, row.get("value")?);
            let topic = match (row.get("is_listed")?, row.get("is_configured")?) {
                (true, _) => Topic::ServerSettings,
                (false, true) => Topic::ConfiguredTuning,
                (false, false) => Topic::DefaultTuning,
            };
            inventory.add(topic, &name, &value);
        }
        Ok(())
    }

    /// Returns the part of the inventory that a switchover reads again before its fence.
    pub async fn late_inventory(&mut self) -> Result<Inventory, PgError> {
        let mut inventory = self
            .query_inventory([(Topic::Unlogged, unlogged())], &[])
            .await?;
        self.add_globals(&mut inventory).await?;
        Ok(inventory)
    }

    /// Counts the tables that belong to no extension.
    pub async fn table_count(&mut self) -> Result<i64, PgError> {
        let sql = format!(
            "SELECT count(*) FROM {RELATIONS} WHERE relkind = 'r' \
             AND c.oid NOT IN (SELECT unnest(extconfig) FROM pg_extension)"
        );
        self.connection.query_value(&sql, &[]).await
    }

    /// Returns those of `tables` that exist and may have rows.
    pub async fn filled_tables(&mut self, tables: &[String]) -> Result<Vec<String>, PgError> {
        // CASE keeps `pg_relation_size` from locking other tables.
        let sql = format!(
            "SELECT {NAME} FROM {RELATIONS} \
             WHERE CASE WHEN parse_ident({NAME}) IN (SELECT parse_ident(unnest($1::text[]))) \
             THEN pg_relation_size(c.oid) > 0 END ORDER BY 1"
        );
        self.column(&sql, &[&tables]).await
    }

    /// Returns the tables whose rows a publication does not send.
    pub async fn uncaptured_tables(&mut self, publication: &str) -> Result<Vec<String>, PgError> {
        self.column(&uncaptured(), &[&publication]).await
    }

    /// Inspects a database that is, or would be, captured through this slot and publication.
    pub async fn inventory(&mut self, slot: &str, publication: &str) -> Result<Inventory, PgError> {
        let mut questions = inventory_queries();
        questions.extend(uncaptured_data_queries(self.connection.server_version()));
        let mut inventory = self
            .query_inventory(questions, &[&publication, &slot])
            .await?;
        self.add_globals(&mut inventory).await?;
        self.add_server_settings(&mut inventory).await?;
        self.add_counters(&mut inventory).await?;
        if let Some(name) = exposed_publication(&mut self.connection, publication, slot).await? {
            inventory.add(Topic::ExposedPublications, &name, "");
        }
        if !self.is_replica_role {
            let what = "the role may not set session_replication_role";
            inventory.add(Topic::Unfenceable, what, "");
        }
        Ok(inventory)
    }
}
