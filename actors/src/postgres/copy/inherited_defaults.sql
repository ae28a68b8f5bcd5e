-- The inherited columns that have no default, although a table above them has one.
WITH RECURSIVE below (relid, column_name) AS (
    SELECT i.inhrelid, a.attname FROM pg_inherits AS i INNER JOIN pg_attribute AS a ON i.inhparent = a.attrelid
    WHERE a.atthasdef
    UNION
    SELECT i.inhrelid, b.column_name FROM below AS b INNER JOIN pg_inherits AS i ON b.relid = i.inhparent
)

SELECT n.nspname, c.relname, format('ALTER TABLE ONLY %I.%I ALTER %I DROP DEFAULT', n.nspname, c.relname, a.attname) AS correction
FROM below AS b
INNER JOIN pg_attribute AS a ON b.relid = a.attrelid AND b.column_name = a.attname
INNER JOIN pg_class AS c ON b.relid = c.oid
INNER JOIN pg_namespace AS n ON c.relnamespace = n.oid
WHERE NOT a.atthasdef AND a.attidentity = '' AND NOT c.relispartition AND c.relpersistence <> 't'
ORDER BY n.nspname, c.relname, a.attname
