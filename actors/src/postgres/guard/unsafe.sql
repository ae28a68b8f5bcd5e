-- Selects the seeds from which code can be reached that a role without special rights has chosen. The enclosing query
-- defines `seeds`. Their first two columns are passed through.
--
-- pg_depend omits built-in functions, some of which run queries or change settings. So the query reads the stored
-- expressions. Operator classes, base types and C functions are trusted, because only a superuser can create them.
WITH RECURSIVE reached (subject, default_of, kind, id) AS (
    SELECT * FROM seeds
    UNION
    SELECT r.subject, r.default_of, step.* FROM reached AS r, LATERAL (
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
)
-- Harmless are immutable functions that are built in or written in C, and the built-in functions of the current time and
-- time zone.
SELECT subject, default_of FROM reached
WHERE kind = 'function' AND (
    SELECT CASE provolatile
        WHEN 'i' THEN p.oid >= 16384 AND lanname NOT IN ('c', 'internal')
        WHEN 's' THEN p.oid >= 16384 OR proname ~ '^pg_'
            OR array_position(prorettype || proargtypes::oid[], 'timestamptz'::regtype::oid) IS NULL
        ELSE TRUE
    END
    FROM pg_proc AS p INNER JOIN pg_language AS l ON l.oid = prolang WHERE p.oid = id
)
