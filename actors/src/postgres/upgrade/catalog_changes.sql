-- Changes that pg_dump omits: objects added to the system's schemas, and altered objects of PostgreSQL or of an extension.
--
-- An object counts as altered if its catalog row is newer than its installation. initdb installs plpgsql last. A routine
-- whose privileges have changed is left out, because that explains its newer row and pg_dump copies privileges.
WITH initdb AS (
    SELECT xmin::text::bigint AS last_xid FROM pg_language
    WHERE lanname = 'plpgsql' AND oid < 16384
),

objects (classid, objid, schema_oid, written) AS (
    SELECT p.tableoid, p.oid, p.pronamespace, CASE WHEN p.proacl IS NOT DISTINCT FROM i.initprivs THEN p.xmin END
    FROM pg_proc AS p LEFT JOIN pg_init_privs AS i ON p.tableoid = i.classoid AND p.oid = i.objoid
    UNION ALL
    SELECT tableoid, oid, dictnamespace, xmin FROM pg_ts_dict
    UNION ALL
    SELECT c.tableoid, c.oid, c.cfgnamespace, m.xmin
    FROM pg_ts_config AS c LEFT JOIN pg_ts_config_map AS m ON c.oid = m.mapcfg
    UNION ALL
    -- DROP MAPPING writes the dependencies again.
    SELECT c.tableoid, c.oid, c.cfgnamespace, d.xmin
    FROM pg_ts_config AS c INNER JOIN pg_depend AS d ON c.tableoid = d.classid AND c.oid = d.objid
    UNION ALL
    SELECT tableoid, oid, NULL, xmin FROM pg_cast
    UNION ALL
    SELECT tableoid, oid, oprnamespace, NULL FROM pg_operator
    UNION ALL
    SELECT tableoid, oid, typnamespace, NULL FROM pg_type
    WHERE typelem = 0 AND typtype <> 'm'
)

SELECT DISTINCT pg_describe_object(o.classid, o.objid, 0) AS name
FROM objects AS o
LEFT JOIN pg_depend AS d ON o.classid = d.classid AND o.objid = d.objid AND d.deptype = 'e'
LEFT JOIN pg_extension AS e ON d.refobjid = e.oid
WHERE CASE
    WHEN o.objid < 16384 THEN o.written::text::bigint > (SELECT initdb.last_xid FROM initdb)
    WHEN e.oid IS NOT NULL THEN age(o.written) < least(age(e.xmin), age(d.xmin))
    ELSE o.schema_oid IN (to_regnamespace('pg_catalog'), to_regnamespace('information_schema'))
END
UNION
-- Indexes, constraints, triggers, policies, defaults and rules that were added to a table of an extension.
SELECT pg_describe_object(part.classid, part.objid, 0) AS name
FROM pg_extension AS e
INNER JOIN pg_depend AS d ON e.oid = d.refobjid AND d.deptype = 'e'
INNER JOIN pg_class AS c ON d.classid = c.tableoid AND d.objid = c.oid
INNER JOIN pg_depend AS part ON c.tableoid = part.refclassid AND c.oid = part.refobjid AND part.deptype = 'a'
WHERE
    age(part.xmin) < least(age(e.xmin), age(d.xmin))
    AND part.classid = any('{pg_class, pg_constraint, pg_trigger, pg_policy, pg_attrdef, pg_rewrite}'::regclass[])
    AND pg_describe_object(part.classid, part.objid, 0) !~ 'pgcapture_fence'
UNION
-- pg_dump omits the privileges of information_schema. By default, everyone may read all but a few of its views.
SELECT 'the privileges of schema information_schema' AS name
FROM pg_namespace AS n
LEFT JOIN pg_class AS c ON n.oid = c.relnamespace AND c.relkind = 'v' AND c.relname !~ '^(_pg_|transforms$)'
WHERE
    n.nspname = 'information_schema'
    AND NOT (has_schema_privilege('public', n.oid, 'USAGE') AND has_table_privilege('public', c.oid, 'SELECT'))
