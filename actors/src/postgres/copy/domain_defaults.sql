-- The domains over a domain that have no default.
SELECT
    t.tableoid,
    t.oid,
    format('ALTER DOMAIN %I.%I DROP DEFAULT', n.nspname, t.typname) AS correction
FROM pg_type AS t
INNER JOIN pg_type AS b ON t.typbasetype = b.oid AND b.typtype = 'd'
INNER JOIN pg_namespace AS n ON t.typnamespace = n.oid
WHERE
    t.typdefault IS NULL AND n.nspname !~ '^(pg_|(information_schema|pgcapture)$)'
    AND NOT EXISTS (SELECT 1 FROM pg_depend AS e WHERE e.classid = t.tableoid AND e.objid = t.oid AND e.deptype = 'e')
ORDER BY n.nspname, t.typname
