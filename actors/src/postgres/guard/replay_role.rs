//! The unprivileged `pgcapture_replay` role. On a replica with stand-ins, it takes the replicated objects from the
//! replica's role. Each then goes to the stand-in of its owner on the source.

use pgcapture_engine::apply::stand_ins::{NAME_PATTERN, REPLAY_ROLE};

use crate::postgres::{Connection, Parameter, PgError, ddl::OWNED, stand_ins::IS_TRANSFERABLE};

/// Returns a statement that revokes `EXECUTE` from `PUBLIC` on the `SECURITY DEFINER` routines that the
/// open transaction has created or altered.
///
/// The source's grants are not replayed, so everyone could otherwise call these routines.
pub(in crate::postgres) fn close_definers_sql() -> String {
    format!(
        "DO $close$ DECLARE routine regprocedure; BEGIN \
         FOR routine IN SELECT p.oid FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace \
          WHERE p.oid >= 16384 AND prosecdef AND nspname !~ '^(pg_|pgcapture$)' \
          AND (pg_get_userbyid(proowner) IN (current_user, '{REPLAY_ROLE}') OR pg_get_userbyid(proowner) ~ '{NAME_PATTERN}') \
          AND pg_has_role(proowner, 'USAGE') \
          AND age(pg_current_xact_id()::xid)::bigint - age(p.xmin) BETWEEN 0 AND 10000000 \
          AND has_function_privilege('public', p.oid, 'EXECUTE') \
          AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e') \
         LOOP EXECUTE format('REVOKE EXECUTE ON ROUTINE %s FROM PUBLIC', routine); END LOOP; END $close$"
    )
}

/// Follows `pg_depend` from the objects in `roots` to all their dependencies. Skips triggers, rules
/// and policies, because they may be the replica's own.
const NEEDED: &str = "needed (classid, objid) AS (TABLE roots \
     UNION SELECT next.* FROM needed n, LATERAL (\
      SELECT refclassid, refobjid FROM pg_depend d WHERE d.classid = n.classid AND d.objid = n.objid \
      UNION ALL SELECT d.classid, d.objid FROM pg_depend d WHERE refclassid = n.classid AND refobjid = n.objid \
       AND deptype IN ('a', 'i') AND refobjid >= 16384 \
       AND d.classid <> ALL ('{pg_trigger, pg_rewrite, pg_policy, pg_publication_rel}'::regclass[])) next)";

/// Returns the statements that create [`REPLAY_ROLE`] and make it the owner of some objects and their
/// dependencies. Only objects that the session's role owns are transferred. `roots` is a query for
/// the catalog and the OID of each object, and `parameters` are bound to it.
pub(in crate::postgres) async fn transfer_ownership_sql(
    connection: &mut Connection,
    roots: &str,
    parameters: &[&dyn Parameter],
) -> Result<Vec<String>, PgError> {
    let sql = format!(
        "WITH RECURSIVE roots AS ({roots}), {NEEDED}, \
         stand_in AS (SELECT oid FROM pg_roles WHERE rolname = '{REPLAY_ROLE}') \
         SELECT statement FROM (\
          SELECT 0, 'CREATE ROLE {REPLAY_ROLE} NOLOGIN' WHERE NOT EXISTS (TABLE stand_in) \
          UNION ALL SELECT 1, 'GRANT {REPLAY_ROLE} TO CURRENT_USER' WHERE NOT current_setting('is_superuser')::boolean \
           AND NOT EXISTS (SELECT FROM stand_in WHERE pg_has_role(oid, 'USAGE')) \
          UNION ALL SELECT 2, format('GRANT CREATE ON DATABASE %I TO {REPLAY_ROLE}', current_database()) \
           WHERE NOT EXISTS (SELECT FROM stand_in WHERE has_database_privilege(oid, current_database(), 'CREATE')) \
          UNION ALL SELECT 2, format('GRANT %s ON SCHEMA %I TO {REPLAY_ROLE}', privilege, nspname) \
           FROM pg_namespace n, unnest('{{USAGE, CREATE}}'::text[]) privilege \
           WHERE nspname !~ '^pg_' AND nspname <> 'pgcapture' AND pg_has_role(nspowner, 'USAGE') AND (nspname = 'public' \
            OR (n.tableoid, n.oid) IN (TABLE needed) \
            OR privilege = 'USAGE' AND n.oid IN (SELECT extnamespace FROM pg_extension WHERE pg_get_userbyid(extowner) !~ '{NAME_PATTERN}')) \
           AND NOT EXISTS (SELECT FROM stand_in s WHERE has_schema_privilege(s.oid, n.oid, privilege)) \
          UNION ALL SELECT 3, format('ALTER %s %s OWNER TO {REPLAY_ROLE}', keyword, i.identity) \
           FROM (\n{OWNED}\n) o, pg_identify_object(classid, objid, 0) i \
           WHERE pg_get_userbyid(owner_id) = current_user AND (classid, objid) IN (TABLE needed) AND {IS_TRANSFERABLE}\
         ) steps (step, statement) ORDER BY step"
    );
    connection.query_column(&sql, parameters).await
}
