-- Finds out whether writing a table can run code that a role without special rights has chosen. The parameter is an array
-- of quoted table names. Returns one row for each table that exists.
WITH subjects AS (
    SELECT c.* FROM unnest($tables::text[]) AS name INNER JOIN pg_class AS c ON c.oid = to_regclass(name)
),
-- `default_of` names the column if the object is reached only through that column's default.
seeds (relid, default_of, kind, id) AS (
    SELECT s.oid, seed.* FROM subjects AS s, LATERAL (
        SELECT NULL::name, 'relation', s.oid
        UNION ALL
        SELECT attname, CASE WHEN atthasdef THEN 'default' ELSE 'domain default' END, coalesce(d.oid, atttypid)
        FROM pg_attribute LEFT JOIN pg_attrdef AS d ON adrelid = attrelid AND adnum = attnum
        WHERE attrelid = s.oid AND attgenerated = '' AND (atthasdef OR atttypid >= 16384)
    ) AS seed
),
-- The tables and their partitions.
parts AS (
    SELECT s.oid AS subject, c.oid, c.relowner FROM subjects AS s,
        LATERAL (SELECT s.oid UNION SELECT relid FROM pg_partition_tree(s.oid)) AS tree (id)
    INNER JOIN pg_class AS c ON c.oid = tree.id
),
found (relid, default_of, authors, is_dynamic) AS MATERIALIZED (
    (
        $unsafe
    )
    UNION ALL
    -- The owner of a table or of one of its partitions can add an index whose code runs when a query is planned.
    SELECT subject, NULL, ARRAY[o.oid], FALSE FROM parts INNER JOIN pg_roles AS o ON o.oid = parts.relowner
    WHERE $may_run_ddl AND NOT o.rolsuper AND o.rolname <> current_user AND (
        current_setting('is_superuser')::boolean
        OR pg_has_role(o.oid, 'USAGE') AND has_database_privilege(o.oid, current_database(), 'TEMP')
    )
    UNION ALL
    -- Triggers and rules can fire on a replica too. The table's owner may have created them, unless it is a stand-in, which
    -- cannot log in. The owner of a trigger's function can replace that function.
    SELECT subject, NULL, ARRAY[o.oid], FALSE FROM parts, LATERAL (
        SELECT proowner FROM pg_trigger INNER JOIN pg_proc AS f ON f.oid = tgfoid
        WHERE tgrelid = parts.oid AND tgenabled IN ('A', 'R') AND (NOT tgisinternal OR tgparentid <> 0)
        UNION
        SELECT NULL FROM pg_rewrite WHERE ev_class = parts.oid AND ev_enabled IN ('A', 'R')
    ) AS hook (function_owner), pg_roles AS o
    WHERE current_setting('is_superuser')::boolean AND NOT o.rolsuper
        AND (o.oid = function_owner OR o.oid = parts.relowner AND NOT starts_with(o.rolname, 'pgcapture_'))
),
-- The stand-in of a superuser counts as a superuser, because it has privileges on every replicated table.
superuser_stand_ins AS (
    SELECT objoid AS oid FROM pg_shdescription WHERE classoid = 'pg_authid'::regclass AND description = $superuser_comment
),
-- The code of a superuser's table runs as the role that controls it. If there are several, none may get the rights of
-- another, so it runs as pgcapture_replay. The same holds if a superuser's function computes SQL, because the roles that
-- control that SQL are unknown. Without the source's owners, the session's own tables go to pgcapture_replay instead.
delegates AS (
    SELECT relid, CASE
        WHEN count(DISTINCT author) = 1 AND count(author) = count(*) THEN pg_get_userbyid(min(author)) ELSE $stand_in
    END AS role_name
    FROM found INNER JOIN subjects AS s ON s.oid = relid INNER JOIN pg_roles AS o ON o.oid = s.relowner
    LEFT JOIN LATERAL (
        SELECT author FROM unnest(authors) WITH ORDINALITY AS listed (author, place)
        WHERE o.rolsuper OR author NOT IN (SELECT oid FROM superuser_stand_ins) ORDER BY place LIMIT 1
    ) AS first_author ON TRUE
    WHERE (author IS NOT NULL OR is_dynamic) AND (
        o.oid IN (SELECT oid FROM superuser_stand_ins)
        OR o.rolsuper AND current_setting('is_superuser')::boolean AND ($has_owners OR o.rolname <> current_user)
    )
    GROUP BY relid
),
unsafe AS (
    SELECT relid, default_of FROM found WHERE authors <> '{}' OR is_dynamic OR relid NOT IN (SELECT relid FROM delegates)
)
SELECT
    s.oid,
    s.oid IN (SELECT relid FROM unsafe WHERE default_of IS NULL) AS runs_code,
    defaults.names AS unsafe_defaults,
    o.oid AS role_id,
    w.role_name,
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
    s.relrowsecurity AND (s.relforcerowsecurity OR o.oid <> s.relowner)
    OR NOT has_schema_privilege(o.oid, s.relnamespace, 'USAGE') OR EXISTS (
        SELECT 1 FROM unnest('{SELECT, INSERT, UPDATE, DELETE}'::text[]) AS privilege
        WHERE NOT has_table_privilege(o.oid, s.oid, privilege)
    ) AS is_owner_restricted,
    s.relkind = 'p' AS is_partitioned,
    (SELECT count(*) FROM pg_attribute WHERE attrelid = s.oid AND attnum > 0 AND NOT attisdropped) AS column_count
FROM subjects AS s
LEFT JOIN delegates AS d ON d.relid = s.oid
CROSS JOIN LATERAL (SELECT coalesce(d.role_name, pg_get_userbyid(s.relowner)) AS role_name) AS w
LEFT JOIN pg_roles AS o ON o.rolname = w.role_name
LEFT JOIN (
    SELECT relid, json_agg(DISTINCT default_of) AS names FROM unsafe WHERE default_of IS NOT NULL GROUP BY relid
) AS defaults ON defaults.relid = s.oid
