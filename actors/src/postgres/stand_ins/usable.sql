-- Returns whether the session's role can create stand-ins and give them objects and privileges. A role that is not a
-- superuser does that as a member of each stand-in. $1 is the pattern of their names, and $2 and $3 are our other roles.
WITH ours AS (
    SELECT oid FROM pg_roles WHERE rolname ~ $1 OR rolname IN ($2::name, $3::name)
)
SELECT rolsuper OR rolcreaterole AND rolinherit AND (
    -- Once stand-ins own objects, an error is better than running DDL with more rights.
    EXISTS (SELECT 1 FROM pg_class WHERE relowner IN (SELECT oid FROM ours) AND relpersistence <> 't')
    OR pg_has_role(datdba, 'USAGE')
    AND NOT EXISTS (
        SELECT 1 FROM pg_namespace AS n
        WHERE nspname !~ '^(pg_|pgcapture$)' AND has_schema_privilege(n.oid, 'CREATE')
            AND NOT pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege('public', n.oid, 'CREATE')
    )
    -- From PostgreSQL 16 on, CREATEROLE does not cover the roles that another role has created.
    AND NOT EXISTS (
        SELECT 1 FROM ours
        WHERE current_setting('server_version_num')::int >= 160000 AND NOT pg_has_role(ours.oid, 'MEMBER WITH ADMIN OPTION')
    )
) AS is_usable
FROM pg_roles, pg_database WHERE rolname = current_user AND datname = current_database()
