-- The foreign keys, in the order in which their triggers fire.
--
-- Before PostgreSQL 18, a key to a partitioned table gets a constraint with a generated name for each partition. Other
-- keys of its table that may have such a name come first, while that name is free.
WITH generated AS (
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
WHERE c.contype = 'f'
ORDER BY x.conname NULLS LAST, (SELECT min(t.tgname::text) FROM pg_trigger AS t WHERE t.tgconstraint = c.oid), c.oid
