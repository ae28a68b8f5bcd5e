-- Lists the objects of roles without special rights that were altered or dropped after the transaction's snapshot, and the
-- indexes and sequences of all roles that were renamed or dropped.
--
-- pg_dump reads most of the catalog in the snapshot, but the server prints names, routines and triggers as they are now.
-- A row that another transaction has replaced or deleted has that transaction in `xmax`, even if the change was undone.
SELECT classid, objid, format('%s %I', kind, name) AS description
FROM (
    SELECT tableoid, oid, xmax, proowner, pronamespace, 'routine', proname FROM pg_proc
    UNION ALL
    SELECT tableoid, oid, xmax, typowner, typnamespace, 'type', typname FROM pg_type
    UNION ALL
    SELECT tableoid, oid, xmax, oprowner, oprnamespace, 'operator', oprname FROM pg_operator
    UNION ALL
    SELECT tableoid, oid, xmax, nspowner, oid, 'schema', nspname FROM pg_namespace
    UNION ALL
    SELECT c.tableoid, c.oid, part.replaced_by, relowner, relnamespace, 'relation', relname
    FROM pg_class AS c INNER JOIN (
        SELECT attrelid, xmax FROM pg_attribute UNION ALL SELECT tgrelid, xmax FROM pg_trigger
    ) AS part (relid, replaced_by) ON part.relid = c.oid
    WHERE relkind NOT IN ('i', 'I', 'S')
) AS object (classid, objid, replaced_by, owner_id, schema_id, kind, name)
WHERE age(replaced_by) <= (SELECT age(pg_snapshot_xmin(pg_current_snapshot())::xid))
    AND owner_id IN (SELECT oid FROM pg_roles WHERE NOT rolsuper)
    AND schema_id IN (SELECT oid FROM pg_namespace WHERE nspname !~ '^(pgcapture$|pg_)')
UNION ALL
-- The replica would get such an index under its new name, and then replay the statement too.
SELECT tableoid, oid, format('relation %I', relname)
FROM pg_class
WHERE CASE WHEN relkind IN ('i', 'I', 'S') AND xmax::text <> '0'
        THEN (pg_identify_object_as_address(tableoid, oid, 0)).object_names[2] IS DISTINCT FROM relname::text END
    AND relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname !~ '^(pgcapture$|pg_)')
