-- Event triggers that record DDL in pgcapture.ddl_logs
--
-- Every statement that changes the schema becomes a row there, in its own transaction, and so a change of the stream at
-- its place. Run this in one transaction, as a role that may create event triggers; running it again brings an older
-- one up to date.
--
-- No backslash stands in a plain string: functions are compiled under the settings of whoever runs the first DDL
-- statement of a session, standard_conforming_strings among them.

DO $do$
DECLARE
    stranger name;
BEGIN
    PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
    IF EXISTS (SELECT FROM pg_extension WHERE extname = 'pgcapture') THEN
        RAISE EXCEPTION 'the extension pgcapture records the DDL of this database already';
    END IF;
    -- Whoever owns schema, table or functions could have everybody's DDL run code of theirs.
    SELECT rolname INTO stranger FROM pg_roles r WHERE NOT rolsuper AND rolname <> current_user
        AND (EXISTS (SELECT FROM pg_namespace WHERE nspname = 'pgcapture' AND nspowner = r.oid)
        OR EXISTS (SELECT FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
            WHERE nspname = 'pgcapture' AND relname ~ '^ddl_' AND relowner = r.oid)
        OR EXISTS (SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
            WHERE nspname = 'pgcapture' AND proowner = r.oid));
    IF stranger IS NOT NULL THEN
        RAISE EXCEPTION 'schema pgcapture, or what is in it, belongs to role "%"', stranger
            USING HINT = 'Give schema, tables and functions to a role that may create event triggers, or drop them.';
    END IF;
END
$do$;

DROP EVENT TRIGGER IF EXISTS pgcapture_start_caller;
DROP EVENT TRIGGER IF EXISTS pgcapture_start_record;
DROP EVENT TRIGGER IF EXISTS pgcapture_drop_caller;
DROP EVENT TRIGGER IF EXISTS pgcapture_drop_record;
DROP EVENT TRIGGER IF EXISTS pgcapture_end_caller;
DROP EVENT TRIGGER IF EXISTS pgcapture_end_record;
DROP EVENT TRIGGER IF EXISTS pgcapture_end_tables;
DROP EVENT TRIGGER IF EXISTS pgcapture_rewrite_tables;

CREATE SCHEMA IF NOT EXISTS pgcapture;

CREATE TABLE IF NOT EXISTS pgcapture.ddl_logs (
    id serial PRIMARY KEY,
    query text,
    tags text[],
    activity jsonb,
    search_path text,
    role text,
    statement int,
    settings text
);
-- One that an extension has left behind lacks the last columns.
ALTER TABLE pgcapture.ddl_logs ADD COLUMN IF NOT EXISTS search_path text,
    ADD COLUMN IF NOT EXISTS role text, ADD COLUMN IF NOT EXISTS statement int, ADD COLUMN IF NOT EXISTS settings text;
COMMENT ON COLUMN pgcapture.ddl_logs.statement IS
    'Counts the statements of a transaction from 1; a number that is missing was not recorded. '
    'NULL: the statement could not be cut out of its message, which stands in query as a comment.';

-- Where the last DDL statement of a message with several ends. What a transaction sets goes with a ROLLBACK in
-- the middle of the message; the value that a session has of a sequence stays.
CREATE SEQUENCE IF NOT EXISTS pgcapture.ddl_place;

-- Which new tables a publication gets at once, as patterns of LIKE. Written for sources that have replicas.
CREATE TABLE IF NOT EXISTS pgcapture.ddl_patterns (
    publication oid,
    is_excluded boolean,
    schema_like text,
    table_like text,
    PRIMARY KEY (publication, is_excluded, schema_like, table_like)
);

-- What SQL is mostly made of, as parts of a regular expression. A word counts with the character after it, so that
-- there is one way only to read a text. Strings that follow a word at once may have escapes, and are none of it.
CREATE OR REPLACE FUNCTION pgcapture.plain_parts(has_escapes boolean)
RETURNS text LANGUAGE sql IMMUTABLE AS $function$
    SELECT pg_catalog.concat(
        $re$[-/]?[^$\x01-/:-@[-^`{-\x7F][^\x01-#%-/:-@[-^`{-\x7F]*[\x01-!#%&(-,.:<-@[-^`{-\x7F]$re$, -- a word
        $re$|[-/]?[\x01-!#%&()+,.:<-@[-^`{-\x7F]|[*]$re$, -- a character of operators, parentheses, blanks
        $re$|"[^"]*"$re$, CASE WHEN has_escapes THEN '' ELSE $re$|'[^']*'$re$ END)
$function$;

-- Reads the first statement of a piece of SQL by the rules of PostgreSQL's lexer: its first and last character,
-- comments around it left out; how much of the piece it takes with its semicolon; its words without comments and
-- odd strings. `size` is NULL when the piece ends before the statement does.
CREATE OR REPLACE FUNCTION pgcapture.first_statement(
    piece text, is_whole boolean, has_escapes boolean,
    OUT first int, OUT last int, OUT size int, OUT words text
) LANGUAGE plpgsql IMMUTABLE AS $function$
DECLARE
    plain constant text := '^(?:' || pgcapture.plain_parts(has_escapes) || ')+';
    space constant text := E' \t\n\r\f\x0B';
    rest text := piece;
    token text;
    kind text;
    at int := 0;
    depth int;
    escaped boolean := false;
    bare text;
BEGIN
    words := '';
    LOOP
        token := CASE WHEN escaped AND left(rest, 1) = '''' THEN NULL ELSE substring(rest FROM plain) END;
        IF token IS NULL THEN
            kind := left(rest, 1);
            IF kind = '' THEN
                EXIT WHEN is_whole;
                RETURN;
            ELSIF kind = ';' THEN
                at := at + 1;
                -- The bodies of rules and of functions in standard SQL have semicolons of their own.
                kind := lower(substring(words FROM '(?i)^[[:space:]]*create[[:space:]]+'
                    || '(?:or[[:space:]]+replace[[:space:]]+)?(rule|function|procedure)[[:space:]]'));
                IF kind IS NOT NULL THEN
                    bare := regexp_replace(words, $re$'[^']*'|"[^"]*"$re$, '_', 'g');
                    IF kind = 'rule' THEN
                        depth := length(replace(bare, ')', '')) - length(replace(bare, '(', ''));
                    ELSIF bare ~* '[[:<:]]begin[[:space:]]+atomic[[:>:]]' THEN
                        SELECT coalesce(sum(CASE lower(word[1]) WHEN 'end' THEN -1 ELSE 1 END), 0) INTO depth
                        FROM regexp_matches(bare, '[[:<:]](begin|case|end)[[:>:]]', 'gi') word;
                    ELSE
                        depth := 0;
                    END IF;
                    IF depth > 0 THEN
                        words := words || ';';
                        rest := substr(rest, 2);
                        CONTINUE;
                    END IF;
                END IF;
                size := at;
                RETURN;
            ELSIF kind = '-' AND left(rest, 2) = '--' THEN
                token := substring(rest FROM $re$^--[^\n\r]*$re$);
                kind := 'comment';
            ELSIF kind = '/' AND left(rest, 2) = '/*' THEN
                token := '/*';
                depth := 1;
                WHILE depth > 0 LOOP
                    bare := substring(substr(rest, length(token) + 1)
                        FROM $re$^(?:[^*/]|[*]+[^*/]|/+[^*/])*(?:[*]+/|/+[*])$re$);
                    EXIT WHEN bare IS NULL;
                    depth := depth + CASE right(bare, 1) WHEN '/' THEN -1 ELSE 1 END;
                    token := token || bare;
                END LOOP;
                IF depth > 0 THEN
                    token := rest;
                END IF;
                kind := 'comment';
            ELSIF kind = '$' THEN
                token := substring(rest FROM $re$^\$(?:[^\x01-@[-^`{-\x7F][^\x01-/:-@[-^`{-\x7F]*)?\$$re$);
                IF token IS NULL THEN
                    token := substring(rest FROM $re$^\$[0-9]*$re$);
                ELSE
                    depth := position(token IN substr(rest, length(token) + 1));
                    token := CASE depth WHEN 0 THEN rest ELSE left(rest, depth + 2 * length(token) - 1) END;
                    kind := 'string';
                END IF;
            ELSIF kind = '''' THEN
                -- One with escapes may go on on the next line.
                token := substring(rest FROM CASE WHEN escaped OR has_escapes THEN
                    $re$^'(?:[^'\\]|\\.|'')*'(?:[ \t\f\v]*[\n\r][ \t\n\r\f\v]*'(?:[^'\\]|\\.|'')*')*$re$
                    ELSE $re$^'[^']*'$re$ END);
                token := coalesce(token, rest);
                kind := 'string';
            ELSIF kind = '"' THEN
                token := rest;
            ELSE
                token := coalesce(substring(rest FROM $re$^[^\x01-#%-/:-@[-^`{-\x7F]+$re$), kind);
            END IF;
        ELSE
            kind := 'plain';
        END IF;
        escaped := token IN ('e', 'E');
        IF kind <> 'comment' AND btrim(token, space) <> '' THEN
            first := coalesce(first, at + 1 + length(token) - length(ltrim(token, space)));
            last := at + length(rtrim(token, space));
        END IF;
        words := words || CASE kind WHEN 'comment' THEN ' ' WHEN 'string' THEN '_' ELSE token END;
        at := at + length(token);
        rest := substr(rest, length(token) + 1);
        -- What ends with the piece may go on after it.
        IF rest = '' AND NOT is_whole THEN
            RETURN;
        END IF;
    END LOOP;
    size := at;
END
$function$;

-- Tells whether a statement, by its words, is one that PostgreSQL gives this tag and fires event triggers for.
CREATE OR REPLACE FUNCTION pgcapture.has_tag(words text, tag text)
RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $function$
DECLARE
    start constant text := left(ltrim(words, E' \t\n\r\f\x0B'), 2000);
    head constant text := upper(left(regexp_replace(start, '[[:space:]]+', ' ', 'g'), 500));
    kind text := substring(tag FROM '^[A-Z]+ (.*)$');
    bare text;
BEGIN
    IF tag = 'SELECT INTO' THEN
        IF head !~ '^[( ]*(SELECT|WITH)[[:>:]]' THEN
            RETURN false;
        END IF;
        bare := ltrim(regexp_replace(words, $re$'[^']*'|"[^"]*"$re$, '_', 'g'), E' \t\n\r\f\x0B(');
        WHILE bare ~ '[(][^()]*[)]' LOOP
            bare := regexp_replace(bare, '[(][^()]*[)]', '_', 'g');
        END LOOP;
        RETURN bare ~* '[[:<:]]into[[:>:]]';
    ELSIF tag IN ('GRANT', 'REVOKE') THEN
        RETURN head ~ ('^' || tag || ' .* ON (?!DATABASE |TABLESPACE |PARAMETER )');
    ELSIF tag IN ('COMMENT', 'SECURITY LABEL') THEN
        RETURN head ~ ('^' || tag || ' (FOR [^ ]+ )?ON (?!DATABASE |TABLESPACE |ROLE |EVENT TRIGGER )');
    END IF;
    RETURN head ~ ('^' || split_part(tag, ' ', 1)
        || ' ((OR REPLACE|GLOBAL|LOCAL|TEMP|TEMPORARY|UNLOGGED|UNIQUE|RECURSIVE|CONSTRAINT|DEFAULT|TRUSTED'
        || '|PROCEDURAL) )*'
        || replace(kind, 'TABLE AS', 'TABLE') || '[[:>:]]');
END
$function$;

-- Tells whether a statement, by its words, runs the script of an extension.
CREATE OR REPLACE FUNCTION pgcapture.runs_script(words text)
RETURNS boolean LANGUAGE sql IMMUTABLE AS $function$
    SELECT words OPERATOR(pg_catalog.~*) '^[[:space:]]*(create|alter)[[:space:]]+extension[[:>:]]'
$function$;

-- Finds the next statement with this tag from `place` on and moves `place` behind it. `statement` is NULL
-- when there is none, or when the script of an extension that is being made runs it (`is_member`).
CREATE OR REPLACE FUNCTION pgcapture.next_statement(
    message text, tag text, has_escapes boolean,
    INOUT place int, OUT statement text, OUT words text, OUT is_member boolean
) LANGUAGE plpgsql IMMUTABLE AS $function$
DECLARE
    total constant int := length(message);
    -- A message may have megabytes of rows before its next DDL: it is read by pieces, and plain INSERTs at once.
    inserts constant text := '(?i)^(?:[[:space:]]*insert[[:space:]](?:'
        || pgcapture.plain_parts(has_escapes) || ')*;)+';
    piece_length int := 4096;
    piece text := substr(message, place, piece_length);
    skipped int;
    found record;
BEGIN
    WHILE place <= total LOOP
        skipped := length(substring(piece FROM inserts));
        IF skipped > 0 THEN
            place := place + skipped;
            piece_length := 65536;
            piece := substr(message, place, piece_length);
            CONTINUE;
        END IF;
        found := pgcapture.first_statement(piece, place + length(piece) > total, has_escapes);
        IF found.size IS NULL THEN
            IF length(piece) = piece_length THEN
                piece_length := piece_length * 4;
            END IF;
            piece := substr(message, place, piece_length);
            CONTINUE;
        END IF;
        place := place + found.size;
        IF found.first IS NOT NULL AND pgcapture.has_tag(found.words, tag) THEN
            statement := substr(piece, found.first, found.last - found.first + 1);
            words := found.words;
            RETURN;
        END IF;
        is_member := pgcapture.runs_script(found.words);
        IF is_member THEN
            RETURN;
        END IF;
        piece_length := 4096;
        piece := substr(piece, found.size + 1, piece_length);
    END LOOP;
END
$function$;

-- Notes for record_ddl what a SECURITY DEFINER function cannot see. It runs as whoever runs the statement, under
-- their search_path: hence the qualified names, and no operator.
CREATE OR REPLACE FUNCTION pgcapture.note_caller()
RETURNS event_trigger LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pg_catalog.set_config('pgcapture.caller_path', pg_catalog.current_setting('search_path'), true),
        pg_catalog.set_config('pgcapture.caller_schema', pg_catalog.current_schema()::pg_catalog.text, true),
        pg_catalog.set_config('pgcapture.caller_role', current_user::pg_catalog.text, true);
END
$function$;

-- Finds the text of the running statement with this tag; NULL when it is not in what the client, a function or a DO
-- block sent. `stack` is the PG_CONTEXT of an event trigger, in English.
CREATE OR REPLACE FUNCTION pgcapture.running_statement(
    stack text, tag text, moves_on boolean, OUT statement text, OUT words text, OUT is_member boolean
) LANGUAGE plpgsql AS $function$
DECLARE
    has_escapes constant boolean := current_setting('standard_conforming_strings') = 'off';
    caller text := substr(stack, nullif(position(E'\n' IN stack), 0) + 1);
    message text;
    place int := 1;
    mark bigint;
    setting text;
    found record;
BEGIN
    IF caller LIKE 'SQL function "%' THEN
        SELECT * INTO found FROM pgcapture.statement_of_function(caller, tag, has_escapes);
        statement := found.statement;
        words := found.words;
        RETURN;
    END IF;
    IF caller LIKE 'SQL statement "%' THEN
        -- It may hold anything; what follows it is the frame of whoever has run it.
        message := substring(caller FROM '^SQL statement "(.*?)"(?:$|\n(?:extension script '
            || '|SQL (?:function|statement|expression) "|PL/pgSQL function [^\n]* (?:line|during) '
            || '|PL/[A-Za-z0-9]+ (?:function "|anonymous)))');
    ELSIF caller IS NULL THEN
        message := current_query();
    END IF;
    -- Nothing but one statement, which is the rule, need not be read.
    words := btrim(message, E'; \t\n\r\f\x0B');
    IF position(';' IN words) = 0 AND position('--' IN words) = 0 AND position('/*' IN words) = 0 THEN
        IF upper(left(words, length(tag))) = tag OR pgcapture.has_tag(words, tag) THEN
            statement := words;
            RETURN;
        END IF;
        is_member := pgcapture.runs_script(words);
        RETURN;
    END IF;
    -- Of several statements the one after the last that was found. Text that a function runs cannot end its
    -- transaction: a setting, which goes with a rollback, is right for it.
    IF caller IS NULL THEN
        mark := (extract(epoch FROM statement_timestamp()) * 1000000)::bigint & 8589934591;
        BEGIN
            IF currval('pgcapture.ddl_place') >> 30 = mark THEN
                place := currval('pgcapture.ddl_place') & 1073741823;
            END IF;
        EXCEPTION WHEN object_not_in_prerequisite_state THEN
            NULL; -- This session has not set it yet.
        END;
    ELSE
        setting := 'pgcapture.place_' || md5(message);
        place := coalesce(substring(current_setting(setting, true) FROM '^[0-9]{1,9}$')::int, 1);
    END IF;
    SELECT * INTO found FROM pgcapture.next_statement(message, tag, has_escapes, place);
    IF found.statement IS NULL AND found.is_member IS NOT TRUE AND place > 1 THEN
        -- A function runs the same text again.
        SELECT * INTO found FROM pgcapture.next_statement(message, tag, has_escapes, 1);
    END IF;
    statement := found.statement;
    words := found.words;
    is_member := found.is_member;
    IF statement IS NULL OR NOT moves_on THEN
        RETURN;
    ELSIF caller IS NULL THEN
        PERFORM setval('pgcapture.ddl_place', (mark << 30) | found.place);
    ELSE
        PERFORM set_config(setting, found.place::text, true);
    END IF;
END
$function$;

-- Of a function in SQL the context has the name and the number of the statement only. NULL when functions of
-- the same name have different statements there.
CREATE OR REPLACE FUNCTION pgcapture.statement_of_function(
    caller text, tag text, has_escapes boolean, OUT statement text, OUT words text
) LANGUAGE plpgsql STABLE AS $function$
DECLARE
    called constant text[] := regexp_match(caller, '^SQL function "(.*?)" statement ([0-9]+)(?:\n|$)');
    body text;
    found record;
    number int;
BEGIN
    FOR body IN SELECT DISTINCT prosrc FROM pg_proc JOIN pg_language l ON l.oid = prolang
        WHERE proname = called[1] AND lanname = 'sql' AND prosqlbody IS NULL
    LOOP
        number := 0;
        LOOP
            found := pgcapture.first_statement(body, true, has_escapes);
            number := number + (found.first IS NOT NULL)::int;
            EXIT WHEN number = called[2]::int OR found.size = length(body);
            body := substr(body, found.size + 1);
        END LOOP;
        IF number = called[2]::int AND pgcapture.has_tag(found.words, tag) THEN
            IF statement <> substr(body, found.first, found.last - found.first + 1) THEN
                statement := NULL;
                words := NULL;
                RETURN;
            END IF;
            statement := substr(body, found.first, found.last - found.first + 1);
            words := found.words;
        END IF;
    END LOOP;
END
$function$;

-- Takes the temporary tables out of the names of a GRANT or REVOKE; NULL when there are no others.
CREATE OR REPLACE FUNCTION pgcapture.without_temporary(statement text)
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    named constant text := substring(
        statement FROM '(?i)^.*?[[:<:]]on[[:space:]]+(?:table[[:space:]]+)?(.*?)[[:space:]]+(?:to|from)[[:>:]]');
    names constant text[] := regexp_split_to_array(named, ',');
    tables regclass[];
    kept text;
    has_temporary boolean;
BEGIN
    -- Under the caller's path no operator may stand: it could be one of his, and run with our rights.
    PERFORM set_config('search_path', current_setting('pgcapture.caller_path'), true);
    tables := ARRAY(SELECT pg_catalog.to_regclass(name) FROM pg_catalog.unnest(names) name);
    PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
    SELECT string_agg(btrim(name), ', ' ORDER BY place) FILTER (WHERE relpersistence IS DISTINCT FROM 't'),
        bool_or(relpersistence = 't')
    INTO kept, has_temporary
    FROM unnest(names, tables) WITH ORDINALITY a(name, id, place) LEFT JOIN pg_class c ON c.oid = id;
    RETURN CASE WHEN has_temporary THEN replace(statement, named, kept) ELSE statement END;
EXCEPTION WHEN OTHERS THEN
    RETURN statement; -- No list of tables.
END
$function$;

-- Tells whether CREATE TABLE AS or SELECT INTO makes a temporary table.
CREATE OR REPLACE FUNCTION pgcapture.makes_temporary(words text)
RETURNS boolean LANGUAGE sql STABLE AS $function$
    SELECT target ~* '^((global|local)[[:space:]]+)?temp(orary)?[[:space:]]'
        OR name ~* '^(pg_temp|"pg_temp)'
        OR name !~ '^("[^"]*"|[^[:space:]".(]+)+[[:space:]]*[.]'
            AND current_setting('pgcapture.caller_schema') LIKE 'pg_temp%'
    FROM (SELECT substring(regexp_replace(words, $re$("[^"]*")|'[^']*'$re$, E'\\1', 'g')
        FROM '(?i)(?:^[[:space:]]*create|[[:<:]]into)[[:space:]]+(.*)$')) a(target),
        substring(target FROM '(?i)^(?:(?:unlogged|table|if|not|exists)[[:space:]]+)*(.*)$') name
$function$;

-- Writes the row of the running statement.
--
-- CREATE TABLE AS and SELECT INTO are written before they run: their rows follow in the stream. Everything else is
-- written when it has run, because only then PostgreSQL tells what it touched. What is no statement about the
-- schema of the application is left out: temporary objects, members of extensions, and what belongs to this
-- server (publications, subscriptions, user mappings with their passwords, our own schema).
CREATE OR REPLACE FUNCTION pgcapture.record_ddl() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $function$
DECLARE
    is_drop constant boolean := TG_TAG LIKE 'DROP %' AND TG_TAG <> 'DROP OWNED';
    stack text;
    found record;
    total int;
    in_script boolean := false;
    is_temporary boolean := false;
    is_apart boolean := false;
    kept text;
    started text;
    row_id int;
    lock_key constant bigint := 5722911423106376460; -- Of this database; no other meaning.
    is_locked boolean := false;
    -- Settings may hold anything: whoever likes can set them.
    number int := coalesce(substring(current_setting('pgcapture.recorded', true) FROM '^[0-9]{1,9}$')::int, 0) + 1;
BEGIN
    IF TG_TAG IN ('REFRESH MATERIALIZED VIEW', 'REINDEX')
        OR TG_TAG LIKE '%PUBLICATION' OR TG_TAG LIKE '%SUBSCRIPTION' OR TG_TAG LIKE '%USER MAPPING'
        OR TG_TAG IN ('CREATE TABLE AS', 'SELECT INTO') AND TG_EVENT <> 'ddl_command_start'
        OR TG_EVENT = 'sql_drop' AND NOT is_drop
    THEN
        RETURN;
    END IF;
    GET DIAGNOSTICS stack = PG_CONTEXT;
    IF TG_EVENT = 'sql_drop' THEN
        SELECT bool_and(in_temp), CASE WHEN bool_or(in_temp)
                THEN string_agg(object_identity, ', ') FILTER (WHERE NOT in_temp) END,
            bool_and(address_names[1] = 'pgcapture')
        INTO is_temporary, kept, is_apart
        -- Older minor versions do not say it of triggers and policies.
        FROM pg_event_trigger_dropped_objects(), LATERAL (SELECT address_names[1] = 'pg_temp') a(in_temp)
        WHERE original;
    ELSIF TG_EVENT = 'ddl_command_end' AND NOT is_drop THEN
        SELECT count(*), bool_or(in_extension),
            bool_and(schema_name = 'pg_temp' OR object_identity LIKE '% on pg_temp.%'),
            bool_and(object_type IN ('publication', 'subscription')
                OR schema_name = 'pgcapture' OR object_type = 'schema' AND object_identity = 'pgcapture')
        INTO total, in_script, is_temporary, is_apart FROM pg_event_trigger_ddl_commands();
    END IF;
    IF in_script THEN
        RETURN;
    END IF;
    found := pgcapture.running_statement(stack, TG_TAG, TG_EVENT <> 'sql_drop');
    IF found.is_member OR is_temporary OR is_apart OR is_drop AND TG_EVENT = 'ddl_command_end'
        -- Nothing has changed, or REFRESH MATERIALIZED VIEW CONCURRENTLY works with tables of its own.
        OR total = 0 AND found.words ~* '[[:<:]](if[[:space:]]+(not[[:space:]]+)?exists|pg_temp_[0-9]+)[[:>:]]'
        OR TG_EVENT = 'ddl_command_start' AND pgcapture.makes_temporary(found.words)
    THEN
        RETURN;
    END IF;
    IF kept IS NOT NULL THEN
        found.statement := TG_TAG
            || CASE WHEN found.words ~* '[[:<:]]if[[:space:]]+exists[[:>:]]' THEN ' IF EXISTS ' ELSE ' ' END
            || kept || CASE WHEN found.words ~* '[[:<:]]cascade[[:space:]]*$' THEN ' CASCADE' ELSE '' END;
    ELSIF TG_TAG IN ('GRANT', 'REVOKE') AND pg_my_temp_schema() <> 0 THEN
        found.statement := pgcapture.without_temporary(found.statement);
        IF found.statement IS NULL THEN
            RETURN;
        END IF;
    END IF;
    PERFORM set_config('pgcapture.recorded', number::text, true);
    -- It takes a copy of every session's state to ask for this: once a session is enough.
    started := nullif(current_setting('pgcapture.backend_start', true), '');
    IF started IS NULL THEN
        SELECT to_jsonb(backend_start) #>> '{}' INTO started FROM pg_stat_get_activity(pg_backend_pid());
        PERFORM set_config('pgcapture.backend_start', started, false);
    END IF;
    -- nextval() would change what the application gets from lastval(); setval() does not. Nobody holds the lock for
    -- longer than this takes.
    FOR attempt IN 1..1000 LOOP
        is_locked := pg_try_advisory_lock(lock_key);
        EXIT WHEN is_locked;
        PERFORM pg_sleep(0.001);
    END LOOP;
    SELECT setval('pgcapture.ddl_logs_id_seq', last_value + is_called::int) INTO row_id FROM pgcapture.ddl_logs_id_seq;
    IF is_locked THEN
        is_locked := NOT pg_advisory_unlock(lock_key);
    END IF;
    INSERT INTO pgcapture.ddl_logs (id, query, tags, activity, search_path, role, statement, settings) VALUES (
        row_id,
        coalesce(found.statement, '-- ' || regexp_replace(current_query(), E'[\r\n]+', E'\n-- ', 'g')),
        ARRAY[TG_TAG],
        jsonb_build_object('datname', current_database(), 'usename', session_user,
            'application_name', current_setting('application_name'), 'client_addr', inet_client_addr(),
            'backend_start', started, 'xact_start', transaction_timestamp()),
        current_setting('pgcapture.caller_path'),
        current_setting('pgcapture.caller_role'),
        CASE WHEN found.statement IS NOT NULL THEN number END,
        jsonb_build_object('TimeZone', current_setting('TimeZone'), 'DateStyle', current_setting('DateStyle'),
            'IntervalStyle', current_setting('IntervalStyle'), 'xmloption', current_setting('xmloption'),
            'standard_conforming_strings', current_setting('standard_conforming_strings'),
            'default_table_access_method', current_setting('default_table_access_method')));
EXCEPTION WHEN query_canceled THEN
    IF is_locked THEN
        PERFORM pg_advisory_unlock(lock_key);
    END IF;
    RAISE;
WHEN OTHERS THEN
    IF is_locked THEN
        PERFORM pg_advisory_unlock(lock_key);
    END IF;
    -- The application's statement goes before the record of it. The loss is told to the client, to the server's
    -- log and, in the same transaction, to the stream, where the next row's number shows it too.
    PERFORM set_config('pgcapture.recorded', number::text, true);
    RAISE WARNING 'pgcapture could not record this %: %', TG_TAG, SQLERRM
        USING HINT = 'The statement itself is done. Run "pgcapture source ddl install" again, '
            || 'and this statement on replicas by hand.';
    PERFORM pg_logical_emit_message(true, 'pgcapture.ddl_lost', TG_TAG || ': ' || SQLERRM);
END
$function$;

-- Tells replicas something about a table, in a logical message: schema, name and `more` between zero bytes.
CREATE OR REPLACE FUNCTION pgcapture.tell_of_table(kind text, id oid, more text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pg_logical_emit_message(true, 'pgcapture.' || kind, convert_to(nspname, 'UTF8') || decode('00', 'hex')
        || convert_to(relname, 'UTF8') || decode('00', 'hex') || convert_to(more, 'UTF8'))
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = id AND relkind IN ('r', 'p') AND relpersistence <> 't' AND nspname <> 'pgcapture';
    -- A message has the LSN of its end, which is that of the next change: out of a subtransaction it may be decoded
    -- after that change. This one takes the risk.
    IF FOUND THEN
        PERFORM pg_logical_emit_message(true, 'pgcapture.spacer', '');
    END IF;
END
$function$;

-- Tells whether this transaction has made a table. No statement touches the rows of system columns.
CREATE OR REPLACE FUNCTION pgcapture.is_new_table(id oid)
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    RETURN EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attnum = -1 AND age(xmin) <= 0);
END
$function$;

-- Adds a new table to the publications that want it, before its first row. Only where UPDATE and DELETE are sure to
-- work afterwards; everything else is left to the node that reads the source.
CREATE OR REPLACE FUNCTION pgcapture.publish_new_table(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    wanting name;
BEGIN
    FOR wanting IN SELECT pubname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, pg_publication p
        WHERE c.oid = id AND relpersistence = 'p' AND NOT relispartition AND NOT relhassubclass
        AND nspname <> 'pgcapture' AND NOT puballtables
        AND (SELECT NOT bool_or(is_excluded) FROM pgcapture.ddl_patterns
            WHERE publication = p.oid AND nspname LIKE schema_like AND relname LIKE table_like)
        AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = id AND prpubid = p.oid)
        AND CASE relreplident
            WHEN 'd' THEN EXISTS (SELECT FROM pg_index WHERE indrelid = id AND indisprimary AND indimmediate
                AND NOT EXISTS (SELECT FROM pg_attribute
                    WHERE attrelid = id AND attgenerated <> '' AND attnum = ANY (indkey::int2[])))
            WHEN 'f' THEN relkind = 'r'
                AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attgenerated <> '')
            END
    LOOP
        EXECUTE format('ALTER PUBLICATION %I ADD TABLE ONLY %s', wanting, id::regclass);
    END LOOP;
END
$function$;

-- Tells of the tables at and below one that ALTER TABLE has left with values of which the stream knows nothing.
CREATE OR REPLACE FUNCTION pgcapture.tell_of_altered_table(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    -- A new column whose default is another one elsewhere, such as now().
    IF EXISTS (SELECT FROM pg_attrdef WHERE adrelid = id AND age(xmin) <= 0) THEN
        PERFORM pgcapture.tell_of_table('table_stale', attrelid, '') FROM (
            WITH RECURSIVE below (relid) AS (
                SELECT id UNION SELECT inhrelid FROM pg_inherits JOIN below ON inhparent = relid)
            SELECT DISTINCT attrelid FROM below JOIN pg_attribute a ON attrelid = relid
            JOIN pg_attrdef d ON adrelid = attrelid AND adnum = attnum
            WHERE atthasmissing AND age(d.xmin) <= 0 AND pg_relation_size(relid) > 0
            AND (adbin::text ~ 'SQLVALUEFUNCTION|COERCEVIAIO' OR EXISTS (
                SELECT FROM regexp_matches(adbin::text, 'funcid ([0-9]+)', 'g') called
                JOIN pg_proc f ON f.oid = called[1]::oid WHERE provolatile <> 'i'))) stale;
    END IF;
    -- A partition that brings its rows into a publication.
    PERFORM pgcapture.tell_of_table('table_stale', leaf.relid, pubname)
    FROM pg_inherits i, pg_partition_tree(inhrelid) leaf, pg_partition_ancestors(inhparent) above
    JOIN pg_publication_rel r ON prrelid = above.relid JOIN pg_publication p ON p.oid = prpubid
    WHERE inhparent = id AND age(i.xmin) <= 0 AND pg_relation_size(leaf.relid) > 0
    AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = inhrelid AND prpubid = p.oid);
END
$function$;

-- Sees to it that replicas get every row: a new table is published at once, and a table with rows that neither the
-- stream nor a repeated statement brings is named as stale, for replicas to copy it again.
CREATE OR REPLACE FUNCTION pgcapture.watch_tables() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $function$
DECLARE
    id oid;
BEGIN
    IF TG_EVENT = 'table_rewrite' THEN
        id := pg_event_trigger_table_rewrite_oid();
        -- 1: it becomes logged or unlogged; 2: a default is computed for every row.
        IF pg_event_trigger_table_rewrite_reason() & 3 <> 0 AND pg_relation_size(id) > 0 THEN
            PERFORM pgcapture.tell_of_table('table_stale', id, '');
        END IF;
        RETURN;
    ELSIF TG_TAG = 'ALTER PUBLICATION' THEN
        -- Into a table that is not new somebody may be writing just now.
        PERFORM pgcapture.tell_of_table('table_stale', prrelid, pubname) FROM pg_event_trigger_ddl_commands()
        JOIN pg_publication_rel r ON classid = r.tableoid AND objid = r.oid
        JOIN pg_publication p ON p.oid = prpubid JOIN pg_class c ON c.oid = prrelid
        WHERE relhassubclass OR pg_relation_size(prrelid) > 0 OR NOT pgcapture.is_new_table(prrelid);
        RETURN;
    END IF;
    FOR id IN SELECT DISTINCT objid FROM pg_event_trigger_ddl_commands()
        WHERE object_type = 'table' AND schema_name <> 'pg_temp' AND NOT in_extension
    LOOP
        IF TG_TAG IN ('CREATE TABLE AS', 'SELECT INTO') THEN
            -- Its query may have parameters, or read what only this session has.
            PERFORM pgcapture.tell_of_table('table_made', id, format('CREATE %s TABLE %s (%s)',
                CASE relpersistence WHEN 'u' THEN 'UNLOGGED' END, id::regclass,
                (SELECT string_agg(concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
                    'COLLATE ' || nullif(attcollation, 0)::regcollation), ', ' ORDER BY attnum)
                FROM pg_attribute WHERE attrelid = id AND attnum > 0)))
            FROM pg_class WHERE oid = id;
        ELSIF TG_TAG = 'ALTER TABLE' THEN
            PERFORM pgcapture.tell_of_altered_table(id);
        END IF;
        IF EXISTS (SELECT FROM pgcapture.ddl_patterns) AND pgcapture.is_new_table(id) THEN
            BEGIN
                PERFORM pgcapture.publish_new_table(id);
            EXCEPTION WHEN insufficient_privilege THEN
                NULL; -- The node shows the statement for the table's owner.
            END;
        END IF;
    END LOOP;
EXCEPTION WHEN OTHERS THEN
    RAISE WARNING 'pgcapture could not tell replicas about the rows of this %: %', TG_TAG, SQLERRM
        USING HINT = 'The statement itself is done. Run "pgcapture source ddl install" again, and verify replicas.';
    PERFORM pg_logical_emit_message(true, 'pgcapture.ddl_lost', TG_TAG || ': ' || SQLERRM);
END
$function$;

-- The context that tells of a nested statement is translated. Only superusers may say into what; on services where
-- others make event triggers messages are English.
DO $do$
BEGIN
    ALTER FUNCTION pgcapture.record_ddl() SET lc_messages = 'C';
EXCEPTION WHEN insufficient_privilege THEN
    NULL;
END
$do$;

-- Nobody calls these but the triggers, which ask for no right.
REVOKE ALL ON ALL FUNCTIONS IN SCHEMA pgcapture FROM PUBLIC;

-- Of one event the triggers fire in the order of their names.
CREATE EVENT TRIGGER pgcapture_start_caller ON ddl_command_start
    WHEN TAG IN ('CREATE TABLE AS', 'SELECT INTO') EXECUTE FUNCTION pgcapture.note_caller();
CREATE EVENT TRIGGER pgcapture_start_record ON ddl_command_start
    WHEN TAG IN ('CREATE TABLE AS', 'SELECT INTO') EXECUTE FUNCTION pgcapture.record_ddl();
CREATE EVENT TRIGGER pgcapture_drop_caller ON sql_drop EXECUTE FUNCTION pgcapture.note_caller();
CREATE EVENT TRIGGER pgcapture_drop_record ON sql_drop EXECUTE FUNCTION pgcapture.record_ddl();
CREATE EVENT TRIGGER pgcapture_end_caller ON ddl_command_end EXECUTE FUNCTION pgcapture.note_caller();
CREATE EVENT TRIGGER pgcapture_end_record ON ddl_command_end EXECUTE FUNCTION pgcapture.record_ddl();
CREATE EVENT TRIGGER pgcapture_end_tables ON ddl_command_end
    WHEN TAG IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE SCHEMA', 'ALTER TABLE', 'ALTER PUBLICATION')
    EXECUTE FUNCTION pgcapture.watch_tables();
CREATE EVENT TRIGGER pgcapture_rewrite_tables ON table_rewrite EXECUTE FUNCTION pgcapture.watch_tables();
