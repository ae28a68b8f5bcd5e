-- Finds out whether writing a table can run code that a role without special rights has chosen. The parameter is an array
-- of quoted table names. Returns one row for each table that exists.
--
-- pg_depend omits built-in functions, some of which run queries or change settings. So the query reads the stored
-- expressions. Operator classes, base types and C functions are trusted, because only a superuser can create them.
WITH RECURSIVE subjects AS (
    SELECT c.* FROM unnest($tables::text[]) AS name INNER JOIN pg_class AS c ON c.oid = to_regclass(name)
),
-- `default_of` names the column if the object is reached only through that column's default.
reached (relid, default_of, kind, id) AS (
    SELECT s.oid, seed.* FROM subjects AS s, LATERAL (
        SELECT NULL::name, 'relation', s.oid
        UNION ALL
        SELECT attname, CASE WHEN atthasdef THEN 'default' ELSE 'domain default' END, coalesce(d.oid, atttypid)
        FROM pg_attribute LEFT JOIN pg_attrdef AS d ON adrelid = attrelid AND adnum = attnum
        WHERE attrelid = s.oid AND attgenerated = '' AND (atthasdef OR atttypid >= 16384)
    ) AS seed
    UNION
    SELECT r.relid, r.default_of, step.* FROM reached AS r, LATERAL (
        SELECT 'relation', inhrelid FROM pg_inherits INNER JOIN pg_class AS c ON c.oid = inhrelid
        WHERE kind = 'relation' AND inhparent = id AND relispartition
        UNION ALL
        SELECT 'parent', inhparent FROM pg_inherits WHERE kind IN ('relation', 'parent') AND inhrelid = id
        UNION ALL
        SELECT 'type', atttypid FROM pg_attribute WHERE kind = 'relation' AND attrelid = id AND atttypid >= 16384
        UNION ALL
        SELECT 'type', part FROM pg_type AS t, unnest(
            ARRAY[typbasetype, typelem] || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid)
        ) AS part
        WHERE kind = 'type' AND t.oid = id AND part >= 16384
        UNION ALL
        SELECT part.* FROM pg_range,
            LATERAL (VALUES ('type', rngtypid), ('type', rngsubtype), ('function', rngsubdiff::oid)) AS part
        WHERE kind = 'type' AND id >= 16384 AND id IN (rngtypid, rngmultitypid)
        UNION ALL
        SELECT 'function', castfunc FROM pg_cast WHERE kind = 'type' AND id >= 16384 AND id IN (castsource, casttarget)
        UNION ALL
        -- The planner may replace an operator by its negator or commutator.
        SELECT part.* FROM pg_operator AS o,
            LATERAL (VALUES ('function', oprcode::oid), ('operator', oprnegate), ('operator', oprcom)) AS part
        WHERE kind = 'operator' AND o.oid = id
        UNION ALL
        SELECT CASE hit[1] WHEN 'funcid' THEN 'function' WHEN 'opno' THEN 'operator' ELSE 'type' END, hit[2]::oid
        FROM (
            SELECT conbin::text FROM pg_constraint WHERE kind = 'relation' AND conrelid = id
            UNION ALL
            SELECT concat(indexprs, indpred) FROM pg_index WHERE kind = 'relation' AND indrelid = id
            UNION ALL
            SELECT stxexprs::text FROM pg_statistic_ext WHERE kind = 'relation' AND stxrelid = id
            UNION ALL
            SELECT adbin::text FROM pg_attrdef INNER JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
            WHERE kind = 'relation' AND adrelid = id AND attgenerated <> ''
            UNION ALL
            SELECT partexprs::text FROM pg_partitioned_table WHERE kind IN ('relation', 'parent') AND partrelid = id
            UNION ALL
            SELECT conbin::text FROM pg_constraint WHERE kind = 'type' AND contypid = id AND id >= 16384
            UNION ALL
            SELECT adbin::text FROM pg_attrdef WHERE kind = 'default' AND oid = id
            UNION ALL
            SELECT typdefaultbin::text FROM pg_type WHERE kind = 'domain default' AND oid = id
        ) AS expression (tree),
            -- JSON_OBJECT and its like apply a type's cast to json, as to_json does.
            regexp_matches(
                replace(tree, '{JSONCONSTRUCTOREXPR', ':funcid ' || 'to_json(anyelement)'::regprocedure::oid),
                ':(funcid|opno|\w*typ\w*) (\d{1,10})\M', 'g'
            ) AS hit
        WHERE hit[2]::bigint <= 4294967295
    ) AS step
),
-- Harmless are immutable functions that are built in or written in C, and the built-in functions of the current time and
-- time zone.
unsafe AS (
    SELECT relid, default_of FROM reached
    WHERE kind = 'function' AND (
        SELECT CASE provolatile
            WHEN 'i' THEN p.oid >= 16384 AND lanname NOT IN ('c', 'internal')
            WHEN 's' THEN p.oid >= 16384 OR proname ~ '^pg_'
                OR array_position(prorettype || proargtypes::oid[], 'timestamptz'::regtype::oid) IS NULL
            ELSE TRUE
        END
        FROM pg_proc AS p INNER JOIN pg_language AS l ON l.oid = prolang WHERE p.oid = id
    )
)
SELECT
    s.oid,
    s.oid IN (SELECT relid FROM unsafe WHERE default_of IS NULL) AS runs_code,
    defaults.names AS unsafe_defaults,
    s.relowner,
    o.rolname,
    CASE
        WHEN o.rolname = current_user AND o.rolsuper THEN 'session superuser'
        WHEN o.rolname = current_user OR o.rolsuper THEN 'trusted'
        WHEN current_setting('is_superuser')::boolean THEN 'other'
        -- The conditions for changing the owner of a temporary table and analyzing it.
        WHEN pg_has_role(o.oid, 'USAGE') AND has_database_privilege(o.oid, current_database(), 'TEMP') AND pg_has_role(
            o.oid, CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END
        ) THEN 'other'
        ELSE 'unreachable'
    END AS owner_kind,
    s.relrowsecurity AND s.relforcerowsecurity OR NOT has_schema_privilege(o.oid, s.relnamespace, 'USAGE') OR EXISTS (
        SELECT 1 FROM unnest('{SELECT, INSERT, UPDATE, DELETE}'::text[]) AS privilege
        WHERE NOT has_table_privilege(o.oid, s.oid, privilege)
    ) AS is_owner_restricted,
    s.relkind = 'p' AS is_partitioned,
    (SELECT count(*) FROM pg_attribute WHERE attrelid = s.oid AND attnum > 0 AND NOT attisdropped) AS column_count
FROM subjects AS s
INNER JOIN pg_roles AS o ON o.oid = s.relowner
LEFT JOIN (
    SELECT relid, json_agg(DISTINCT default_of) AS names FROM unsafe WHERE default_of IS NOT NULL GROUP BY relid
) AS defaults ON defaults.relid = s.oid
