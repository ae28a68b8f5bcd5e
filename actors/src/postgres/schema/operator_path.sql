-- Adds the schemas in which an extension defines `=` to the search path, until the end of the transaction.
--
-- IS DISTINCT FROM, NULLIF, CASE, JOIN ... USING and comparisons of rows cannot name their operators' schemas. Without this
-- path, PostgreSQL would reject them for `ltree`, and compare `citext` values as `text`. A schema is left out if one of its
-- routines or operators could be chosen instead of a built-in one.
WITH candidates AS (
    SELECT DISTINCT o.oprnamespace AS schema_id
    FROM pg_catalog.pg_operator AS o
    WHERE o.oprname = '=' AND o.oid >= 16384 AND o.oprnamespace <> 'pg_catalog'::regnamespace
),

overloads (classid, objid, schema_id, owner_id) AS (
    SELECT p.tableoid, p.oid, p.pronamespace, p.proowner FROM pg_catalog.pg_proc AS p
    WHERE p.oid >= 16384 AND (
        -- A built-in routine with the same signature hides it. The result is NULL if none has its name.
        SELECT bool_and(b.proargtypes <> p.proargtypes OR p.provariadic <> 0 OR p.pronargdefaults > 0)
        FROM pg_catalog.pg_proc AS b
        WHERE b.proname = p.proname AND b.pronamespace = 'pg_catalog'::regnamespace
    )
    UNION ALL
    SELECT o.tableoid, o.oid, o.oprnamespace, o.oprowner FROM pg_catalog.pg_operator AS o
    WHERE o.oid >= 16384
)

SELECT set_config(
    'search_path', concat_ws(', ', 'pg_catalog', string_agg(c.schema_id::regnamespace::text, ', '), 'pg_temp'), true
) AS search_path
FROM candidates AS c
WHERE
    NOT EXISTS (
        SELECT 1 FROM overloads AS v
        WHERE v.schema_id = c.schema_id AND NOT EXISTS (
            SELECT 1 FROM pg_catalog.pg_depend AS d
            INNER JOIN pg_catalog.pg_roles AS r ON v.owner_id = r.oid
            WHERE
                d.classid = v.classid AND d.objid = v.objid AND d.deptype = 'e'
                -- An extension's owner can add its own routines to it. A managed service's administrator has CREATEROLE.
                AND (
                    pg_has_role(r.oid, session_user, 'MEMBER')
                    OR r.rolcreaterole AND NOT (SELECT u.rolsuper FROM pg_catalog.pg_roles AS u WHERE u.rolname = session_user)
                )
        )
    )
    -- The operators of an extension such as intarray fit built-in types better than the polymorphic built-in ones.
    AND NOT EXISTS (
        SELECT 1 FROM pg_catalog.pg_operator AS o
        INNER JOIN pg_catalog.pg_operator AS b ON o.oprname = b.oprname AND b.oid < 16384
        INNER JOIN pg_catalog.pg_type AS t ON b.oprleft = t.oid AND t.typtype = 'p'
        WHERE o.oprnamespace = c.schema_id AND o.oprleft < 16384 AND o.oprright < 16384
    )
