-- Lists the local objects that a statement could use. $1 is the statement's `Lookups` in JSON, and $2 matches the stand-ins.
-- An object is local unless its owner is a superuser or a stand-in, or is exempt from the DDL guard.
WITH path AS (
    SELECT n.oid AS schema_id, coalesce(min(place), 0) AS place FROM pg_namespace AS n
    LEFT JOIN jsonb_array_elements_text($1::jsonb -> 'path') WITH ORDINALITY AS listed (entry, place) ON nspname = entry::name
    WHERE place IS NOT NULL OR nspname = 'pg_catalog' GROUP BY n.oid
),
refs AS (
    SELECT * FROM jsonb_to_recordset($1::jsonb -> 'references') AS r (namespace text, qualifier name, name name)
),
named AS (
    SELECT
        namespace, o.classid, o.objid, o.owner_id,
        rank() OVER (PARTITION BY namespace, qualifier, name, o.classid ORDER BY place) = 1 AS is_first
    FROM refs, LATERAL (
        SELECT tableoid, oid, relowner, relnamespace FROM pg_class WHERE namespace = 'types' AND relname = name
        UNION ALL
        SELECT tableoid, oid, typowner, typnamespace FROM pg_type
        WHERE (namespace IN ('types', 'typed_tables') OR namespace = 'domains' AND typtype = 'd') AND typname = name
        UNION ALL
        SELECT tableoid, oid, proowner, pronamespace FROM pg_proc WHERE namespace IN ('routines', 'overloads') AND proname = name
        UNION ALL
        SELECT tableoid, oid, collowner, collnamespace FROM pg_collation WHERE namespace = 'others' AND collname = name
        UNION ALL
        SELECT tableoid, oid, conowner, connamespace FROM pg_conversion WHERE namespace = 'others' AND conname = name
        UNION ALL
        SELECT tableoid, oid, stxowner, stxnamespace FROM pg_statistic_ext WHERE namespace = 'others' AND stxname = name
        UNION ALL
        SELECT tableoid, oid, cfgowner, cfgnamespace FROM pg_ts_config WHERE namespace = 'others' AND cfgname = name
        UNION ALL
        SELECT tableoid, oid, dictowner, dictnamespace FROM pg_ts_dict WHERE namespace = 'others' AND dictname = name
        OFFSET 0
    ) AS o (classid, objid, owner_id, schema_id)
    INNER JOIN pg_namespace AS n ON n.oid = o.schema_id
    LEFT JOIN path ON path.schema_id = o.schema_id
    WHERE coalesce(nspname = qualifier, place IS NOT NULL)
),
found (classid, objid, owner_id, is_overload) AS (
    SELECT classid, objid, owner_id, namespace = 'overloads' FROM named WHERE is_first OR namespace IN ('routines', 'overloads')
    UNION ALL
    SELECT c.tableoid, c.oid, relowner, FALSE FROM named INNER JOIN pg_class AS c ON reloftype = objid
    WHERE namespace = 'typed_tables'
    UNION ALL
    SELECT n.tableoid, n.oid, nspowner, FALSE FROM refs INNER JOIN pg_namespace AS n ON nspname = name WHERE namespace = 'schemas'
    UNION ALL
    SELECT e.tableoid, e.oid, extowner, FALSE FROM refs INNER JOIN pg_extension AS e ON extname = name WHERE namespace = 'others'
    UNION ALL
    SELECT s.tableoid, s.oid, srvowner, FALSE FROM refs INNER JOIN pg_foreign_server AS s ON srvname = name
    WHERE namespace = 'others'
    UNION ALL
    SELECT tableoid, oid, oprowner, TRUE FROM pg_operator
    WHERE oid >= 16384 AND strpos($1::jsonb ->> 'operators', oprname) > 0 AND oprnamespace IN (SELECT schema_id FROM path)
    UNION ALL
    SELECT classid, objid, owner_id, TRUE FROM (
        SELECT tableoid, oid, proowner, pronamespace FROM pg_proc
        UNION ALL
        SELECT tableoid, oid, oprowner, oprnamespace FROM pg_operator
    ) AS o (classid, objid, owner_id, schema_id)
    INNER JOIN pg_namespace AS n ON n.oid = schema_id
    WHERE ($1::jsonb ->> 'calls_anything')::boolean AND objid >= 16384 AND nspname !~ '^pg_'
),
local_objects AS (
    SELECT classid, objid, rolname, bool_and(is_overload) AS is_overload FROM found
    INNER JOIN pg_roles AS r ON r.oid = CASE owner_id
        WHEN 'pg_database_owner'::regrole THEN (SELECT datdba FROM pg_database WHERE datname = current_database()) ELSE owner_id
    END
    WHERE NOT rolsuper AND rolname !~ $2
        AND has_function_privilege(r.oid, to_regprocedure('pgcapture.guard_ddl()'), 'EXECUTE') IS NOT TRUE
    GROUP BY classid, objid, rolname
)
SELECT format('%s of role %I', pg_describe_object(classid, objid, 0), rolname) AS description, hiding.hide, hiding.restore
FROM local_objects LEFT JOIN LATERAL (
    SELECT
        format('ALTER ROUTINE %s RENAME TO pgcapture_hidden_%s', oid::regprocedure, oid),
        format('ALTER ROUTINE %s.pgcapture_hidden_%s(%s) RENAME TO %I',
            pronamespace::regnamespace, oid, oidvectortypes(proargtypes), proname)
    FROM pg_proc WHERE tableoid = classid AND oid = objid
    UNION ALL
    -- An operator cannot be renamed.
    SELECT
        format('ALTER OPERATOR %s SET SCHEMA pgcapture', oid::regoperator),
        format('ALTER OPERATOR pgcapture.%s (%s, %s) SET SCHEMA %s',
            oprname, coalesce(nullif(oprleft, 0)::regtype::text, 'NONE'), oprright::regtype, oprnamespace::regnamespace)
    FROM pg_operator WHERE tableoid = classid AND oid = objid
) AS hiding (hide, restore) ON is_overload
-- A table or view is a clearer description than its row type.
ORDER BY classid = 'pg_type'::regclass, description
