-- Selects the seeds from which code can be reached that a role without special rights has chosen. The enclosing query
-- defines `seeds`. Their first two columns are passed through. `authors` lists the owners of the objects on the way to
-- the code, in order and without superusers. `is_dynamic` marks a function that can run SQL which it computes, for example from
-- a row's values. Its caller then controls the code too. That gains nothing if the function is SECURITY DEFINER.
--
-- pg_depend omits built-in functions, some of which run queries or change settings. So the query reads the stored
-- expressions. Operator classes, base types and C functions are trusted, because only a superuser can create them.
--
-- `graph` has a row without an origin for each object, and a row for each reference between two objects. Each object is thus
-- examined once, however many seeds reach it.
WITH RECURSIVE graph (origin_kind, origin_id, kind, id) AS (
    SELECT NULL::text, NULL::oid, kind, id FROM seeds AS s (subject, default_of, kind, id)
    UNION
    SELECT edge.* FROM graph AS r, LATERAL (
        SELECT NULL::text, NULL::oid, kind, id WHERE origin_kind IS NOT NULL
        UNION ALL
        SELECT r.kind, r.id, step.* FROM (
            -- This last step adds the function's owner to the authors.
            SELECT 'call', id WHERE kind = 'function'
            UNION ALL
            -- Parsing a constraint runs only the checks of the domains in its array, composite and range literals.
            SELECT 'type', t.oid FROM pg_constraint AS k,
                regexp_matches(conbin::text, ':consttype (\d{5,10})\M', 'g') AS hit, pg_type AS t
            WHERE kind = 'literals' AND k.oid = id AND t.oid = hit[1]::oid AND (typtype NOT IN ('b', 'e') OR typelem <> 0)
            UNION ALL
            -- A query that reads a relation also runs the query of a view, and reads the inheriting tables.
            SELECT CASE relkind WHEN 'v' THEN 'query' ELSE 'relation' END, oid FROM pg_class
            WHERE kind = 'read' AND id >= 16384 AND oid = id
            UNION ALL
            SELECT 'read', inhrelid FROM pg_inherits WHERE kind = 'read' AND inhparent = id
            UNION ALL
            SELECT 'policies', id WHERE kind = 'read'
            UNION ALL
            -- The catalog describes the bodies of these routines.
            SELECT CASE refclassid WHEN p.tableoid THEN 'function' ELSE 'read' END, refobjid
            FROM pg_proc AS p INNER JOIN pg_depend ON classid = p.tableoid AND objid = p.oid
            WHERE kind = 'function' AND id >= 16384 AND p.oid = id AND (prokind = 'a' OR prosqlbody IS NOT NULL)
                AND refclassid IN (p.tableoid, 'pg_class'::regclass)
            UNION ALL
            -- A string body of a superuser, or of its stand-in, can name another role's object: with its schema, or through the
            -- function's own path.
            SELECT named.* FROM pg_proc AS p
            INNER JOIN pg_roles AS o ON o.oid = proowner AND (rolsuper OR starts_with(rolname, 'pgcapture_'))
            CROSS JOIN LATERAL (
                SELECT ARRAY(
                    SELECT coalesce(substring(word FROM '^"(.*)"$'), lower(word COLLATE "C"))::name FROM unnest(hit) AS word
                )
                FROM regexp_matches(
                    -- A comment can separate the parts of a name, but its delimiters can also occur in a literal.
                    concat_ws(' ', prosrc, regexp_replace(prosrc, '--[^\n]*|/[*](?:[^*]|[*]+[^*/])*[*]+/', ' ', 'g')),
                    '(?:("[^"]+"|[\w$]+)\s*[.]\s*)?("[^"]+"|[\w$]+|[-+*/<>=~!@#%^&|`?]+)', 'g'
                ) AS hit GROUP BY hit
            ) AS parsed (names)
            INNER JOIN pg_namespace AS n ON nspname = names[1] OR names[1] IS NULL AND quote_ident(nspname) IN (
                SELECT regexp_split_to_table(substring(setting FROM '^search_path=(.*)'), ', ') FROM unnest(proconfig) AS setting
            )
            CROSS JOIN LATERAL (
                SELECT 'function', oid FROM pg_proc WHERE proname = names[2] AND pronamespace = n.oid
                UNION ALL
                SELECT 'operator', oid FROM pg_operator WHERE oprname = names[2] AND oprnamespace = n.oid
                UNION ALL
                SELECT 'type', oid FROM pg_type WHERE typname = names[2] AND typnamespace = n.oid
                UNION ALL
                SELECT 'read', oid FROM pg_class WHERE relname = names[2] AND relnamespace = n.oid
            ) AS named (kind, id)
            WHERE r.kind = 'function' AND r.id >= 16384 AND p.oid = r.id AND named.id >= 16384
            UNION ALL
            -- A body does not name the types of the functions that it calls. The casts of an extension are mostly C functions,
            -- and would lead to all of its types.
            SELECT 'type', part FROM pg_proc AS p INNER JOIN pg_language AS l ON l.oid = prolang,
                unnest(prorettype || coalesce(proallargtypes, proargtypes::oid[])) AS part
            WHERE kind = 'function' AND id >= 16384 AND p.oid = id AND lanname NOT IN ('c', 'internal') AND part >= 16384
            UNION ALL
            SELECT 'relation', inhrelid FROM pg_inherits INNER JOIN pg_class AS c ON c.oid = inhrelid
            WHERE kind = 'relation' AND inhparent = id AND relispartition
            UNION ALL
            SELECT 'parent', inhparent FROM pg_inherits WHERE kind IN ('relation', 'parent') AND inhrelid = id
            UNION ALL
            SELECT 'type', atttypid FROM pg_attribute WHERE kind = 'relation' AND attrelid = id AND atttypid >= 16384
            UNION ALL
            SELECT 'type', part FROM pg_type AS t, unnest(
                ARRAY[typbasetype, typelem] || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid)
            ) AS part
            WHERE kind = 'type' AND t.oid = id AND part >= 16384
            UNION ALL
            SELECT part.* FROM pg_range,
                LATERAL (VALUES ('type', rngtypid), ('type', rngsubtype), ('function', rngsubdiff::oid)) AS part
            WHERE kind = 'type' AND id >= 16384 AND id IN (rngtypid, rngmultitypid)
            UNION ALL
            SELECT 'function', castfunc FROM pg_cast WHERE kind = 'type' AND id >= 16384 AND id IN (castsource, casttarget)
            UNION ALL
            -- The planner may replace an operator by its negator or commutator.
            SELECT part.* FROM pg_operator AS o,
                LATERAL (VALUES ('function', oprcode::oid), ('operator', oprnegate), ('operator', oprcom)) AS part
            WHERE kind = 'operator' AND o.oid = id
            UNION ALL
            SELECT CASE
                WHEN hit[1] ~ 'typ' THEN 'type' WHEN hit[1] = 'opno' THEN 'operator' WHEN hit[1] = 'relid' THEN 'read'
                ELSE 'function'
            END, hit[2]::oid
            FROM (
                SELECT conbin::text FROM pg_constraint WHERE kind = 'relation' AND conrelid = id
                UNION ALL
                SELECT concat(indexprs, indpred) FROM pg_index WHERE kind = 'relation' AND indrelid = id
                UNION ALL
                SELECT stxexprs::text FROM pg_statistic_ext WHERE kind = 'relation' AND stxrelid = id
                UNION ALL
                SELECT adbin::text FROM pg_attrdef INNER JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
                WHERE kind = 'relation' AND adrelid = id AND attgenerated <> ''
                UNION ALL
                SELECT partexprs::text FROM pg_partitioned_table WHERE kind IN ('relation', 'parent') AND partrelid = id
                UNION ALL
                SELECT conbin::text FROM pg_constraint WHERE kind = 'type' AND contypid = id AND id >= 16384
                UNION ALL
                SELECT adbin::text FROM pg_attrdef WHERE kind = 'default' AND oid = id
                UNION ALL
                SELECT proargdefaults::text FROM pg_proc WHERE kind = 'function' AND id >= 16384 AND oid = id
                UNION ALL
                SELECT typdefaultbin::text FROM pg_type WHERE kind = 'domain default' AND oid = id
                UNION ALL
                SELECT conbin::text FROM pg_constraint WHERE kind = 'check' AND oid = id
                UNION ALL
                SELECT ev_action::text FROM pg_rewrite WHERE kind = 'query' AND ev_class = id AND ev_type = '1'
                UNION ALL
                SELECT polqual::text FROM pg_policy WHERE kind = 'policies' AND polrelid = id
            ) AS expression (tree),
                -- JSON_OBJECT and its like apply a type's cast to json, as to_json does.
                regexp_matches(
                    replace(tree, '{JSONCONSTRUCTOREXPR', ':funcid ' || 'to_json(anyelement)'::regprocedure::oid),
                    ':(funcid|aggfnoid|winfnoid|opno|relid|\w*typ\w*) (\d{1,10})\M', 'g'
                ) AS hit
            WHERE hit[2]::bigint <= 4294967295
        ) AS step WHERE origin_kind IS NULL
    ) AS edge
),
reached (subject, default_of, kind, id, authors) AS (
    SELECT *, '{}'::oid[] FROM seeds
    UNION
    SELECT r.subject, r.default_of, step.kind, step.id, r.authors || ARRAY(
        SELECT oid FROM pg_roles WHERE r.id >= 16384 AND NOT rolsuper AND NOT oid = ANY(r.authors) AND oid = CASE
            WHEN r.kind IN ('relation', 'parent', 'read') THEN (SELECT relowner FROM pg_class WHERE oid = r.id)
            WHEN r.kind IN ('type', 'domain default') THEN (SELECT typowner FROM pg_type WHERE oid = r.id)
            WHEN r.kind IN ('check', 'literals') THEN (
                SELECT coalesce(relowner, typowner) FROM pg_constraint AS k
                LEFT JOIN pg_class AS c ON c.oid = conrelid LEFT JOIN pg_type AS t ON t.oid = contypid WHERE k.oid = r.id
            )
            WHEN r.kind = 'function' THEN (SELECT proowner FROM pg_proc WHERE oid = r.id)
            WHEN r.kind = 'operator' THEN (SELECT oprowner FROM pg_operator WHERE oid = r.id)
        END
    )
    FROM reached AS r INNER JOIN graph AS step ON origin_kind = r.kind AND origin_id = r.id
    -- Row security applies to a superuser only through another role's view.
    WHERE step.kind <> 'policies' OR r.authors <> '{}'
)
-- Harmless are immutable functions that are built in or written in C, and the built-in functions of the current time and
-- time zone. The exception is satisfies_hash_partition, which evaluates the partition key of any table.
SELECT subject, default_of, authors, (
    -- The source of a compiled function is its symbol.
    SELECT NOT prosecdef AND concat_ws(' ', prosrc, ARRAY(
        SELECT f.prosrc FROM regexp_matches(p.prosqlbody::text, ':funcid (\d{1,4})\M', 'g') AS hit
        INNER JOIN pg_proc AS f ON f.oid = hit[1]::oid
    )) ~* ('\mexecute\M|spi_(exec|query|prepare)|(plpy|plv8)[.](prepare|cursor)|_to_xml'
        || '|\m(ts_stat|ts_rewrite|tsquery_rewrite_query|dblink|crosstab|connectby|xpath_table)')
    FROM pg_proc AS p WHERE p.oid = id
) AS is_dynamic
FROM reached
WHERE kind = 'call' AND (
    SELECT CASE provolatile
        WHEN 'i' THEN p.oid >= 16384 AND lanname NOT IN ('c', 'internal') OR proname = 'satisfies_hash_partition'
        WHEN 's' THEN p.oid >= 16384 OR proname ~ '^pg_'
            OR array_position(prorettype || proargtypes::oid[], 'timestamptz'::regtype::oid) IS NULL
        ELSE TRUE
    END
    FROM pg_proc AS p INNER JOIN pg_language AS l ON l.oid = prolang WHERE p.oid = id
)
