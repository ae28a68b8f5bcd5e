-- The fingerprint of some objects: one line of text per fact, with the transaction that wrote it. The source records the
-- facts that its transaction wrote, and a replica must have them all after it has replayed the statement.
--
-- The caller defines `subject (n, kind, id, has_clock)`. Expressions are printed only for subjects that may have read the
-- clock, because printing one locks the tables that it names.
--
-- A fact must read the same on every major version, and must not name another object that a concurrent transaction
-- could rename. Classes:
--
--   shape   every replica has it
--   detail  a replica with the whole schema has it
--   value   the value of a new column in the existing rows; the table is copied again if it differs
SELECT
    s.n,
    raw.class,
    f.fact,
    raw.written
FROM subject AS s
CROSS JOIN LATERAL (
    SELECT
        'detail' AS class,
        concat_ws(
            ' ', 'relation of kind', c.relkind::text, 'owned by', pg_get_userbyid(c.relowner),
            CASE WHEN c.relkind = 'r' AND c.relpersistence = 'u' THEN 'unlogged' END,
            CASE WHEN c.relrowsecurity THEN 'with row security' END,
            CASE WHEN c.relispartition THEN 'as a partition' END
        ) AS fact,
        CASE
            WHEN c.relispartition THEN pg_get_expr(c.relpartbound, 0)
            WHEN s.has_clock AND c.relkind IN ('v', 'm') THEN pg_get_viewdef(c.oid)
        END AS definition,
        c.xmin AS written
    FROM pg_class AS c
    WHERE s.kind = 'relation' AND c.oid = s.id
    UNION ALL
    SELECT
        'shape' AS class,
        concat_ws(
            ' ', 'column', quote_ident(a.attname),
            CASE WHEN a.atttypid < 10000 THEN format_type(a.atttypid, a.atttypmod) ELSE 'of a defined type' END,
            CASE WHEN a.attnotnull THEN 'not null' END,
            CASE WHEN a.attgenerated <> '' THEN 'generated' END
        ) AS fact,
        NULL AS definition,
        a.xmin AS written
    FROM pg_attribute AS a
    WHERE s.kind = 'relation' AND a.attrelid = s.id AND a.attnum > 0 AND NOT a.attisdropped
    UNION ALL
    SELECT
        'value' AS class,
        concat_ws(' ', quote_ident(a.attname), a.attmissingval::text) AS fact,
        NULL AS definition,
        a.xmin AS written
    FROM pg_attribute AS a
    WHERE s.kind = 'relation' AND a.attrelid = s.id AND a.attnum > 0 AND NOT a.attisdropped
    UNION ALL
    SELECT
        'shape' AS class,
        'default of column ' || quote_ident(a.attname) AS fact,
        CASE WHEN s.has_clock THEN pg_get_expr(d.adbin, d.adrelid) END AS definition,
        d.xmin AS written
    FROM pg_attrdef AS d
    INNER JOIN pg_attribute AS a ON d.adrelid = a.attrelid AND d.adnum = a.attnum
    WHERE s.kind = 'relation' AND d.adrelid = s.id
    UNION ALL
    -- NOT NULL constraints exist from 18 on, and the names of inherited ones differ between versions.
    SELECT
        'detail' AS class,
        concat_ws(
            ' ', 'constraint', quote_ident(k.conname), 'of kind', k.contype::text,
            CASE WHEN NOT k.convalidated THEN 'not valid' END
        ) AS fact,
        CASE WHEN s.has_clock AND k.contype = 'c' THEN pg_get_expr(k.conbin, k.conrelid) END AS definition,
        k.xmin AS written
    FROM pg_constraint AS k
    WHERE
        (s.kind = 'relation' AND k.conrelid = s.id OR s.kind = 'type' AND k.contypid = s.id)
        AND k.contype <> 'n' AND k.conparentid = 0
    UNION ALL
    SELECT
        'detail' AS class,
        concat_ws(' ', CASE WHEN i.indisunique THEN 'unique' END, 'index', quote_ident(c.relname)) AS fact,
        CASE
            WHEN s.has_clock THEN concat(pg_get_expr(i.indexprs, i.indrelid), pg_get_expr(i.indpred, i.indrelid))
        END AS definition,
        c.xmin AS written
    FROM pg_index AS i
    INNER JOIN pg_class AS c ON i.indexrelid = c.oid
    WHERE s.kind = 'relation' AND i.indrelid = s.id AND i.indisvalid
    UNION ALL
    SELECT
        'detail' AS class,
        concat_ws(' ', 'trigger', quote_ident(g.tgname), 'in state', g.tgenabled::text) AS fact,
        CASE WHEN s.has_clock THEN pg_get_triggerdef(g.oid) END AS definition,
        g.xmin AS written
    FROM pg_trigger AS g
    INNER JOIN pg_proc AS p ON g.tgfoid = p.oid
    WHERE
        s.kind = 'relation' AND g.tgrelid = s.id AND NOT g.tgisinternal AND g.tgparentid = 0
        AND p.pronamespace <> 'pgcapture'::regnamespace
    UNION ALL
    SELECT
        'detail' AS class,
        'policy ' || quote_ident(p.polname) AS fact,
        CASE
            WHEN s.has_clock THEN concat(pg_get_expr(p.polqual, p.polrelid), pg_get_expr(p.polwithcheck, p.polrelid))
        END AS definition,
        p.xmin AS written
    FROM pg_policy AS p
    WHERE s.kind = 'relation' AND p.polrelid = s.id
    UNION ALL
    SELECT
        'detail' AS class,
        'rule ' || quote_ident(r.rulename) AS fact,
        pg_get_ruledef(r.oid) AS definition,
        r.xmin AS written
    FROM pg_rewrite AS r
    WHERE s.kind = 'relation' AND s.has_clock AND r.ev_class = s.id AND r.rulename <> '_RETURN'
    UNION ALL
    SELECT
        'detail' AS class,
        'statistics object' AS fact,
        pg_get_expr(x.stxexprs, x.stxrelid) AS definition,
        x.xmin AS written
    FROM pg_statistic_ext AS x
    WHERE s.kind = 'relation' AND s.has_clock AND x.stxrelid = s.id
    UNION ALL
    SELECT
        'detail' AS class,
        'partition key' AS fact,
        pg_get_expr(p.partexprs, p.partrelid) AS definition,
        p.xmin AS written
    FROM pg_partitioned_table AS p
    WHERE s.kind = 'relation' AND s.has_clock AND p.partrelid = s.id
    UNION ALL
    SELECT
        'detail' AS class,
        concat_ws(' ', 'type of kind', t.typtype::text, 'owned by', pg_get_userbyid(t.typowner)) AS fact,
        pg_get_expr(t.typdefaultbin, 0) AS definition,
        t.xmin AS written
    FROM pg_type AS t
    WHERE s.kind = 'type' AND t.oid = s.id
    UNION ALL
    SELECT
        'shape' AS class,
        'label ' || quote_literal(e.enumlabel) AS fact,
        NULL AS definition,
        e.xmin AS written
    FROM pg_enum AS e
    WHERE s.kind = 'type' AND e.enumtypid = s.id
    UNION ALL
    SELECT
        'detail' AS class,
        concat_ws(
            ' ', 'routine with', p.pronargs, 'arguments owned by', pg_get_userbyid(p.proowner),
            CASE WHEN p.prosecdef THEN 'as security definer' END
        ) AS fact,
        CASE
            WHEN s.has_clock THEN concat(pg_get_expr(p.proargdefaults, 0), pg_get_function_sqlbody(p.oid))
        END AS definition,
        p.xmin AS written
    FROM pg_proc AS p
    WHERE s.kind = 'routine' AND p.oid = s.id
) AS raw
-- Versions print expressions differently, but not the dates and times in them. 'now' and 'today' become such constants,
-- also inside an array, a range or a row.
CROSS JOIN LATERAL (
    SELECT raw.fact
    UNION ALL
    SELECT raw.fact || ' with ' || string_agg(m.found[1], ', ')
    FROM regexp_matches(raw.definition, '''(?:[[({][^'']*)?[0-9]{2,}[-:][0-9]{2}[-:][0-9]{2}[^'']*''', 'g') AS m (found)
    HAVING count(*) > 0
) AS f
