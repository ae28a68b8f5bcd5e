-- The fields of the engine's `apply::encoding::Dependents`. $1 has the OIDs of the copied tables, and $2 is true if the
-- replica gets the whole schema.
WITH relation AS (
    SELECT
        c.oid,
        c.relname,
        c.relnamespace,
        c.relispartition
    FROM pg_class AS c
    WHERE
        c.oid >= 16384 AND c.relpersistence <> 't'
        AND ($2 OR c.oid = any($1) OR pg_partition_root(c.oid)::oid = any($1))
),

field AS (
    SELECT
        a.attrelid,
        a.attnum,
        a.attname,
        a.atttypid,
        a.attgenerated
    FROM pg_attribute AS a
    INNER JOIN relation AS r ON a.attrelid = r.oid
    WHERE a.attnum > 0 AND NOT a.attisdropped AND NOT r.relispartition
),

used (label) AS (
    SELECT relname FROM relation
    UNION
    SELECT attname FROM field
    UNION
    SELECT n.nspname FROM pg_namespace AS n
    WHERE $2 OR n.oid IN (SELECT r.relnamespace FROM relation AS r)
    UNION
    SELECT e.enumlabel FROM pg_enum AS e
    WHERE $2 OR e.enumtypid IN (SELECT f.atttypid FROM field AS f)
    UNION
    SELECT typname FROM pg_type
    WHERE $2 AND oid >= 16384 AND typcategory <> 'A'
    UNION
    SELECT proname FROM pg_proc
    WHERE $2 AND oid >= 16384
    UNION
    SELECT conname FROM pg_constraint
    WHERE $2 AND oid >= 16384
)

SELECT
    ARRAY(
        SELECT quote_ident(label) FROM used
        WHERE length(convert_to(label, 'UTF8')) > 63
        ORDER BY label
    ) AS long_names,
    ARRAY(
        SELECT format('%s.%I', f.attrelid::regclass, f.attname)
        FROM field AS f
        INNER JOIN pg_attrdef AS d ON f.attrelid = d.adrelid AND f.attnum = d.adnum
        WHERE
            f.attgenerated <> ''
            AND pg_get_expr(d.adbin, d.adrelid) ~ '(md5|digest|hmac|_length|hash[a-z]*|send)[(]|::bytea'
        ORDER BY f.attrelid, f.attnum
    ) AS generated_columns,
    ARRAY(
        SELECT p.partrelid::regclass::text
        FROM pg_partitioned_table AS p
        INNER JOIN relation AS r ON p.partrelid = r.oid
        -- Only types of text have a collation.
        WHERE p.partstrat = 'h' AND 0 <> any(p.partcollation)
        ORDER BY p.partrelid
    ) AS hashed_tables,
    $2 AND EXISTS (
        SELECT FROM pg_roles
        WHERE rolcanlogin AND rolname ~ '[^ -~]'
    ) AS has_login_names
