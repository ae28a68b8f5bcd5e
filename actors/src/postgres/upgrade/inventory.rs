//! Reads what [`pgcapture_engine::upgrade`] judges. Changes nothing.

use pgcapture_engine::upgrade::{Inventory, Topic};

use crate::postgres::{Connection, PgError, quote_literal, row::text};

/// The relations of the application, as `c` in schema `n`: not PostgreSQL's, ours, or an extension's own.
pub(super) const RELATIONS: &str = "pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
     AND n.nspname !~ '^(pg_.*|information_schema|pgcapture)$' \
     AND NOT EXISTS (SELECT FROM pg_depend d JOIN pg_extension e ON e.oid = d.refobjid \
         WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e' \
         AND c.oid <> ALL (coalesce(e.extconfig, '{}')))";

/// The name of one of them.
pub(super) const NAME: &str = "format('%I.%I', n.nspname, c.relname)";

const UNFENCEABLE: &str = "SELECT format('role %I does not own the database', current_user) FROM pg_database \
     WHERE datname = current_database() AND NOT pg_has_role(datdba, 'USAGE') \
     UNION SELECT format('role %I is not in pg_signal_backend', current_user) \
     WHERE NOT pg_has_role('pg_signal_backend', 'USAGE') \
     UNION SELECT format('subscription %I is enabled', subname) FROM pg_subscription \
     JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database() AND subenabled";

const OFFERED: &str = "SELECT 'type ' || typname FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace \
     UNION SELECT 'collation ' || collname FROM pg_collation WHERE collnamespace = 'pg_catalog'::regnamespace";

const OFFERED_EXTENSIONS: &str =
    "SELECT name, coalesce(installed_version, default_version) FROM pg_available_extensions";

/// Columns come and go with the majors: as JSON a missing one is NULL.
const LOCALE: &str = "SELECT v.* FROM pg_database d, to_jsonb(d) j, LATERAL (VALUES \
     ('collation', coalesce(j->>'datlocale', j->>'daticulocale', j->>'datcollate')), ('ctype', j->>'datctype'), \
     ('provider', coalesce(j->>'datlocprovider', 'c')), ('version', j->>'datcollversion')) v (name, value) \
     WHERE datname = current_database() AND value IS NOT NULL";

/// Values are hashed: applications keep keys in settings.
const SETTINGS: &str = "SELECT concat('setting ', split_part(setting, '=', 1), ' of role ' || rolname), \
     sha256(convert_to(setting, 'UTF8'))::text \
     FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase LEFT JOIN pg_roles r ON r.oid = setrole, \
     unnest(setconfig) setting WHERE datname = current_database() \
     UNION SELECT 'owner and grants', concat(datdba::regrole, datacl) FROM pg_database \
     WHERE datname = current_database()";

/// Returns the questions for data that is not in the stream.
pub(super) fn left_behind(version: u32, publication: &str) -> [(Topic, String); 3] {
    let publication = quote_literal(publication);
    let uncaptured = format!(
        "WITH published AS MATERIALIZED (SELECT relid FROM pg_publication p, \
         pg_get_publication_tables(p.pubname::text) WHERE p.pubname = {publication}) \
         SELECT {NAME} FROM {RELATIONS} WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid NOT IN \
         (SELECT relid FROM published UNION SELECT t.relid::oid FROM published p, pg_partition_tree(p.relid) t)"
    );
    let has_filter = match version {
        ..150_000 => "false",
        _ => "prqual IS NOT NULL OR prattrs IS NOT NULL",
    };
    let filtered = format!(
        "SELECT prrelid::regclass::text FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid \
         WHERE pubname = {publication} AND ({has_filter}) \
         UNION SELECT 'all, since not every operation is published' FROM pg_publication \
         WHERE pubname = {publication} AND NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate)"
    );
    let large = "SELECT DISTINCT lomowner::regrole FROM pg_largeobject_metadata";
    [
        (Topic::Uncaptured, uncaptured),
        (Topic::Filtered, filtered),
        (Topic::LargeObjects, large.to_owned()),
    ]
}

/// Asks questions whose rows are a name, and a value where there is one.
pub(super) async fn ask(
    connection: &mut Connection,
    questions: impl IntoIterator<Item = (Topic, String)>,
) -> Result<Inventory, PgError> {
    let mut inventory = Inventory::default();
    for (topic, sql) in questions {
        for row in connection.query(&sql).await? {
            let column = |at| text(&row, at).unwrap_or_default();
            inventory.add(topic, column(0), column(1));
        }
    }
    Ok(inventory)
}

/// Looks at a database that is, or would be, captured through this slot and publication.
///
/// # Errors
///
/// A lost connection.
pub async fn inventory(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<Inventory, PgError> {
    let relations = |condition| format!("SELECT {NAME} FROM {RELATIONS} WHERE {condition}");
    let columns = format!("{RELATIONS} JOIN pg_attribute ON attrelid = c.oid AND attnum > 0");
    let used = format!(
        "SELECT 'type ' || typname FROM {columns} JOIN pg_type t ON t.oid = atttypid \
         WHERE typnamespace = 'pg_catalog'::regnamespace \
         UNION SELECT 'collation ' || collname FROM {columns} JOIN pg_collation l ON l.oid = attcollation \
         WHERE collnamespace = 'pg_catalog'::regnamespace AND NOT attisdropped"
    );
    let slots = format!(
        "SELECT slot_name FROM pg_replication_slots WHERE database = current_database() \
         AND NOT temporary AND slot_name <> {}",
        quote_literal(slot)
    );
    let numbers = format!(
        "SELECT {NAME} || '.' || quote_ident(attname) FROM {columns} JOIN pg_type t ON t.oid = atttypid \
         WHERE relkind = 'r' AND typnamespace = 'pg_catalog'::regnamespace AND typname ~ '^_?reg'"
    );
    let extensions = "SELECT extname, extversion FROM pg_extension";
    let mut questions = vec![
        (
            Topic::Unlogged,
            relations("relkind = 'r' AND relpersistence = 'u'"),
        ),
        (Topic::Sequences, relations("relkind = 'S'")),
        (Topic::OtherSlots, slots),
        (Topic::Unfenceable, UNFENCEABLE.to_owned()),
        (Topic::ObjectNumbers, numbers),
        (Topic::Used, used),
        (Topic::Offered, OFFERED.to_owned()),
        (Topic::Extensions, extensions.to_owned()),
        (Topic::OfferedExtensions, OFFERED_EXTENSIONS.to_owned()),
        (Topic::Locale, LOCALE.to_owned()),
        (Topic::Settings, SETTINGS.to_owned()),
    ];
    questions.extend(left_behind(connection.server_version(), publication));
    connection
        .query("SET search_path = ''; SET jit = off")
        .await?;
    let mut inventory = ask(connection, questions).await?;
    let apply = "SELECT set_config('session_replication_role', 'replica', true)";
    match connection.query(apply).await {
        Err(error) if error.has_sqlstate("42501") => {
            let what = "the role may not set session_replication_role";
            inventory.add(Topic::Unfenceable, what, "");
        }
        answer => drop(answer?),
    }
    Ok(inventory)
}
