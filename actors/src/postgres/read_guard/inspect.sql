-- Lists the stored expressions that the planner simplifies for a query on a table, and that involve untrusted code. The
-- parameter is an array of table OIDs.
--
-- A role is trusted if it is a superuser or can act as the session's role. The expressions of a trusted role's table are
-- trusted, because ANALYZE already evaluates them as that role. Only a superuser can create a C function.
WITH RECURSIVE planned (subject, relid, is_ancestor) AS (
    SELECT oid, oid, FALSE FROM pg_class WHERE oid = ANY($tables)
    UNION
    SELECT p.subject, next.* FROM planned AS p INNER JOIN pg_class AS c ON c.oid = p.relid, LATERAL (
        SELECT inhrelid, FALSE FROM pg_inherits WHERE inhparent = c.oid AND c.relkind = 'p' AND NOT p.is_ancestor
        UNION ALL
        -- The planner reads the keys above a partitioned table, but not those above a leaf.
        SELECT inhparent, TRUE FROM pg_inherits
        WHERE inhrelid = c.oid AND c.relkind = 'p' AND (p.is_ancestor OR c.oid = p.subject)
    ) AS next
),
expressions AS (
    SELECT p.subject, e.* FROM planned AS p INNER JOIN pg_class AS c ON c.oid = p.relid, LATERAL (
        SELECT 'index ' || indexrelid::regclass, concat(indexprs, indpred) FROM pg_index
        WHERE indrelid = c.oid AND NOT p.is_ancestor AND (indexprs IS NOT NULL OR indpred IS NOT NULL)
        UNION ALL
        SELECT format('statistics object %s.%I', stxnamespace::regnamespace, stxname), stxexprs::text FROM pg_statistic_ext
        WHERE stxrelid = c.oid AND NOT p.is_ancestor AND stxexprs IS NOT NULL
        UNION ALL
        SELECT 'the partition key of ' || partrelid::regclass, partexprs::text FROM pg_partitioned_table
        WHERE partrelid = c.oid AND partexprs IS NOT NULL
    ) AS e (object, tree)
    WHERE NOT pg_has_role(c.relowner, current_user, 'MEMBER')
),
-- The built-in function is immutable, and evaluates the partition key of any table.
untrusted_functions AS NOT MATERIALIZED (
    SELECT f.*, l.lanname FROM pg_proc AS f INNER JOIN pg_language AS l ON l.oid = prolang
    WHERE f.oid = 'satisfies_hash_partition'::regproc
        OR f.oid >= 16384 AND lanname NOT IN ('c', 'internal') AND NOT pg_has_role(proowner, current_user, 'MEMBER')
),
-- Inlining a function can apply a cast that no stored expression shows.
types_with_casts AS NOT MATERIALIZED (
    SELECT unnest(ARRAY[t.oid, t.typarray]) AS oid FROM pg_cast
    INNER JOIN pg_type AS t ON t.oid IN (castsource, casttarget) AND t.oid >= 16384
    WHERE castfunc >= 16384 AND EXISTS (SELECT 1 FROM untrusted_functions AS f WHERE f.oid = castfunc)
),
-- A body can name a user's object only with its schema, because the search path is pinned. So each word after a dot
-- counts as a name. `is_opaque` marks a function whose inlining may run code, whatever its arguments are.
functions AS NOT MATERIALIZED (
    SELECT f.oid, f.oid < 16384 OR coalesce(proargdefaults::text ~ '[{](?!CONST )', FALSE)
        OR lanname = 'sql' AND NOT prosecdef AND proconfig IS NULL AND (
            provolatile <> 'i'
            OR concat(prosrc, prosqlbody) ~* ('\moperator\M|satisfies_hash_partition|:funcid '
                || 'satisfies_hash_partition'::regproc::oid || ' ')
            OR EXISTS (
                SELECT 1 FROM pg_type AS t WHERE t.oid = ANY(prorettype || proargtypes::oid[])
                    AND (typtype = 'p' OR t.oid >= 16384 AND (typtype NOT IN ('b', 'e') OR typelem >= 16384))
            )
            OR (prorettype || proargtypes::oid[]) && ARRAY(SELECT oid FROM types_with_casts)
            OR EXISTS (
                SELECT 1 FROM pg_depend AS d WHERE classid = 'pg_proc'::regclass AND objid = f.oid AND prosqlbody IS NOT NULL
                    AND CASE refclassid
                        WHEN 'pg_proc'::regclass THEN EXISTS (SELECT 1 FROM untrusted_functions AS g WHERE g.oid = refobjid)
                        WHEN 'pg_type'::regclass THEN NOT refobjid = ANY(prorettype || proargtypes::oid[])
                        ELSE refclassid IN ('pg_operator'::regclass, 'pg_class'::regclass)
                    END
            )
            OR EXISTS (
                SELECT 1 FROM unnest((string_to_array(prosrc, '.'))[2:]) AS piece, LATERAL (
                    SELECT coalesce(
                        substring(piece FROM '^\s*"([^"]*)"(?!")'), lower(substring(piece FROM '^\s*(\w[\w$]*)') COLLATE "C")
                    )::name
                ) AS word (name)
                WHERE piece COLLATE "C" ~* '^\s*(--|/\*|u&|[\w$]*[^\x01-\x7f])' OR piece ~ '^\s*"' AND word.name IS NULL
                    OR EXISTS (SELECT 1 FROM untrusted_functions AS g WHERE g.proname = word.name)
                    OR EXISTS (SELECT 1 FROM pg_type WHERE typname = word.name AND oid >= 16384)
            )
        ) AS is_opaque
    FROM untrusted_functions AS f
)
SELECT
    s.relowner AS subject_owner,
    e.object,
    e.tree,
    found.*,
    -- REASSIGN OWNED gives the function to another role.
    o.oid IN (SELECT proowner FROM pg_proc WHERE oid = to_regproc('pg_temp.pgcapture_read_' || o.oid)) AS is_installed,
    CASE
        WHEN pg_is_in_recovery() THEN 'a standby cannot run the query as another role'
        WHEN pg_has_role(o.oid, current_user, 'MEMBER') THEN 'another role owns one of its partitions or parents'
        WHEN NOT current_setting('is_superuser')::boolean AND NOT (pg_has_role(o.oid, 'USAGE') AND pg_has_role(
            o.oid, CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END
        )) THEN format('role %I is not a member of its owner %I', current_user, o.rolname)
        WHEN NOT current_setting('is_superuser')::boolean AND NOT has_database_privilege(o.oid, current_database(), 'TEMP')
            THEN format('its owner %I lacks TEMP on the database', o.rolname)
        WHEN NOT (has_table_privilege(o.oid, s.oid, 'SELECT') AND has_schema_privilege(o.oid, s.relnamespace, 'USAGE'))
            OR s.relrowsecurity AND s.relforcerowsecurity AND NOT o.rolbypassrls
            THEN format('its owner %I may not read all of its rows', o.rolname)
    END AS obstacle
FROM expressions AS e
INNER JOIN pg_class AS s ON s.oid = e.subject
INNER JOIN pg_roles AS o ON o.oid = s.relowner,
LATERAL (
    SELECT
        string_agg(f.oid::text, ' ') AS untrusted_calls,
        coalesce(bool_or(f.is_opaque), FALSE) OR e.tree ~ '[{]COERCETODOMAIN ' OR bool_or(CASE hit[1]
            WHEN 'funcid' THEN FALSE
            WHEN 'opfuncid' THEN FALSE
            WHEN 'opno' THEN EXISTS (
                SELECT 1 FROM pg_operator WHERE oid = hit[2]::oid AND NOT pg_has_role(oprowner, current_user, 'MEMBER')
            )
            ELSE hit[2]::oid IN (SELECT oid FROM types_with_casts)
        END) IS TRUE AS is_opaque
    FROM regexp_matches(e.tree, ':(funcid|opfuncid|opno|\w*typ\w*) (\d{1,10})\M', 'g') AS hit
    LEFT JOIN functions AS f ON hit[1] IN ('funcid', 'opfuncid') AND f.oid = hit[2]::oid
    WHERE hit[2]::bigint <= 4294967295
) AS found
WHERE found.is_opaque OR found.untrusted_calls IS NOT NULL
