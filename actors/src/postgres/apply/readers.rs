//! The privileges on a replica's own tables. The database's owner may read them, because `pg_dump` locks and reads them like all
//! others. Only their owner may write them.

/// The tables in the `pgcapture` schema that the initial copy, the applier and dumps use.
pub(in crate::postgres) const REPLICA_TABLES: &[&str] = &[
    "sources",
    "copies",
    "copied_pieces",
    "conflicts",
    "stale_tables",
    "skips",
    "hooks",
    "handovers",
    "source_catalog",
];

/// Revokes what default privileges have granted, except `SELECT`, on the tables that this transaction has created in the schema
/// `pgcapture`. The applier trusts their rows, some of which are statements.
pub(in crate::postgres) const REVOKE_DEFAULT_WRITES: &str = "DO $writers$ DECLARE statement text; BEGIN FOR statement IN \
     SELECT DISTINCT format('REVOKE %s ON %s FROM %s CASCADE', privilege_type, c.oid::regclass, \
      CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END) \
     FROM pg_class c JOIN pg_type t ON t.oid = reltype, aclexplode(relacl) \
     WHERE relnamespace = 'pgcapture'::regnamespace AND age(t.xmin) BETWEEN -10000000 AND 0 \
     AND pg_has_role(relowner, 'USAGE') AND grantee <> relowner AND privilege_type <> 'SELECT' \
     LOOP EXECUTE statement; END LOOP; END $writers$";

/// Returns a statement that grants the database's owner `SELECT` on these tables of the schema `pgcapture` and on their
/// sequences, and `USAGE` on the schema. It skips missing tables, and runs no DDL if there is nothing to grant. It includes
/// [`REVOKE_DEFAULT_WRITES`].
pub(in crate::postgres) fn grant_to_owner_sql(tables: &[&str]) -> String {
    let names = tables.join(",");
    format!(
        "DO $readers$ DECLARE privilege text; BEGIN FOR privilege IN \
         WITH ours AS (SELECT oid FROM pg_class WHERE relnamespace = 'pgcapture'::regnamespace \
          AND relname = ANY ('{{{names}}}')) \
         SELECT 'USAGE ON SCHEMA pgcapture' FROM pg_namespace WHERE nspname = 'pgcapture' \
          AND pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege('pg_database_owner', oid, 'USAGE') \
         UNION ALL SELECT 'SELECT ON ' || oid::regclass FROM pg_class WHERE oid IN (TABLE ours \
           UNION SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refclassid = classid \
           AND refobjid IN (TABLE ours)) \
          AND relkind IN ('r', 'S') AND pg_has_role(relowner, 'USAGE') \
          AND NOT has_table_privilege('pg_database_owner', oid, 'SELECT') \
         LOOP EXECUTE format('GRANT %s TO pg_database_owner', privilege); END LOOP; {REVOKE_DEFAULT_WRITES}; END $readers$"
    )
}
