-- The inherited columns that may have another storage mode or compression method than an ancestor's column.
SELECT
    n.nspname,
    c.relname,
    format(
        'ALTER TABLE ONLY %I.%I ALTER %I SET STORAGE %s, ALTER %3$I SET COMPRESSION %5$s',
        n.nspname, c.relname, a.attname,
        CASE a.attstorage WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' ELSE 'EXTENDED' END,
        CASE a.attcompression WHEN 'p' THEN 'pglz' WHEN 'l' THEN 'lz4' ELSE 'DEFAULT' END
    ) AS correction
FROM pg_class AS c
INNER JOIN pg_attribute AS a ON c.oid = a.attrelid
INNER JOIN pg_namespace AS n ON c.relnamespace = n.oid
WHERE
    c.relkind = 'r' AND NOT c.relispartition AND c.relpersistence <> 't' AND a.attinhcount > 0 AND NOT a.attisdropped
    AND EXISTS (
        SELECT 1 FROM pg_attribute AS p
        WHERE
            p.attrelid IN (SELECT i.inhparent FROM pg_inherits AS i) AND p.attname = a.attname AND p.atttypid = a.atttypid
            AND (p.attstorage <> a.attstorage OR p.attcompression <> a.attcompression)
    )
    AND NOT EXISTS (SELECT 1 FROM pg_depend AS e WHERE e.classid = c.tableoid AND e.objid = c.oid AND e.deptype = 'e')
ORDER BY n.nspname, c.relname, a.attnum
