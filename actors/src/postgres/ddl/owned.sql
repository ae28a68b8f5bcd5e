-- The objects that have an owner of their own, each with its keyword in `ALTER ... OWNER TO` and the transaction that wrote
-- it last. Indexes, row types, array types and the sequences of columns follow another object and are left out.
-- A multirange type follows its range type only from PostgreSQL 17 on. It is listed there too, for older replicas.
SELECT
    o.classid,
    o.objid,
    o.keyword,
    o.owner_id,
    o.written,
    o.keyword <> 'TYPE' OR current_setting('server_version_num')::int < 170000
    OR o.objid NOT IN (SELECT r.rngmultitypid FROM pg_range AS r) AS is_alterable,
    -- The other roles in the privileges of the object, and of the sequences and types that follow it.
    array(
        SELECT DISTINCT pg_get_userbyid(s.refobjid)::text FROM (
            SELECT o.classid, o.objid
            UNION ALL
            SELECT d.classid, d.objid FROM pg_depend AS d
            WHERE
                d.refclassid = o.classid AND d.refobjid = o.objid AND d.deptype IN ('a', 'i')
                AND (d.classid = 'pg_type'::regclass OR d.objid IN (SELECT q.seqrelid FROM pg_sequence AS q))
        ) AS part
        INNER JOIN pg_shdepend AS s ON part.classid = s.classid AND part.objid = s.objid
        WHERE
            s.deptype = 'a' AND s.dbid = (
                SELECT b.oid FROM pg_database AS b
                WHERE b.datname = current_database()
            )
    ) AS grantees
FROM (
    SELECT
        tableoid AS classid, oid AS objid, relowner AS owner_id, xmin AS written,
        CASE relkind
            WHEN 'v' THEN 'VIEW' WHEN 'm' THEN 'MATERIALIZED VIEW' WHEN 'S' THEN 'SEQUENCE'
            WHEN 'f' THEN 'FOREIGN TABLE' ELSE 'TABLE'
        END AS keyword
    FROM pg_class
    WHERE relkind IN ('r', 'p', 'v', 'm', 'S', 'f') AND relpersistence <> 't'
    UNION ALL
    SELECT tableoid, oid, typowner, xmin, 'TYPE' FROM pg_type
    WHERE typisdefined
    UNION ALL
    SELECT tableoid, oid, proowner, xmin, 'ROUTINE' FROM pg_proc
    UNION ALL
    SELECT tableoid, oid, nspowner, xmin, 'SCHEMA' FROM pg_namespace
    WHERE nspname !~ '^pg_'
    UNION ALL
    SELECT tableoid, oid, collowner, xmin, 'COLLATION' FROM pg_collation
    UNION ALL
    SELECT tableoid, oid, conowner, xmin, 'CONVERSION' FROM pg_conversion
    UNION ALL
    SELECT tableoid, oid, oprowner, xmin, 'OPERATOR' FROM pg_operator
    UNION ALL
    SELECT tableoid, oid, opcowner, xmin, 'OPERATOR CLASS' FROM pg_opclass
    UNION ALL
    SELECT tableoid, oid, opfowner, xmin, 'OPERATOR FAMILY' FROM pg_opfamily
    UNION ALL
    SELECT tableoid, oid, stxowner, xmin, 'STATISTICS' FROM pg_statistic_ext
    UNION ALL
    SELECT tableoid, oid, cfgowner, xmin, 'TEXT SEARCH CONFIGURATION' FROM pg_ts_config
    UNION ALL
    SELECT tableoid, oid, dictowner, xmin, 'TEXT SEARCH DICTIONARY' FROM pg_ts_dict
    UNION ALL
    SELECT tableoid, oid, lanowner, xmin, 'LANGUAGE' FROM pg_language
    UNION ALL
    SELECT tableoid, oid, fdwowner, xmin, 'FOREIGN DATA WRAPPER' FROM pg_foreign_data_wrapper
    UNION ALL
    SELECT tableoid, oid, srvowner, xmin, 'SERVER' FROM pg_foreign_server
) AS o
WHERE
    (o.objid >= 16384 OR o.keyword = 'SCHEMA' AND o.objid = 2200)
    AND NOT EXISTS (
        SELECT 1 FROM pg_depend AS d
        WHERE
            d.classid = o.classid AND d.objid = o.objid AND d.objsubid = 0
            AND (
                d.deptype = 'i' AND o.keyword IN ('TYPE', 'SEQUENCE') OR d.deptype = 'a' AND o.keyword = 'SEQUENCE'
            )
            AND (o.keyword <> 'TYPE' OR o.objid NOT IN (SELECT r.rngmultitypid FROM pg_range AS r))
    )
