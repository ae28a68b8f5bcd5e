-- The foreign keys that use a primary key, with its order of columns, although its table has an older unique index.
SELECT
    n.nspname,
    t.relname,
    c.conname,
    array(
        SELECT a.attname::text FROM pg_attribute AS a
        WHERE a.attrelid = c.confrelid AND a.attnum = any(c.confkey)
        ORDER BY array_position(c.confkey, a.attnum)
    ) AS key_columns
FROM pg_constraint AS c
INNER JOIN pg_constraint AS p ON c.conindid = p.conindid AND c.confkey = p.conkey AND p.contype = 'p'
INNER JOIN pg_class AS t ON c.conrelid = t.oid
INNER JOIN pg_namespace AS n ON t.relnamespace = n.oid
WHERE
    c.contype = 'f' AND c.conparentid = 0
    AND EXISTS (SELECT 1 FROM pg_index AS i WHERE i.indrelid = c.confrelid AND i.indisunique AND i.indexrelid < c.conindid)
