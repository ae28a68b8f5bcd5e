-- The login roles that can read every table, but only through PUBLIC or through several groups. update_readers() in
-- access.sql gives them no grant on pgcapture's tables, because that grant would make DROP ROLE fail.
WITH dumped AS MATERIALIZED (
    SELECT c.oid, c.relowner, c.relacl FROM pg_class AS c
    WHERE
        c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
        AND NOT EXISTS (SELECT 1 FROM pg_depend AS d WHERE d.classid = c.tableoid AND d.objid = c.oid AND d.deptype = 'e')
),

readers AS MATERIALIZED (
    SELECT r.oid, r.rolname, r.rolcanlogin FROM pg_roles AS r
    WHERE
        NOT r.rolsuper AND EXISTS (SELECT 1 FROM dumped)
        AND NOT EXISTS (SELECT 1 FROM dumped WHERE NOT has_table_privilege(r.oid, dumped.oid, 'SELECT'))
),

admitted AS (
    SELECT readers.oid FROM readers
    WHERE readers.oid IN (
        SELECT dumped.relowner FROM dumped
        UNION
        SELECT acl.grantee FROM dumped, aclexplode(dumped.relacl) AS acl
    )
    UNION
    SELECT oid FROM pg_roles
    WHERE rolname IN ('pg_database_owner', 'pg_read_all_data', current_user)
)

SELECT quote_ident(readers.rolname) FROM readers
WHERE
    readers.rolcanlogin AND has_database_privilege(readers.oid, current_database(), 'CONNECT')
    AND NOT EXISTS (SELECT 1 FROM admitted WHERE pg_has_role(readers.oid, admitted.oid, 'USAGE'))
ORDER BY readers.rolname
