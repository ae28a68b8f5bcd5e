-- Returns a template for each table whose columns a plain restore may put in another order. The placeholder is true if a
-- generated column of a child must also be generated in its parent, as from PostgreSQL 16 on.
--
-- A template has no constraints or defaults, which the table would keep. Its columns agree with those of the other
-- parents in everything that PostgreSQL compares.
WITH children AS (
    SELECT c.oid, format('%I.%I', nspname, relname) AS name, format('%I.pgcapture_template_%s', nspname, c.oid) AS template,
        count(*) AS parent_count
    FROM pg_inherits INNER JOIN pg_class AS c ON c.oid = inhrelid INNER JOIN pg_namespace AS n ON n.oid = relnamespace
    WHERE NOT relispartition AND relpersistence <> 't'
    GROUP BY c.oid, nspname, relname
)
SELECT name, template, format('CREATE TABLE %s (%s)', template, string_agg(concat(
    quote_ident(a.attname), ' ', format_type(a.atttypid, a.atttypmod),
    ' COLLATE ' || nullif(a.attcollation, typcollation)::regcollation,
    ' GENERATED ALWAYS AS (' || pg_get_expr(adbin, adrelid) || ') '
    || CASE coalesce(p.attgenerated, a.attgenerated) WHEN 's' THEN 'STORED' ELSE 'VIRTUAL' END
), ', ' ORDER BY a.attnum)) || coalesce(format('; ALTER TABLE %s ', template) || string_agg(
    format('ALTER %I SET STORAGE ', a.attname) || CASE nullif(p.attstorage, typstorage)
        WHEN 'p' THEN 'PLAIN' WHEN 'e' THEN 'EXTERNAL' WHEN 'm' THEN 'MAIN' WHEN 'x' THEN 'EXTENDED'
    END, ', ' ORDER BY a.attnum
), '') AS definition
FROM children AS c
INNER JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
INNER JOIN pg_type AS t ON t.oid = a.atttypid
LEFT JOIN LATERAL (
    SELECT inhseqno, attrelid, attnum, attstorage, attgenerated
    FROM pg_inherits INNER JOIN pg_attribute ON attrelid = inhparent AND attname = a.attname
    WHERE inhrelid = c.oid ORDER BY inhseqno LIMIT 1
) AS p ON TRUE
LEFT JOIN pg_attrdef ON adrelid = coalesce(p.attrelid, a.attrelid) AND adnum = coalesce(p.attnum, a.attnum)
    AND coalesce(p.attgenerated <> '', a.attgenerated <> '' AND $generated_must_match)
GROUP BY name, template, parent_count
-- pg_dump does not promise to keep the order of several parents.
HAVING parent_count > 1 OR array_agg(a.attnum ORDER BY a.attnum) <> array_agg(a.attnum ORDER BY p.attnum, a.attnum)
