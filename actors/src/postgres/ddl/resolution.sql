-- Records which objects the names in a statement mean. On a replica that lacks one of them, the same text could use an
-- object in a later schema of the search path, or another overload.

-- Returns the setting that holds note_shadowing()'s result. A statement can run others, so each depth of
-- `stack`, the PG_CONTEXT of an event trigger, has its own.
CREATE OR REPLACE FUNCTION pgcapture.shadowing_setting(stack text)
RETURNS text LANGUAGE plpgsql IMMUTABLE AS $function$
BEGIN
    RETURN 'pgcapture.shadowing_' || cardinality(string_to_array(stack, E'\n'));
END
$function$;

-- Lists the unqualified names of the statement's targets and tables that several schemas of the search path have, or only
-- a schema that is not its first. `earlier` lists the schemas that were searched in vain. It runs in ddl_command_start, because
-- the statement may move or drop these objects.
CREATE OR REPLACE FUNCTION pgcapture.note_shadowing(stack text, tag text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    path constant name[] := ARRAY(SELECT entry FROM unnest(current_setting('pgcapture.caller_schemas')::name[]) entry
        WHERE entry !~ '^pg_');
    words text;
    names text;
BEGIN
    IF cardinality(path) > 1 THEN
        words := (pgcapture.first_statement(coalesce((pgcapture.running_statement(stack, tag, false)).statement, ''),
            true, current_setting('standard_conforming_strings') = 'off')).words;
        WITH tokens AS (
            SELECT token[2] AS identifier, lower(lag(token[1]) OVER (ORDER BY place)) AS previous,
                lead(token[1], 1, '') OVER (ORDER BY place) AS following
            FROM regexp_matches(words,
                $re$(((?:"[^"]*")+|[^\x01-@[-^`{-\x7F][^\x01-#%-/:-@[-^`{-\x7F]*)|'[^']*'|[.,])$re$, 'g')
                WITH ORDINALITY matched (token, place)
        ), mentioned (name) AS (
            SELECT DISTINCT (parse_ident(identifier))[1]::name FROM tokens
            WHERE identifier <> '""' AND CASE WHEN tag ~ '^(DROP |COMMENT|REVOKE)' THEN previous <> '.'
                ELSE following <> '.' AND previous IN ('table', 'index', 'view', 'sequence', 'type', 'domain', 'function',
                    'procedure', 'routine', 'aggregate', 'collation', 'statistics', 'configuration', 'exists', 'only',
                    'on', 'of', 'like', 'references', 'partition', 'inherit', 'from') END
        )
        SELECT jsonb_agg(shadowing) INTO names FROM (
            SELECT kind, name, array_agg(nspname ORDER BY array_position(path, nspname)) AS schemas,
                path[1:min(array_position(path, nspname)) - 1] AS earlier
            FROM mentioned, LATERAL (SELECT DISTINCT kind, schema_id FROM (
/* named.sql */
            ) named WHERE object_name = name) candidate JOIN pg_namespace n ON n.oid = schema_id
            WHERE nspname = ANY (path) GROUP BY kind, name
            HAVING count(*) > 1 OR min(array_position(path, nspname)) > 1
        ) shadowing;
    END IF;
    -- Set for the session, because a statement with CONCURRENTLY ends in another transaction.
    PERFORM set_config(pgcapture.shadowing_setting(stack), coalesce(names, ''), false);
END
$function$;

-- Returns the caller's search path without the schemas that are missing or that the caller may not use, or NULL if none is left.
CREATE OR REPLACE FUNCTION pgcapture.effective_path()
RETURNS text LANGUAGE plpgsql AS $function$
BEGIN
    RETURN (SELECT string_agg(quote_ident(entry), ', ' ORDER BY place)
        FROM unnest(current_setting('pgcapture.caller_schemas')::text[]) WITH ORDINALITY path (entry, place)
        WHERE entry !~ '^pg_temp'
        AND (entry <> 'pg_catalog' OR current_setting('pgcapture.caller_path') ~* '[[:<:]]pg_catalog[[:>:]]'));
END
$function$;

-- In ddl_command_end: lists the addresses of the objects that the statement's new definitions depend on. It marks as optional
-- the tables of foreign keys, which a replica may lack, and objects whose names may differ there: members of extensions, and
-- relations that this transaction has written.
CREATE OR REPLACE FUNCTION pgcapture.used_objects()
RETURNS jsonb LANGUAGE plpgsql AS $function$
BEGIN
    RETURN (
        WITH parts AS (
            -- With CONCURRENTLY, an earlier transaction has written an index's dependencies.
            SELECT part.*, made.command_tag = 'CREATE INDEX' AS is_new FROM pg_event_trigger_ddl_commands() made, LATERAL (
                SELECT made.classid, made.objid
                UNION ALL SELECT classid, objid FROM pg_depend WHERE refclassid = made.classid AND refobjid = made.objid
                AND (deptype = 'i' OR deptype = 'a' AND classid = ANY ('{pg_attrdef, pg_constraint}'::regclass[]))
            ) part
        ), definitions AS (
            TABLE parts
            -- The expressions of an exclusion constraint belong to its index.
            UNION ALL SELECT owned.*, false FROM parts, LATERAL (SELECT d.classid, d.objid FROM pg_depend d
                WHERE refclassid = parts.classid AND refobjid = parts.objid AND deptype = 'i' OFFSET 0) owned
            WHERE parts.classid = 'pg_constraint'::regclass
        ), used AS MATERIALIZED (
            SELECT class, id, bool_and(is_optional) AS is_optional FROM definitions part, LATERAL (
                SELECT refclassid AS class, refobjid AS id, CASE WHEN refclassid = 'pg_class'::regclass
                    THEN classid = 'pg_constraint'::regclass
                        OR (SELECT pgcapture.is_recent(c.xmin) FROM pg_class c WHERE c.oid = refobjid) IS NOT false
                    ELSE false END AS is_optional
                FROM pg_depend
                WHERE classid = part.classid AND objid = part.objid AND deptype IN ('n', 'a') AND refobjid >= 16384
                AND (is_new OR pgcapture.is_recent(xmin)) AND CASE refclassid
                    WHEN 'pg_class'::regclass THEN deptype = 'n'
                    ELSE refclassid = ANY ('{pg_proc, pg_type, pg_operator, pg_opclass, pg_collation, pg_ts_config}'::regclass[])
                END OFFSET 0) d
            GROUP BY class, id
        )
        SELECT coalesce(jsonb_agg(to_jsonb(address) || jsonb_build_object('is_optional', nullif(is_optional
            OR EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = id AND deptype = 'e' OFFSET 0), false))), '[]')
        FROM used, pg_identify_object_as_address(class, id, 0) address
        WHERE object_names IS NOT NULL);
END
$function$;
