-- The properties of the tables and sequences of the extension $1 that pg_dump omits if they are altered.
WITH relations AS (
    SELECT c.oid, c.relname, c.relkind, c.relowner, c.relrowsecurity, c.relforcerowsecurity, c.relreplident, e.extowner
    FROM pg_extension AS e
    INNER JOIN pg_depend AS d ON e.oid = d.refobjid AND d.deptype = 'e'
    INNER JOIN pg_class AS c ON d.classid = c.tableoid AND d.objid = c.oid
    WHERE e.extname = $1
)

-- The bootstrap superuser owns the members of a trusted extension.
SELECT format('owner %s of %I', relowner::regrole, relname) AS name FROM relations
WHERE relowner NOT IN (extowner, 10)
UNION
SELECT format('%srow security of %I', CASE WHEN relforcerowsecurity THEN 'forced ' END, relname) AS name FROM relations
WHERE relrowsecurity
UNION
-- A switchover gives a published table without a key its replica identity.
SELECT format('replica identity of %I', r.relname) AS name
FROM relations AS r INNER JOIN pg_index AS i ON r.oid = i.indrelid
WHERE i.indisreplident OR (i.indisprimary AND r.relreplident <> 'd')
UNION
-- The schema of an extension's type differs in a trial installation.
SELECT
    format(
        'column %I.%I %s%s%s', r.relname, a.attname,
        replace(format_type(t.oid, a.atttypmod), t.typnamespace::regnamespace || '.', ''),
        CASE WHEN a.attnotnull THEN ' NOT NULL' END, CASE WHEN a.atthasdef THEN ' with a default' END
    ) AS name
FROM relations AS r
INNER JOIN pg_attribute AS a ON r.oid = a.attrelid AND a.attnum > 0
INNER JOIN pg_type AS t ON a.atttypid = t.oid
WHERE r.relkind IN ('r', 'p')
UNION
SELECT
    format(
        'sequence %I INCREMENT %s MINVALUE %s MAXVALUE %s%s',
        r.relname, s.seqincrement, s.seqmin, s.seqmax, CASE WHEN s.seqcycle THEN ' CYCLE' END
    ) AS name
FROM relations AS r INNER JOIN pg_sequence AS s ON r.oid = s.seqrelid
ORDER BY name
