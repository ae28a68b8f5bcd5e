-- The foreign keys, in the order in which their triggers fire.
SELECT
    0::oid AS group_id,
    c.tableoid AS catalog_oid,
    c.oid AS object_oid
FROM pg_constraint AS c
WHERE c.contype = 'f'
ORDER BY (SELECT min(t.tgname::text) FROM pg_trigger AS t WHERE t.tgconstraint = c.oid), c.oid
