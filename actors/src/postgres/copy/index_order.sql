-- The archive entries of all indexes, in the order in which they must be created: oldest first, except that an index
-- which a foreign key uses precedes the other indexes that it could use. The keys of primary_key_references.sql need no
-- such exception.
WITH indexes AS (
    SELECT
        i.indrelid,
        i.indexrelid,
        i.indisunique AND i.indimmediate AND i.indpred IS NULL AS is_key,
        array(
            SELECT a.attnum FROM unnest((i.indkey::int2[])[0:i.indnkeyatts - 1]) AS a (attnum)
            ORDER BY a.attnum
        ) AS attnums,
        i.indexrelid IN (
            SELECT f.conindid FROM pg_constraint AS f
            LEFT JOIN pg_constraint AS p ON f.conindid = p.conindid AND f.confkey = p.conkey AND p.contype = 'p'
            WHERE f.contype = 'f' AND p.oid IS NULL
        ) AS is_referenced
    FROM pg_index AS i
    -- pg_dump can postpone a function with a BEGIN ATOMIC body, so an index that calls one must stay where it is.
    WHERE NOT EXISTS (
        SELECT 1 FROM pg_depend AS d
        INNER JOIN pg_proc AS p ON d.refclassid = p.tableoid AND d.refobjid = p.oid
        WHERE d.classid = 'pg_class'::regclass AND d.objid = i.indexrelid AND p.prosqlbody IS NOT NULL
    )
)

SELECT
    i.indrelid AS group_id,
    coalesce(c.tableoid, 'pg_class'::regclass::oid) AS catalog_oid,
    coalesce(c.oid, i.indexrelid) AS object_oid
FROM indexes AS i
LEFT JOIN pg_constraint AS c ON i.indexrelid = c.conindid AND c.contype IN ('p', 'u', 'x')
ORDER BY
    CASE
        WHEN i.is_referenced THEN min(i.indexrelid) OVER (PARTITION BY i.indrelid, i.is_key, i.attnums)
        ELSE i.indexrelid
    END,
    NOT i.is_referenced,
    i.indexrelid
