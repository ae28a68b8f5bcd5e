-- Finds the unqualified names of a statement that several schemas of the search path have. On a replica that lacks the
-- first object with such a name, the statement would use the next one.

-- Returns the setting that holds these names while a statement runs. A statement can run others, so each depth of
-- `stack`, the PG_CONTEXT of an event trigger, has its own.
CREATE OR REPLACE FUNCTION pgcapture.shadowing_setting(stack text)
RETURNS text LANGUAGE plpgsql IMMUTABLE AS $function$
BEGIN
    RETURN 'pgcapture.shadowing_' || cardinality(string_to_array(stack, E'\n'));
END
$function$;

-- In ddl_command_start, because the statement may move or drop the objects. A name that only looks like one of them,
-- such as a column's, is listed too.
CREATE OR REPLACE FUNCTION pgcapture.note_shadowing(stack text, tag text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    path constant name[] := array_remove(current_setting('pgcapture.caller_schemas')::name[], 'pg_catalog');
    words text;
    names text;
BEGIN
    IF cardinality(path) > 1 THEN
        -- A body in dollar quotes is not resolved now. Other strings can be, as in nextval('name').
        words := (pgcapture.first_statement(coalesce((pgcapture.running_statement(stack, tag, false)).statement, ''),
            true, current_setting('standard_conforming_strings') = 'off')).words;
        WITH mentioned (name) AS (
            SELECT DISTINCT (parse_ident(token[2]))[1]::name
            FROM regexp_matches(words, $re$([.]\s*|\m(?:rename\s+to|schema|add\s+column)\s+)?$re$
                || $re$((?:"[^"]*")*"[^"]+"(?:"[^"]*")*|[^\x01-@[-^`{-\x7F][^\x01-#%-/:-@[-^`{-\x7F]*)$re$, 'gi') token
            WHERE token[1] IS NULL
        )
        SELECT jsonb_agg(shadowing) INTO names FROM (
            SELECT kind, name, array_agg(nspname ORDER BY array_position(path, nspname)) AS schemas
            FROM mentioned, LATERAL (SELECT DISTINCT kind, schema_id FROM (
/* named.sql */
            ) named WHERE object_name = name) candidate JOIN pg_namespace n ON n.oid = schema_id
            WHERE nspname = ANY (path) AND nspname !~ '^pg_' GROUP BY kind, name HAVING count(*) > 1
        ) shadowing;
    END IF;
    -- Set for the session, because a statement with CONCURRENTLY ends in another transaction.
    PERFORM set_config(pgcapture.shadowing_setting(stack), coalesce(names, ''), false);
END
$function$;
