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
    -- The database's style rules for PL/pgSQL must not reject these functions.
    PERFORM set_config('plpgsql.extra_errors', 'none', true);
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
        RAISE EXCEPTION 'schema pgcapture or one of its objects is owned by role "%"', stranger
            USING HINT = 'Transfer the schema, its tables and its functions to a role that may create event triggers, or drop them.';
    END IF;
END
$do$;

/* drop_triggers.sql */

DO $do$
DECLARE
    found_name text;
BEGIN
    IF to_regnamespace('pgcapture') IS NULL THEN
        CREATE SCHEMA pgcapture;
        -- Default privileges may allow other roles to create functions beside ours.
        FOR found_name IN SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
            FROM pg_namespace, aclexplode(nspacl) WHERE nspname = 'pgcapture' AND grantee <> nspowner
        LOOP
            EXECUTE 'REVOKE ALL ON SCHEMA pgcapture FROM ' || found_name;
        END LOOP;
    END IF;
END
$do$;

CREATE TABLE IF NOT EXISTS pgcapture.ddl_logs (
    id serial PRIMARY KEY,
    query text,
    tags text[],
    activity jsonb,
    search_path text,
    role text,
    statement int,
    settings text,
    effects text
);
-- One that an extension has left behind lacks the last columns.
ALTER TABLE pgcapture.ddl_logs ADD COLUMN IF NOT EXISTS search_path text,
    ADD COLUMN IF NOT EXISTS role text, ADD COLUMN IF NOT EXISTS statement int, ADD COLUMN IF NOT EXISTS settings text,
    ADD COLUMN IF NOT EXISTS effects text;
COMMENT ON COLUMN pgcapture.ddl_logs.statement IS
    'Counts the statements of a transaction from 1; a number that is missing was not recorded. '
    'NULL: the text of the statement is not known.';

-- Where the last DDL statement of a message with several ends. What a transaction sets goes with a ROLLBACK in
-- the middle of the message; the value that a session has of a sequence stays.
CREATE SEQUENCE IF NOT EXISTS pgcapture.ddl_place;

-- A session's values of these sequences vouch for settings, which the application can change. The first is for the statement
-- that run_own() is running. The second is for the place in a function's text that running_statement() has set last.
CREATE SEQUENCE IF NOT EXISTS pgcapture.ddl_own;
CREATE SEQUENCE IF NOT EXISTS pgcapture.ddl_nested;

-- Which new tables a publication gets at once, as patterns of LIKE.
CREATE TABLE IF NOT EXISTS pgcapture.ddl_patterns (
    publication oid,
    is_excluded boolean,
    schema_like text,
    table_like text,
    PRIMARY KEY (publication, is_excluded, schema_like, table_like)
);

-- State that the functions keep between statements; each function explains its kind. The table is unlogged so that no
-- publication sends its rows. Losing them in a crash affects no statement of the application.
CREATE UNLOGGED TABLE IF NOT EXISTS pgcapture.ddl_state (
    kind text NOT NULL,
    relation regclass,
    name text,
    value text
);
ALTER TABLE pgcapture.ddl_state ADD COLUMN IF NOT EXISTS object oid, ADD COLUMN IF NOT EXISTS owned_since xid;
CREATE INDEX IF NOT EXISTS ddl_state_kind ON pgcapture.ddl_state (kind, relation);

-- What SQL is mostly made of, as parts of a regular expression. A word counts with the character after it, so that
-- there is one way only to read a text. Strings that follow a word at once may have escapes, and are none of it.
CREATE OR REPLACE FUNCTION pgcapture.plain_parts(has_escapes boolean)
RETURNS text LANGUAGE sql IMMUTABLE AS $function$
    SELECT pg_catalog.concat(
        $re$[-/]?[^$\x01-/:-@[-^`{-\x7F][^\x01-#%-/:-@[-^`{-\x7F]*[\x01-!#%&(-,.:<-@[-^`{-\x7F]$re$, -- a word
        $re$|[-/]?[\x01-!#%&()+,.:<-@[-^`{-\x7F]|[*]$re$, -- a character of operators, parentheses, blanks
        $re$|"[^"]*"$re$, CASE WHEN has_escapes THEN '' ELSE $re$|'[^']*'$re$ END)
$function$;

-- Rewrites each identifier of the form U&"..." as an ordinary quoted one, which parse_ident() can read.
CREATE OR REPLACE FUNCTION pgcapture.without_unicode_escapes(words text)
RETURNS text LANGUAGE plpgsql IMMUTABLE AS $function$
BEGIN
    IF strpos(words, '&"') = 0 THEN
        RETURN words;
    END IF;
    RETURN (
        SELECT string_agg(CASE WHEN token[2] IS NULL THEN token[1] ELSE '"' || replace(array_to_string(ARRAY(
            SELECT unistr(CASE mark WHEN E'\\' THEN part ELSE replace(replace(part, E'\\', E'\\\\'), mark, E'\\') END)
            FROM unnest(string_to_array((parse_ident(token[2]))[1], mark || mark)) part
        ), mark), '"', '""') || '"' END, '' ORDER BY place)
        FROM regexp_matches(words,
            $re$(u&((?:"[^"]*")+)(?:\s*uescape\s*'(.)')?|"[^"]*"|'[^']*'|[^\x01-#%-/:-@[-^`{-\x7F]+|.)$re$, 'gi')
            WITH ORDINALITY matched (token, place), coalesce(token[3], E'\\') mark);
END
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
                        depth := (bare !~* '(;|[[:<:]]begin[[:space:]]+atomic)[[:space:]]*end[[:space:]]*$')::int;
                    ELSE
                        depth := 0;
                    END IF;
                    IF depth > 0 THEN
                        words := words || ';';
                        rest := substr(rest, 2);
                        CONTINUE;
                    END IF;
                END IF;
                EXIT;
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
    words := pgcapture.without_unicode_escapes(words);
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
        bare := ltrim(regexp_replace(words, $re$'[^']*'|"[^"]*"$re$, ' _ ', 'g'), E' \t\n\r\f\x0B(');
        WHILE bare ~ '[(][^()]*[)]' LOOP
            bare := regexp_replace(bare, '[(][^()]*[)]', ' _ ', 'g');
        END LOOP;
        -- In WITH ... INSERT INTO and MERGE INTO, no SELECT precedes the keyword outside parentheses.
        RETURN bare ~* '[[:<:]]select[[:>:]].*[[:<:]]into[[:>:]]';
    ELSIF tag IN ('GRANT', 'REVOKE') THEN
        IF head !~ ('^' || tag || '[[:>:]]') THEN
            RETURN false;
        END IF;
        bare := regexp_replace(words, '"[^"]*"', ' _ ', 'g');
        -- These three keywords can also be the names of tables.
        RETURN bare ~* '[[:<:]]on[[:>:]]' AND bare !~* ('[[:<:]]on[[:space:]]+(database|tablespace|parameter)[[:space:]]+'
            || '(?!(to|from)[[:space:]])[^[:space:],.]');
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

-- Returns a sequence value above 1 that identifies some texts during the client's current message.
CREATE OR REPLACE FUNCTION pgcapture.mark_of(parts text[])
RETURNS bigint LANGUAGE sql STABLE AS $function$
    SELECT (('x' || encode(substr(sha256(
        convert_to(parts::text || extract(epoch FROM statement_timestamp()), getdatabaseencoding())), 1, 8), 'hex'))::bit(64)::bigint | 2)
        & 9223372036854775807
$function$;

-- Returns the value that this session has given a sequence, or 1.
CREATE OR REPLACE FUNCTION pgcapture.session_mark(sequence_id regclass)
RETURNS bigint LANGUAGE plpgsql AS $function$
BEGIN
    RETURN currval(sequence_id);
EXCEPTION WHEN object_not_in_prerequisite_state THEN
    RETURN 1;
END
$function$;

-- Tells whether a statement of a message ends just before `place`.
CREATE OR REPLACE FUNCTION pgcapture.is_boundary(message text, place int, has_escapes boolean)
RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $function$
DECLARE
    rest text := left(message, place - 1);
BEGIN
    WHILE rest <> '' LOOP
        rest := substr(rest, (pgcapture.first_statement(rest, false, has_escapes)).size + 1);
    END LOOP;
    RETURN place > 0 AND rest IS NOT NULL;
END
$function$;

-- Tells whether the script of an extension is running. Only then does pg_extension_config_dump() look at its argument.
CREATE OR REPLACE FUNCTION pgcapture.is_in_script()
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pg_extension_config_dump(0::oid::regclass, '');
    RETURN true;
EXCEPTION WHEN undefined_table THEN
    RETURN true;
WHEN feature_not_supported OR insufficient_privilege THEN
    RETURN false;
END
$function$;

-- Notes for record_ddl what a SECURITY DEFINER function cannot see. It runs as whoever runs the statement, under
-- their search_path: hence the qualified names, and no operator.
CREATE OR REPLACE FUNCTION pgcapture.note_caller()
RETURNS event_trigger LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pg_catalog.set_config('pgcapture.caller_path', pg_catalog.current_setting('search_path'), true),
        pg_catalog.set_config('pgcapture.caller_schema', pg_catalog.current_schema()::pg_catalog.text, true),
        pg_catalog.set_config('pgcapture.caller_schemas', pg_catalog.current_schemas(true)::pg_catalog.text, true),
        pg_catalog.set_config('pgcapture.caller_role', current_user::pg_catalog.text, true);
EXCEPTION WHEN undefined_object THEN
    -- Another session has dropped the current role. No role can have this name.
    PERFORM pg_catalog.set_config('pgcapture.caller_role', 'pg_dropped', true),
        pg_catalog.set_config('pgcapture.caller_schemas', '{}', true);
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
        message := substring(caller FROM E'^SQL statement "(.*?)"(?:$|\n(?:extension script '
            || E'|SQL (?:function|statement|expression) "|PL/pgSQL function [^\n]* (?:line|during) '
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
        -- The caller of another role's function can change the setting, and could point it into an argument.
        IF place <> 1 AND pgcapture.session_mark('pgcapture.ddl_nested'::regclass) <> pgcapture.mark_of(ARRAY[setting, place::text]) THEN
            place := CASE WHEN pgcapture.is_boundary(message, place, has_escapes) THEN place ELSE 1 END;
        END IF;
    END IF;
    SELECT * INTO found FROM pgcapture.next_statement(message, tag, has_escapes, place);
    IF found.statement IS NULL AND found.is_member IS NOT TRUE AND place > 1 AND caller IS NOT NULL THEN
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
        PERFORM set_config(setting, found.place::text, true),
            setval('pgcapture.ddl_nested', pgcapture.mark_of(ARRAY[setting, found.place::text]));
    END IF;
END
$function$;

-- Of a function in SQL the context has the name and the number of the statement only. NULL when functions of
-- the same name have different statements there.
CREATE OR REPLACE FUNCTION pgcapture.statement_of_function(
    caller text, tag text, has_escapes boolean, OUT statement text, OUT words text
) LANGUAGE plpgsql STABLE AS $function$
DECLARE
    called constant text[] := regexp_match(caller, E'^SQL function "(.*?)" statement ([0-9]+)(?:\n|$)');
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

-- Finds a relation by a name as the author of the running statement wrote it. NULL when there is none.
CREATE OR REPLACE FUNCTION pgcapture.find_relation(name text, schemas text[])
RETURNS oid LANGUAGE plpgsql STABLE AS $function$
DECLARE
    parts text[];
BEGIN
    parts := parse_ident(pgcapture.without_unicode_escapes(name));
    IF cardinality(parts) > 1 THEN
        schemas := ARRAY[parts[cardinality(parts) - 1]];
    END IF;
    RETURN (SELECT c.oid FROM unnest(schemas) WITH ORDINALITY path(schema, place)
        JOIN pg_namespace n ON nspname = schema::name OR schema = 'pg_temp' AND n.oid = pg_my_temp_schema()
        JOIN pg_class c ON relnamespace = n.oid AND relname = parts[cardinality(parts)]::name
        ORDER BY place LIMIT 1);
EXCEPTION WHEN invalid_parameter_value THEN
    RETURN NULL;
END
$function$;

-- Takes the temporary objects out of the names of a GRANT or REVOKE; NULL when there are no others.
CREATE OR REPLACE FUNCTION pgcapture.without_temporary(statement text)
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    parts constant text[] := regexp_match(statement,
        '(?i)^(.*?)[[:<:]](on[[:space:]]+)(.*?)[[:space:]]+(?:to|from)[[:>:]]');
    kind constant text := lower(substring(
        parts[3] FROM '(?i)^(table|sequence|function|procedure|routine|type|domain)[[:space:]]'));
    named constant text := ltrim(substr(parts[3], coalesce(length(kind), 0) + 1), E' \t\n\r');
    named_at constant int := length(array_to_string(parts, '')) - length(named) + 1;
    kept text;
    has_temporary boolean;
BEGIN
    -- Temporary functions are never found through the search_path.
    SELECT string_agg(name, ', ' ORDER BY place) FILTER (WHERE NOT is_temporary), bool_or(is_temporary)
    INTO kept, has_temporary
    FROM regexp_matches(named, '(?:"[^"]*"|[(][^)]*[)]|[^,"(])+', 'g') WITH ORDINALITY listed(item, place),
        btrim(item[1], E' \t\n\r') name,
        LATERAL (SELECT name ~* '^"?pg_temp(_[0-9]+)?"?[[:space:]]*[.]'
            OR coalesce(kind, 'table') IN ('table', 'sequence') AND EXISTS (
            SELECT FROM pg_class WHERE relpersistence = 't'
            AND oid = pgcapture.find_relation(name, current_setting('pgcapture.caller_schemas')::text[]))
        ) a(is_temporary);
    RETURN CASE WHEN has_temporary THEN overlay(statement PLACING kept FROM named_at FOR length(named)) ELSE statement END;
END
$function$;

-- Tells whether CREATE TABLE AS or SELECT INTO makes a temporary table.
CREATE OR REPLACE FUNCTION pgcapture.makes_temporary(words text)
RETURNS boolean LANGUAGE sql STABLE AS $function$
    SELECT target ~* '^((global|local)[[:space:]]+)?temp(orary)?[[:space:]]'
        OR name ~* '^"?pg_temp(_[0-9]+)?"?[[:space:]]*[.]'
        OR name !~ '^("[^"]*"|[^[:space:]".(]+)+[[:space:]]*[.]'
            AND current_setting('pgcapture.caller_schema') LIKE 'pg_temp%'
    FROM (SELECT substring(regexp_replace(words, $re$("[^"]*")|'[^']*'$re$, E'\\1', 'g')
        FROM '(?i)(?:^[[:space:]]*create|[[:<:]]into)[[:space:]]+(.*)$')) a(target),
        substring(target FROM '(?i)^(?:(?:unlogged|table|if|not|exists)[[:space:]]+)*(.*)$') name
$function$;
