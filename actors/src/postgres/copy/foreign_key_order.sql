-- The foreign keys, in the order in which their triggers fire. Those of a partitioned table fire on its partitions.
--
-- Before PostgreSQL 18, a key to a partitioned table gets a constraint with a generated name for each partition. Other
-- keys of its table that may have such a name come first, while that name is free.
WITH RECURSIVE members AS (
    SELECT c.oid AS declared_oid, c.oid FROM pg_constraint AS c WHERE c.contype = 'f' AND c.conparentid = 0
    UNION ALL
    SELECT m.declared_oid, c.oid FROM members AS m INNER JOIN pg_constraint AS c ON m.oid = c.conparentid
),

first_triggers AS (
    SELECT m.declared_oid, min(t.tgname::text) AS tgname FROM members AS m
    INNER JOIN pg_trigger AS t ON m.oid = t.tgconstraint
    INNER JOIN pg_class AS r ON t.tgrelid = r.oid
    INNER JOIN pg_proc AS f ON t.tgfoid = f.oid
    WHERE r.relkind = 'r' AND f.proname !~ '^RI_FKey_check'
    GROUP BY m.declared_oid
),

generated AS (
    SELECT
        c.oid,
        c.conrelid,
        concat(t.relname, '_', string_agg(a.attname, '_' ORDER BY array_position(c.conkey, a.attnum)), '_fkey') AS prefix
    FROM pg_constraint AS c
    INNER JOIN pg_partitioned_table AS p ON c.confrelid = p.partrelid
    INNER JOIN pg_class AS t ON c.conrelid = t.oid
    INNER JOIN pg_attribute AS a ON t.oid = a.attrelid AND a.attnum = any(c.conkey)
    WHERE c.conparentid = 0
    GROUP BY c.oid, c.conrelid, t.relname
),

contested AS (
    SELECT DISTINCT c.oid, c.conname FROM pg_constraint AS c
    INNER JOIN generated AS g ON c.conrelid = g.conrelid AND c.oid <> g.oid
    -- A long name is shortened in the middle.
    WHERE starts_with(c.conname, g.prefix) OR least(octet_length(g.prefix), octet_length(c.conname)) > 58
)

SELECT
    0::oid AS group_id,
    c.tableoid AS catalog_oid,
    c.oid AS object_oid
FROM pg_constraint AS c
LEFT JOIN contested AS x ON c.oid = x.oid
LEFT JOIN first_triggers AS t ON c.oid = t.declared_oid
WHERE c.contype = 'f'
ORDER BY x.conname NULLS LAST, t.tgname, c.oid
