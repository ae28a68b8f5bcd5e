-- Describes a local object that a statement could use. $1 is the statement's `Lookups` in JSON, and $2 matches the stand-ins.
-- An object is local unless its owner is a superuser or a stand-in, or is exempt from the DDL guard.
WITH path AS (
    SELECT n.oid AS schema_id, place FROM jsonb_array_elements_text($1::jsonb -> 'path') WITH ORDINALITY AS listed (entry, place)
    INNER JOIN pg_namespace AS n ON nspname = entry::name
),
refs AS (
    SELECT * FROM jsonb_to_recordset($1::jsonb -> 'references') AS r (namespace text, qualifier name, name name)
),
named AS (
    SELECT
        o.classid, o.objid, o.owner_id,
        namespace = 'routines'
        OR rank() OVER (PARTITION BY namespace, qualifier, name, o.classid ORDER BY place) = 1 AS is_selected
    FROM refs, LATERAL (
        SELECT tableoid, oid, relowner, relnamespace FROM pg_class WHERE namespace = 'types' AND relname = name
        UNION ALL
        SELECT tableoid, oid, typowner, typnamespace FROM pg_type WHERE namespace = 'types' AND typname = name
        UNION ALL
        SELECT tableoid, oid, proowner, pronamespace FROM pg_proc WHERE namespace = 'routines' AND proname = name
        OFFSET 0
    ) AS o (classid, objid, owner_id, schema_id)
    INNER JOIN pg_namespace AS n ON n.oid = o.schema_id
    LEFT JOIN path ON path.schema_id = o.schema_id
    WHERE coalesce(nspname = qualifier, place IS NOT NULL)
),
found AS (
    SELECT classid, objid, owner_id FROM named WHERE is_selected
    UNION ALL
    SELECT n.tableoid, n.oid, nspowner FROM refs INNER JOIN pg_namespace AS n ON nspname = name WHERE namespace = 'schemas'
    UNION ALL
    -- A literal fits any type, so one operand of another type is enough to select an operator.
    SELECT o.tableoid, o.oid, oprowner FROM pg_operator AS o
    WHERE o.oid >= 16384 AND strpos($1::jsonb ->> 'operators', oprname) > 0 AND oprnamespace IN (SELECT schema_id FROM path)
        AND EXISTS (
            SELECT 1 FROM pg_type AS t WHERE t.oid IN (oprleft, oprright) AND (typowner <> oprowner OR typtype NOT IN ('c', 'e'))
        )
)
SELECT format('%s of role %I', pg_describe_object(classid, objid, 0), rolname) FROM found
INNER JOIN pg_roles AS r ON r.oid = CASE owner_id
    WHEN 'pg_database_owner'::regrole THEN (SELECT datdba FROM pg_database WHERE datname = current_database()) ELSE owner_id
END
WHERE NOT rolsuper AND rolname !~ $2
    AND has_function_privilege(r.oid, to_regprocedure('pgcapture.guard_ddl()'), 'EXECUTE') IS NOT TRUE
ORDER BY 1 LIMIT 1
