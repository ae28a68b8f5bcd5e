-- The objects on which a role can have privileges. `privileges` lists those that a stand-in role can get. A role can use
-- them only if it may also use the schema `gate_id`, unless that is 0. `is_common` marks an object that the server or an
-- extension provides, and that everyone may use at first.
SELECT
    tableoid AS classid, oid AS objid, relname AS name, relnamespace AS schema_id, relowner AS owner_id, relacl AS acl,
    CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END AS kind,
    CASE relkind
        WHEN 'S' THEN '{SELECT, UPDATE, USAGE}'::text[] ELSE '{SELECT, INSERT, UPDATE, DELETE, REFERENCES, TRIGGER}'
    END AS privileges,
    relnamespace AS gate_id, FALSE AS is_common
FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't'
UNION ALL
SELECT tableoid, oid, proname, pronamespace, proowner, proacl, 'ROUTINE', '{EXECUTE}',
    CASE WHEN prosecdef THEN pronamespace ELSE 0 END,
    (oid < 16384 OR EXISTS (SELECT 1 FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e'))
    AND NOT EXISTS (SELECT 1 FROM pg_init_privs WHERE classoid = p.tableoid AND objoid = p.oid)
FROM pg_proc AS p WHERE oid >= 16384 OR proacl IS NOT NULL
UNION ALL
SELECT tableoid, oid, lanname, 0, lanowner, lanacl, 'LANGUAGE', '{USAGE}', 0, TRUE FROM pg_language WHERE lanpltrusted
UNION ALL
-- Arrays and multiranges have the privileges of another type.
SELECT tableoid, oid, typname, typnamespace, typowner, typacl, 'TYPE', '{USAGE}', 0, FALSE FROM pg_type
WHERE oid >= 16384 AND typtype <> 'm' AND typsubscript <> 'array_subscript_handler'::regproc
UNION ALL
SELECT tableoid, oid, nspname, oid, nspowner, nspacl, 'SCHEMA', '{CREATE}', 0, FALSE FROM pg_namespace
WHERE nspname !~ '^(pg_|pgcapture$|information_schema$)'
UNION ALL
SELECT tableoid, oid, '', 0, datdba, datacl, 'DATABASE', '{CREATE}', 0, FALSE FROM pg_database
WHERE datname = current_database()
