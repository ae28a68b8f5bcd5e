-- The identity sequences that have another type than their column.
SELECT
    n.nspname,
    c.relname,
    format(
        'ALTER SEQUENCE %I.%I AS %s MINVALUE %s MAXVALUE %s', n.nspname, q.relname, s.seqtypid::regtype, s.seqmin, s.seqmax
    ) AS correction
FROM pg_sequence AS s
INNER JOIN pg_class AS q ON s.seqrelid = q.oid
INNER JOIN pg_depend AS d ON q.tableoid = d.classid AND q.oid = d.objid AND d.deptype = 'i'
INNER JOIN pg_attribute AS a ON d.refobjid = a.attrelid AND d.refobjsubid = a.attnum
INNER JOIN pg_class AS c ON a.attrelid = c.oid
INNER JOIN pg_namespace AS n ON c.relnamespace = n.oid
WHERE
    s.seqtypid <> a.atttypid AND c.relpersistence <> 't'
    AND NOT EXISTS (SELECT 1 FROM pg_depend AS e WHERE e.classid = c.tableoid AND e.objid = c.oid AND e.deptype = 'e')
ORDER BY n.nspname, q.relname
