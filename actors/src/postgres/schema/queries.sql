-- Prints the definitions that contain queries, and leaves them in the setting pgcapture.printed for entries.sql.
--
-- Printing a query locks its tables until the transaction ends, which would block migrations and could fill the server's
-- lock table. Each definition is therefore printed in a subtransaction that is rolled back. A wait for a lock is split
-- into short attempts, because the query's other tables are locked meanwhile.
DO $queries$
DECLARE
    attempts_max constant int := 10;
    definition record;
    printed text;
    keys text[] := '{}';
    texts text[] := '{}';
BEGIN
    FOR definition IN
        SELECT kind, id FROM (
            SELECT CASE ev_type WHEN '1' THEN 'view' ELSE 'rule' END, CASE ev_type WHEN '1' THEN c.oid ELSE r.oid END,
                c.tableoid, c.oid, relnamespace
            FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class
            UNION ALL SELECT clause, p.oid, c.tableoid, c.oid, relnamespace
            FROM pg_policy p JOIN pg_class c ON c.oid = polrelid, unnest(ARRAY['USING', 'WITH CHECK']) clause
            UNION ALL SELECT 'body', oid, tableoid, oid, pronamespace FROM pg_proc WHERE prosqlbody IS NOT NULL
        ) found (kind, id, owner_class, owner_id, schema_id)
        WHERE schema_id IN (SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_.*|information_schema|pgcapture)$')
        AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (owner_class, owner_id, 'e'))
    LOOP
        FOR attempt IN 1..attempts_max LOOP
            BEGIN
                PERFORM set_config('lock_timeout', '50ms', true);
                printed := CASE definition.kind
                    WHEN 'view' THEN pg_get_viewdef(definition.id)
                    WHEN 'rule' THEN pg_get_ruledef(definition.id)
                    WHEN 'body' THEN pg_get_function_sqlbody(definition.id)
                END;
                IF definition.kind IN ('USING', 'WITH CHECK') THEN
                    SELECT pg_get_expr(CASE definition.kind WHEN 'USING' THEN polqual ELSE polwithcheck END, polrelid)
                    INTO printed FROM pg_policy WHERE oid = definition.id;
                END IF;
                RAISE raise_exception;
            EXCEPTION WHEN raise_exception THEN
                EXIT;
            WHEN lock_not_available THEN
                IF attempt = attempts_max THEN
                    RAISE;
                END IF;
            END;
        END LOOP;
        keys := array_append(keys, definition.kind || definition.id);
        texts := array_append(texts, printed);
    END LOOP;
    PERFORM set_config('pgcapture.printed', jsonb_object(keys, texts)::text, true);
END
$queries$
