-- Lists the local objects that a statement could use. $2 is the statement's `Lookups` in JSON.
-- An object is local if its owner is in `untrusted`, which the enclosing query defines.
WITH path AS (
    SELECT n.oid AS schema_id, coalesce(min(place), 0) AS place FROM pg_namespace AS n
    LEFT JOIN jsonb_array_elements_text($2::jsonb -> 'path') WITH ORDINALITY AS listed (entry, place) ON nspname = entry::name
    WHERE place IS NOT NULL OR nspname = 'pg_catalog' GROUP BY n.oid
),
refs AS (
    SELECT * FROM jsonb_to_recordset($2::jsonb -> 'references') AS r (namespace text, qualifier name, name name)
),
named AS (
    SELECT
        namespace, o.classid, o.objid, o.owner_id,
        rank() OVER (PARTITION BY namespace, qualifier, name, o.classid ORDER BY place) = 1 AS is_first
    FROM refs, LATERAL (
        SELECT tableoid, oid, relowner, relnamespace FROM pg_class WHERE namespace = 'types' AND relname = name
        UNION ALL
        SELECT tableoid, oid, typowner, typnamespace FROM pg_type
        WHERE (namespace IN ('types', 'typed_tables') OR namespace = 'scalars' AND typtype <> 'c') AND typname = name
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
    SELECT classid, objid, owner_id, FALSE FROM refs INNER JOIN pg_namespace AS n ON nspname = name, LATERAL (
        SELECT tableoid, oid, relowner FROM pg_class WHERE namespace = 'schema_relations' AND relnamespace = n.oid
        UNION ALL
        SELECT tableoid, oid, proowner FROM pg_proc WHERE namespace = 'schema_routines' AND pronamespace = n.oid
        OFFSET 0
    ) AS o (classid, objid, owner_id)
    UNION ALL
    SELECT e.tableoid, e.oid, extowner, FALSE FROM refs INNER JOIN pg_extension AS e ON extname = name WHERE namespace = 'others'
    UNION ALL
    SELECT s.tableoid, s.oid, srvowner, FALSE FROM refs INNER JOIN pg_foreign_server AS s ON srvname = name
    WHERE namespace = 'others'
    UNION ALL
    SELECT tableoid, oid, oprowner, TRUE FROM pg_operator
    WHERE oid >= 16384 AND strpos($2::jsonb ->> 'operators', oprname) > 0 AND oprnamespace IN (SELECT schema_id FROM path)
),
local_objects AS (
    SELECT classid, objid, rolname, bool_and(is_overload) AS is_overload FROM found
    -- A superuser owns the constructors of every range type, but the type's owner chooses their name and signature.
    CROSS JOIN LATERAL (
        SELECT coalesce(min(typowner), owner_id) FROM pg_depend AS d
        INNER JOIN pg_type AS t ON (t.tableoid, t.oid) = (refclassid, refobjid)
        WHERE (d.classid, d.objid, deptype) = (found.classid, found.objid, 'i') AND d.classid = 'pg_proc'::regclass
    ) AS controller (role_id)
    INNER JOIN untrusted AS r ON r.oid = CASE role_id
        WHEN 'pg_database_owner'::regrole THEN (SELECT datdba FROM pg_database WHERE datname = current_database()) ELSE role_id
    END
    GROUP BY classid, objid, rolname
)
SELECT
    classid, objid, hiding.hide, hiding.restore, classid = 'pg_type'::regclass AS is_type,
    format('%s of role %I', pg_describe_object(classid, objid, 0), rolname) AS description
FROM local_objects LEFT JOIN LATERAL (
    SELECT
        format('ALTER ROUTINE %s RENAME TO pgcapture_hidden_%s', oid::regprocedure, oid),
        -- The statement may drop the routine with CASCADE, or rename its schema or the type of an argument.
        format('DO %L', format(
            'BEGIN IF EXISTS (SELECT FROM pg_proc WHERE oid = %s) THEN '
            || 'EXECUTE concat(%2$L, %1$s::regprocedure, %3$L); END IF; END',
            oid, 'ALTER ROUTINE ', format(' RENAME TO %I', proname)))
    FROM pg_proc WHERE tableoid = classid AND oid = objid
    UNION ALL
    -- An operator cannot be renamed. Each gets a schema of its own, because operators from different schemas can be equal.
    SELECT
        format('CREATE SCHEMA pgcapture_hidden_%s; ALTER OPERATOR %s SET SCHEMA pgcapture_hidden_%1$s', oid, oid::regoperator),
        -- If the statement has created an equal operator, PostgreSQL's own error names only an index of the catalog.
        format('DO %L', format(
            'BEGIN IF EXISTS (SELECT FROM pg_operator WHERE oid = %s) THEN '
            || 'EXECUTE format(%2$L, %1$s::regoperator, %3$s::regnamespace); END IF; DROP SCHEMA pgcapture_hidden_%1$s; '
            || 'EXCEPTION WHEN unique_violation THEN RAISE duplicate_function USING MESSAGE = %4$L; END',
            oid, 'ALTER OPERATOR %s SET SCHEMA %s', oprnamespace,
            format('operator %s of role %I already exists', oid::regoperator, rolname)))
    FROM pg_operator WHERE tableoid = classid AND oid = objid
) AS hiding (hide, restore) ON is_overload
