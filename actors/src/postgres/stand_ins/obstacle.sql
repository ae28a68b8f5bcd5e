-- Returns why the session's role cannot create stand-ins and give them objects and privileges, or NULL if it can. A role that is
-- not a superuser does that as a member of each stand-in. $1 is the pattern of their names, and $2 and $3 are our other roles.
WITH ours AS (
    SELECT oid, rolname FROM pg_roles WHERE rolname ~ $1 OR rolname IN ($2::name, $3::name)
)
SELECT CASE
    WHEN rolsuper THEN NULL
    -- Once stand-ins own objects, an error is better than running DDL with more rights.
    WHEN EXISTS (
        SELECT 1 FROM pg_class WHERE relowner IN (SELECT oid FROM ours) AND relpersistence <> 't'
        AND (rolcreaterole AND rolinherit OR pg_has_role(relowner, 'USAGE'))
    ) THEN NULL
    WHEN NOT rolcreaterole THEN 'it lacks CREATEROLE'
    WHEN NOT rolinherit THEN 'it lacks INHERIT'
    WHEN NOT pg_has_role(datdba, 'USAGE') THEN 'it does not own the database'
    ELSE coalesce(
        (
            SELECT 'it does not own the schema ' || min(quote_ident(nspname)) FROM pg_namespace AS n
            WHERE nspname !~ '^(pg_|pgcapture$)' AND has_schema_privilege(n.oid, 'CREATE')
                AND NOT pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege('public', n.oid, 'CREATE')
        ),
        -- From PostgreSQL 16 on, CREATEROLE does not cover the roles that another role has created.
        (
            SELECT 'it lacks ADMIN OPTION on the role ' || min(quote_ident(ours.rolname)) FROM ours
            WHERE current_setting('server_version_num')::int >= 160000 AND NOT pg_has_role(ours.oid, 'MEMBER WITH ADMIN OPTION')
        )
    )
END AS obstacle
FROM pg_roles, pg_database WHERE rolname = current_user AND datname = current_database()
