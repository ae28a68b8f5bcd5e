-- Generates the statements that drop and restore the NOT VALID constraints that the old rows of a table may violate. The
-- parameter is the table's OID, or NULL for the constraints of all domains. An inherited constraint is dropped on the table
-- that defines it.
--
-- `role` names the role to run a statement as, and is NULL for the session's role. No owner can add a constraint to a
-- hierarchy with several owners, or in a schema that the owner may not use. `unguarded` names the constraint if a
-- superuser would then evaluate another role's code.
WITH RECURSIVE above (relid, depth) AS (
    SELECT $1::oid, 0 UNION SELECT inhparent, depth + 1 FROM above INNER JOIN pg_inherits ON inhrelid = relid
),
below (relid) AS (
    SELECT relid FROM above UNION SELECT inhrelid FROM below INNER JOIN pg_inherits ON inhparent = relid
),
names AS (
    SELECT conname FROM pg_constraint WHERE conrelid = $1 AND contype IN ('c', 'n') AND NOT convalidated
),
lax AS (
    SELECT k.oid, conname, 'TABLE ' || conrelid::regclass AS target, max(depth) AS depth,
        min((SELECT relowner FROM pg_class WHERE oid = conrelid)) AS owner_id
    FROM pg_constraint AS k INNER JOIN above ON conrelid = relid
    WHERE conislocal AND conname IN (SELECT conname FROM names) GROUP BY 1, 2, 3
    UNION ALL
    SELECT oid, conname, 'DOMAIN ' || contypid::regtype, 0, (SELECT typowner FROM pg_type WHERE oid = contypid)
    FROM pg_constraint
    WHERE contypid <> 0 AND NOT convalidated
        AND ($1 IS NULL OR EXISTS (SELECT 1 FROM pg_attribute WHERE attrelid = $1 AND atttypid >= 16384))
),
kin AS (
    SELECT k.oid, conname, conrelid::regclass AS relation, convalidated, relowner, relnamespace
    FROM pg_constraint AS k INNER JOIN pg_class AS c ON c.oid = conrelid
    WHERE conrelid IN (SELECT relid FROM below) AND conname IN (SELECT conname FROM names)
),
-- Adding a constraint runs the domain checks for its literals. Validating it runs all of it.
seeds AS (
    SELECT oid, NULL::name, 'literals', oid FROM lax
    UNION ALL
    SELECT oid, NULL, 'check', oid FROM kin WHERE convalidated
),
unsafe (id, default_of, authors) AS MATERIALIZED (
    $unsafe
),
hierarchy AS (
    SELECT min(relowner) = max(relowner) AND bool_and(has_schema_privilege(relowner, relnamespace, 'USAGE')) AS has_one_owner
    FROM below INNER JOIN pg_class ON oid = relid
),
steps (step, depth, statement, id, owner_id) AS (
    SELECT 1, -depth, format('ALTER %s DROP CONSTRAINT %I', target, conname), NULL::oid, NULL::oid FROM lax
    UNION ALL
    SELECT 2, depth, format('ALTER %s ADD CONSTRAINT %I %s', target, conname, pg_get_constraintdef(oid)), oid,
        CASE WHEN has_one_owner OR starts_with(target, 'DOMAIN ') THEN owner_id END
    FROM lax, hierarchy
    UNION ALL
    SELECT 3, 0, format('ALTER TABLE %s VALIDATE CONSTRAINT %I', relation, conname), oid, CASE
        WHEN (has_one_owner OR oid IN (SELECT id FROM unsafe)) AND has_schema_privilege(relowner, relnamespace, 'USAGE')
            THEN relowner
    END
    FROM kin, hierarchy WHERE convalidated
    UNION ALL
    SELECT 4, 0, format('COMMENT ON CONSTRAINT %I ON %s IS %L', conname, target, description), NULL, NULL
    FROM (
        SELECT oid, conname, relation::text FROM kin
        UNION ALL
        SELECT oid, conname, target FROM lax WHERE starts_with(target, 'DOMAIN ')
    ) AS k (oid, conname, target)
    INNER JOIN pg_description ON classoid = 'pg_constraint'::regclass AND objoid = k.oid
)
SELECT statement, step = 1 AS is_drop, nullif(o.rolname, current_user) AS role,
    CASE
        WHEN current_setting('is_superuser')::boolean AND o.rolsuper IS NOT FALSE
            AND id IN (SELECT id FROM unsafe WHERE authors <> '{}')
            THEN (pg_identify_object('pg_constraint'::regclass, id, 0)).identity
    END AS unguarded
FROM steps LEFT JOIN pg_roles AS o ON o.oid = owner_id
ORDER BY step, depth
