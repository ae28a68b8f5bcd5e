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
    "renames",
    "source_catalog",
];

/// Revokes the write access that default privileges have given to the schema `pgcapture` and its tables, whose rows pgcapture
/// trusts. The catalog does not record a grant's origin, so this revokes every such grant that matches the owner's default
/// privileges. DDL capture manages the grants of its own tables.
pub(in crate::postgres) const REVOKE_DEFAULT_WRITES: &str = "DO $writers$ DECLARE statement text; BEGIN FOR statement IN \
     WITH ours (kind, name, owner, acl) AS (SELECT 'r', oid::regclass::text, relowner, relacl FROM pg_class \
       WHERE relnamespace = 'pgcapture'::regnamespace AND relkind = 'r' AND relname !~ '^ddl_' \
      UNION ALL SELECT 'n', 'SCHEMA pgcapture', nspowner, nspacl FROM pg_namespace WHERE nspname = 'pgcapture') \
     SELECT format('REVOKE %s ON %s FROM %s CASCADE', a.privilege_type, name, \
      CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END) FROM ours, aclexplode(acl) a \
     WHERE pg_has_role(owner, 'USAGE') AND a.grantor = owner AND a.grantee <> owner \
     AND a.privilege_type NOT IN ('SELECT', 'USAGE') AND EXISTS (SELECT FROM pg_default_acl, aclexplode(defaclacl) d \
      WHERE defaclrole = owner AND defaclobjtype::text = kind AND defaclnamespace IN (0, 'pgcapture'::regnamespace) \
      AND d.grantee = a.grantee AND d.privilege_type = a.privilege_type) \
     LOOP RAISE LOG 'pgcapture: %', statement; EXECUTE statement; END LOOP; END $writers$";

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
