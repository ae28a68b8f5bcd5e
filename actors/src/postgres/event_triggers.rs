//! Keeps the application's event triggers from seeing pgcapture's own DDL, which they could reject or log.
//!
//! The triggers are disabled and enabled again in one transaction, so no other session sees them disabled.

use super::{apply::readers::REVOKE_DEFAULT_WRITES, quote_literal};

/// The application's enabled event triggers.
pub(super) const ENABLED: &str = "FROM pg_event_trigger WHERE evtenabled <> 'D' \
     AND evtfoid NOT IN (SELECT f.oid FROM pg_proc f JOIN pg_namespace n ON n.oid = pronamespace \
         WHERE nspname = 'pgcapture')";

/// The condition for triggers that fire with `session_replication_role = replica`.
pub(super) const FIRES_ON_REPLICA: &str = "evtenabled IN ('A', 'R')";

/// Disables one trigger, in at most 10 attempts. If another of our sessions has disabled it too, PostgreSQL waits for that
/// transaction, and fails with "tuple concurrently updated" if it commits. A lock would avoid that, but any role could hold it.
const DISABLE: &str = "BEGIN FOR attempts_left IN REVERSE 9..0 LOOP BEGIN ALTER EVENT TRIGGER %I DISABLE; EXIT; \
     EXCEPTION WHEN internal_error THEN IF attempts_left = 0 THEN RAISE; END IF; END; END LOOP; END";

/// Returns an SQL expression for the statement that disables the event trigger named by `column`.
pub(super) fn disable_sql(column: &str) -> String {
    format!("format('DO %L', format('{DISABLE}', {column}))")
}

/// Returns a query for the scripts `disable` and `enable`. They cover the triggers that meet `condition` and that the role owns.
pub(super) fn scripts_query(condition: &str) -> String {
    let disable = disable_sql("evtname");
    format!(
        "SELECT coalesce(string_agg({disable} || ';', '' ORDER BY evtname), '') AS disable, \
         coalesce(string_agg(format('ALTER EVENT TRIGGER %I ENABLE %s;', evtname, \
         CASE evtenabled WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' END), '' ORDER BY evtname), '') AS enable \
         {ENABLED} AND {condition} AND pg_has_role(evtowner, 'USAGE')"
    )
}

/// Returns a statement that runs `statements` without event triggers, unless the schema `pgcapture` already has `table`.
/// `CREATE TABLE IF NOT EXISTS` would fire the triggers every time.
pub(super) fn create_missing_sql(table: &str, statements: &str) -> String {
    without_triggers_sql(
        &format!("to_regclass('pgcapture.{table}') IS NULL"),
        &format!("{statements}; {REVOKE_DEFAULT_WRITES}"),
    )
}

/// Returns a statement that runs `statements` without event triggers, if the SQL expression `condition` is true.
pub(super) fn without_triggers_sql(condition: &str, statements: &str) -> String {
    let block = format!(
        "DECLARE scripts record; BEGIN IF {condition} THEN {} INTO scripts; \
         EXECUTE scripts.disable; EXECUTE {}; EXECUTE scripts.enable; END IF; END",
        scripts_query("true"),
        quote_literal(statements)
    );
    format!("DO {}", quote_literal(&block))
}
