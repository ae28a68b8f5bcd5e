-- Lists the entries of a pg_dump archive that can evaluate code that a role without special rights has chosen. Returns the
-- owner of each, the roles that control the code, and the privileges that its statements require.
--
-- A definition evaluates code in two ways:
--
-- - Parsing a literal of an array, composite or range type runs the checks of the domains in it. `trees` has the literals.
-- - A statement that creates, attaches, indexes or validates a table simplifies or runs the expressions of that table.
--   `subjects` has those tables, and the types whose checks the statement runs in another way.
WITH RECURSIVE entries (classid, objid, host, trees, subjects) AS (
    -- `host` is the relation whose owner may run the entry. Class 0 is the entry that attaches the object to its parent.
    SELECT tableoid, oid, oid,
        concat(
            (SELECT string_agg(adbin::text, '') FROM pg_attrdef WHERE adrelid = c.oid),
            (SELECT string_agg(conbin::text, '') FROM pg_constraint WHERE conrelid = c.oid),
            (SELECT ev_action FROM pg_rewrite WHERE ev_class = c.oid AND rulename = '_RETURN')
        ),
        -- The template of column_order.sql repeats the generated columns of the parents.
        ARRAY(
            SELECT inhparent FROM pg_inherits INNER JOIN pg_attribute ON attrelid = inhparent
            WHERE inhrelid = c.oid AND NOT relispartition AND attgenerated <> ''
        ) || CASE
            WHEN relkind IN ('r', 'p') THEN ARRAY[oid]
            -- Only a superuser may set the options of some foreign tables, so they are guarded only if they must be.
            WHEN EXISTS (SELECT 1 FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '') THEN ARRAY[oid]
        END
    FROM pg_class AS c WHERE oid >= 16384 AND relkind IN ('r', 'p', 'f', 'v', 'm')
    UNION ALL
    SELECT 'pg_class'::regclass, indexrelid, indrelid, NULL, ARRAY[indrelid] FROM pg_index WHERE indexrelid >= 16384
    UNION ALL
    SELECT 0, inhrelid, coalesce(indrelid, inhparent), NULL, ARRAY[coalesce(indrelid, inhparent)]
    FROM pg_inherits INNER JOIN pg_class AS c ON c.oid = inhrelid LEFT JOIN pg_index ON indexrelid = inhparent
    WHERE relispartition
    UNION ALL
    SELECT tableoid, oid, conrelid, conbin::text,
        CASE WHEN convalidated OR contype <> 'c' THEN ARRAY[conrelid, confrelid, contypid] END
    FROM pg_constraint WHERE oid >= 16384 AND (contype <> 'n' OR NOT convalidated)
    UNION ALL
    SELECT t.tableoid, t.oid, tgrelid, tgqual::text, CASE WHEN relkind = 'p' THEN ARRAY[tgrelid] END
    FROM pg_trigger AS t INNER JOIN pg_class AS c ON c.oid = tgrelid WHERE NOT tgisinternal
    UNION ALL
    SELECT tableoid, oid, adrelid, adbin::text, NULL FROM pg_attrdef
    UNION ALL
    SELECT tableoid, oid, stxrelid, stxexprs::text, NULL FROM pg_statistic_ext
    UNION ALL
    SELECT tableoid, oid, polrelid, concat(polqual, polwithcheck), NULL FROM pg_policy
    UNION ALL
    SELECT tableoid, oid, ev_class, concat(ev_qual, ev_action), NULL FROM pg_rewrite WHERE oid >= 16384
    UNION ALL
    SELECT tableoid, oid, 0,
        concat(typdefaultbin, (SELECT string_agg(conbin::text, '') FROM pg_constraint WHERE contypid = t.oid)), NULL
    FROM pg_type AS t WHERE oid >= 16384 AND typtype = 'd'
    UNION ALL
    SELECT p.tableoid, oid, 0, concat(proargdefaults, prosqlbody),
        CASE WHEN coalesce(agginitval, aggminitval) IS NOT NULL THEN ARRAY[aggtranstype, aggmtranstype] END
    FROM pg_proc AS p LEFT JOIN pg_aggregate ON aggfnoid = oid WHERE oid >= 16384
),
uses (classid, objid, host, id) AS (
    SELECT classid, objid, host, id FROM entries, unnest(subjects) AS id WHERE id >= 16384
    UNION ALL
    SELECT classid, objid, host, t.oid FROM entries, regexp_matches(trees, ':consttype (\d{5,10})\M', 'g') AS hit, pg_type AS t
    WHERE t.oid::bigint = hit[1]::bigint AND (typtype NOT IN ('b', 'e') OR typelem <> 0)
),
seeds AS (
    SELECT oid, NULL::name, 'relation', oid FROM pg_class WHERE oid IN (SELECT id FROM uses)
    UNION ALL
    SELECT oid, NULL, 'type', oid FROM pg_type WHERE oid IN (SELECT id FROM uses)
),
unsafe (id, default_of, authors) AS MATERIALIZED (
    $unsafe
),
guarded AS MATERIALIZED (
    SELECT classid, objid, host, k.contype, k.conindid, k.conkey, k.confrelid, k.confkey,
        coalesce(c.tableoid, t.tableoid, p.tableoid) AS host_class, coalesce(c.oid, t.oid, p.oid) AS host_id,
        coalesce(relowner, typowner, proowner) AS owner_id, authors
    FROM (
        SELECT classid, objid, host, array_remove(array_agg(DISTINCT author), NULL) AS authors
        FROM uses INNER JOIN unsafe USING (id) LEFT JOIN unnest(authors) AS author ON TRUE GROUP BY classid, objid, host
    ) AS found
    LEFT JOIN pg_class AS c ON c.oid = host
    LEFT JOIN pg_constraint AS k ON k.tableoid = classid AND k.oid = objid
    LEFT JOIN pg_type AS t ON t.oid = CASE WHEN classid = 'pg_type'::regclass THEN objid ELSE contypid END
    LEFT JOIN pg_proc AS p ON p.tableoid = classid AND p.oid = objid
    WHERE coalesce(relnamespace, typnamespace, pronamespace) IN (
        SELECT oid FROM pg_namespace WHERE nspname !~ '^(pgcapture$|pg_)'
    )
)
SELECT classid, objid, pg_get_userbyid(owner_id) AS owner_name, host_class, host_id, authors,
    (
        SELECT format('%I.%I', nspname, relname) FROM pg_class AS c INNER JOIN pg_namespace AS n ON n.oid = relnamespace
        WHERE classid = 0 AND c.oid = objid
    ) AS attached,
    (
        -- OFFSET keeps the planner from scanning a whole catalog for each entry.
        -- noqa: disable=AM09
        WITH RECURSIVE owned (catalog, id) AS (
            SELECT host_class, host_id
            UNION
            SELECT host_class, inhparent FROM pg_inherits INNER JOIN pg_class AS c ON c.oid = inhrelid
            WHERE classid = host_class AND inhrelid = objid AND NOT relispartition
            UNION
            SELECT host_class, objid FROM pg_inherits WHERE classid = 0 AND inhrelid = objid AND inhparent = host
        ),
        -- A foreign key and a trigger also apply to partitions, which may have other owners.
        reached (root, columns, id) AS (
            SELECT root, columns, root FROM (VALUES (host, conkey), (confrelid, confkey)) AS v (root, columns)
            WHERE contype = 'f' OR classid = 'pg_trigger'::regclass
            UNION ALL
            SELECT root, columns, inhrelid FROM reached, LATERAL (
                SELECT inhrelid FROM pg_inherits INNER JOIN pg_class AS c ON c.oid = inhrelid
                WHERE inhparent = id AND relispartition OFFSET 0
            ) AS i
        ),
        objects (catalog, id) AS (
            SELECT * FROM owned
            UNION
            SELECT host_class, id FROM reached WHERE id IS NOT NULL
            UNION
            SELECT CASE classid WHEN 0 THEN host_class ELSE classid END, objid
        ),
        parts (catalog, id) AS (
            SELECT * FROM objects
            UNION
            SELECT part.* FROM objects, LATERAL (
                SELECT classid, objid FROM pg_depend WHERE refclassid = catalog AND refobjid = id AND deptype IN ('a', 'i')
                    AND NOT EXISTS (SELECT 1 FROM pg_inherits WHERE inhrelid = objid AND inhparent = id)
                OFFSET 0
            ) AS part
        ),
        used (catalog, id) AS (
            SELECT DISTINCT refclassid, refobjid
            FROM parts, LATERAL (SELECT * FROM pg_depend WHERE classid = catalog AND objid = id OFFSET 0) AS d
        ),
        needs (privilege, kind, name, attname) AS (
            SELECT 'OWNER',
                CASE catalog WHEN 'pg_class'::regclass THEN 'TABLE' WHEN 'pg_type'::regclass THEN 'DOMAIN' ELSE 'ROUTINE' END,
                identity, NULL::name
            FROM owned, pg_identify_object(catalog, id, 0)
            UNION
            SELECT 'OWNER', 'STATISTICS', identity, NULL FROM pg_identify_object(nullif(classid, 0), objid, 0)
            WHERE classid = 'pg_statistic_ext'::regclass
            UNION
            SELECT privilege, 'SCHEMA', schema, NULL
            FROM objects, pg_identify_object(catalog, id, 0), unnest('{USAGE, CREATE}'::text[]) AS privilege
            UNION
            SELECT 'USAGE', 'SCHEMA', schema, NULL FROM used, pg_identify_object(catalog, id, 0)
            UNION
            SELECT 'USAGE', CASE catalog WHEN 'pg_type'::regclass THEN 'TYPE' ELSE 'FOREIGN SERVER' END, identity, NULL
            FROM used, pg_identify_object(catalog, id, 0) WHERE catalog IN ('pg_type'::regclass, 'pg_foreign_server'::regclass)
            UNION
            SELECT 'EXECUTE', 'ROUTINE', id::regprocedure::text, NULL
            FROM used WHERE catalog = 'pg_proc'::regclass
                AND (SELECT prorettype = 'trigger'::regtype OR provolatile = 'i' AND NOT prosecdef FROM pg_proc WHERE oid = id)
            UNION
            SELECT 'CREATE', 'TABLESPACE', quote_ident(spcname), NULL
            FROM pg_class AS c INNER JOIN pg_tablespace AS s ON s.oid = reltablespace
            WHERE c.oid = CASE WHEN classid = 'pg_class'::regclass THEN objid WHEN contype <> 'f' THEN conindid END
            UNION
            SELECT 'TRIGGER', 'TABLE', id::regclass::text, NULL FROM reached WHERE classid = 'pg_trigger'::regclass
            UNION
            -- Without SELECT, PostgreSQL validates a foreign key row by row, as the owner of the referenced table.
            SELECT privilege, 'TABLE', id::regclass::text, attname
            FROM reached, unnest('{SELECT, REFERENCES}'::text[]) AS privilege,
                LATERAL (SELECT attname FROM pg_attribute WHERE attrelid = root AND attnum = ANY(columns) OFFSET 0) AS a
        )
        SELECT json_agg(needs ORDER BY needs) FROM needs WHERE name IS NOT NULL
    ) AS needs
FROM guarded
