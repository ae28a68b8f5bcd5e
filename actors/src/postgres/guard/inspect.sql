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
unsafe (relid, default_of) AS (
    $unsafe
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
