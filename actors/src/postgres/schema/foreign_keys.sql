-- The triggers that run the actions of foreign keys, in firing order.
-- Deferred checks count too, because SET CONSTRAINTS can make them immediate.
WITH RECURSIVE declared AS (
    SELECT
        c.*,
        coalesce(pg_partition_root(c.confrelid), c.confrelid::regclass) AS referenced_root,
        coalesce(pg_partition_root(c.conrelid), c.conrelid::regclass) AS referencing_root
    FROM pg_constraint AS c
    WHERE c.contype = 'f' AND c.conparentid = 0
),

members AS (
    SELECT d.oid AS declared_oid, d.oid FROM declared AS d
    UNION ALL
    SELECT m.declared_oid, c.oid FROM members AS m INNER JOIN pg_constraint AS c ON m.oid = c.conparentid
)

SELECT
    t.tgrelid::regclass AS table_name,
    d.referenced_root,
    d.referencing_root,
    CASE WHEN f.proname ~ 'del$' THEN d.confdeltype ELSE d.confupdtype END AS action_code,
    f.proname ~ 'del$' AS is_delete,
    quote_ident(t.tgname) AS trigger_name,
    format('%I on %s', d.conname, d.conrelid::regclass) AS key_name,
    array_to_string(array(
        SELECT b.attnum FROM pg_attribute AS a INNER JOIN pg_attribute AS b ON a.attname = b.attname
        WHERE a.attrelid = d.confrelid AND a.attnum = any(d.confkey) AND b.attrelid = d.referenced_root
    ), ' ') AS referenced_columns,
    array_to_string(array(
        SELECT b.attnum FROM pg_attribute AS a INNER JOIN pg_attribute AS b ON a.attname = b.attname
        WHERE a.attrelid = d.conrelid AND a.attnum = any(d.conkey) AND b.attrelid = d.referencing_root
    ), ' ') AS referencing_columns
FROM declared AS d
INNER JOIN members AS m ON d.oid = m.declared_oid
INNER JOIN pg_trigger AS t ON m.oid = t.tgconstraint
INNER JOIN pg_proc AS f ON t.tgfoid = f.oid
INNER JOIN pg_class AS r ON t.tgrelid = r.oid
WHERE r.relkind = 'r' AND r.relpersistence <> 't' AND f.proname !~ '^RI_FKey_check'
ORDER BY t.tgname
