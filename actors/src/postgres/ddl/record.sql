-- Writes the rows of pgcapture.ddl_logs: statements, and notices for replicas.
--
-- Replicas trust these rows and no logical message, because every role may send a logical message.

-- Tells whether the current transaction, or one that began after it, wrote a catalog row. The lower bound keeps out
-- frozen rows whose transaction ID has wrapped around.
CREATE OR REPLACE FUNCTION pgcapture.is_recent(written xid)
RETURNS boolean LANGUAGE sql STABLE AS $function$
    SELECT pg_catalog.age(written) OPERATOR(pg_catalog.<=) 0
        AND pg_catalog.age(written) OPERATOR(pg_catalog.>) -10000000
$function$;

-- Returns the number of the last statement that this transaction has recorded. Every role can set the setting.
CREATE OR REPLACE FUNCTION pgcapture.recorded_count()
RETURNS int LANGUAGE sql AS $function$
    SELECT coalesce(substring(current_setting('pgcapture.recorded', true) FROM '^[0-9]{1,9}$')::int, 0)
$function$;

-- Tells whether the session is an applier or another session of pgcapture whose DDL is not to be recorded. Nodes of
-- release 0.2 are known by their application name. Either way the session needs a privilege.
CREATE OR REPLACE FUNCTION pgcapture.is_replaying()
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    IF current_setting('pgcapture.replaying', true) = 'on' AND pg_has_role(session_user, current_user, 'USAGE') THEN
        RETURN true;
    END IF;
    RETURN current_setting('session_replication_role') = 'replica' AND CASE current_setting('pgcapture.replaying', true)
        WHEN 'on' THEN true WHEN 'off' THEN false ELSE current_setting('application_name') ~ '^pgcapture[ /]' END;
END
$function$;

-- Returns the caller's PG_CONTEXT, in English if our role may choose the language. A SET clause on the caller would make
-- every DDL statement fail once the role has lost that privilege.
CREATE OR REPLACE FUNCTION pgcapture.call_stack()
RETURNS text LANGUAGE plpgsql AS $function$
DECLARE
    locale constant text := current_setting('lc_messages');
    stack text;
BEGIN
    IF locale <> 'C' THEN
        BEGIN
            PERFORM set_config('lc_messages', 'C', true);
            GET DIAGNOSTICS stack = PG_CONTEXT;
            PERFORM set_config('lc_messages', locale, true);
        EXCEPTION WHEN insufficient_privilege THEN
            NULL;
        END;
    END IF;
    IF stack IS NULL THEN
        GET DIAGNOSTICS stack = PG_CONTEXT;
    END IF;
    -- The first line is this function. A line for the caller's assignment follows if it has run as a query.
    RETURN regexp_replace(stack, E'^[^\n]*\n([^\n]*pgcapture[.]call_stack[^\n]*\n)?', '');
END
$function$;

-- Identifies the statement that the settings describe as ours.
CREATE OR REPLACE FUNCTION pgcapture.own_statement_mark()
RETURNS bigint LANGUAGE sql AS $function$
    SELECT pgcapture.mark_of(ARRAY[current_setting('pgcapture.own_statement'), current_setting('pgcapture.own_line')])
$function$;

-- Tells whether run_own() has sent the running statement. `stack` is the PG_CONTEXT of an event trigger.
CREATE OR REPLACE FUNCTION pgcapture.is_own_statement(stack text)
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    IF coalesce(current_setting('pgcapture.own_statement', true), '') = ''
        OR current_setting('pgcapture.own_line', true) IS NULL
    THEN
        RETURN false;
    END IF;
    RETURN current_setting('pgcapture.caller_role') = current_user
        -- The second line quotes the running statement. For DDL in a trigger that ours has fired, it quotes that DDL.
        AND position(current_setting('pgcapture.own_line') IN split_part(stack, E'\n', 2)) > 0
        AND pgcapture.session_mark('pgcapture.ddl_own'::regclass) = pgcapture.own_statement_mark();
END
$function$;

-- Sends a NOTICE or a WARNING, with an optional hint. PostgreSQL raises an error instead if the client's encoding lacks a
-- character of the message or of its context. The message is then sent in ASCII, or not at all.
CREATE OR REPLACE FUNCTION pgcapture.notify_client(level text, message text, advice text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    shown text;
BEGIN
    FOREACH shown IN ARRAY ARRAY[message, regexp_replace(message, '[^ -~]', '?', 'g')] LOOP
        BEGIN
            IF level = 'NOTICE' THEN
                RAISE NOTICE '%', shown;
            ELSIF advice IS NULL THEN
                RAISE WARNING '%', shown;
            ELSE
                RAISE WARNING '%', shown USING HINT = advice;
            END IF;
            RETURN;
        EXCEPTION WHEN untranslatable_character OR character_not_in_repertoire THEN
            CONTINUE;
        END;
    END LOOP;
END
$function$;

-- Runs a statement of ours inside the application's transaction, and returns whether it worked. It never fails and
-- waits at most 50 ms for a lock. A recorded one has no role: the table's owner may lack access to its schema.
CREATE OR REPLACE FUNCTION pgcapture.run_own(statement text, is_recorded boolean)
RETURNS boolean LANGUAGE plpgsql SET lock_timeout = '50ms' AS $function$
DECLARE
    replication_role constant text := current_setting('session_replication_role');
    -- A trigger of the application can run DDL during another call.
    outer_statement constant text := coalesce(current_setting('pgcapture.own_statement', true), '');
    outer_line constant text := coalesce(current_setting('pgcapture.own_line', true), '');
    outer_mark constant bigint := pgcapture.session_mark('pgcapture.ddl_own'::regclass);
    hides boolean := replication_role <> 'replica' AND EXISTS (
        SELECT FROM pg_event_trigger JOIN pg_proc f ON f.oid = evtfoid
        WHERE evtenabled = 'O' AND pronamespace <> 'pgcapture'::regnamespace);
BEGIN
    PERFORM set_config('pgcapture.own_statement', CASE WHEN is_recorded THEN 'recorded' ELSE 'hidden' END, true);
    PERFORM set_config('pgcapture.own_line', split_part(statement, E'\n', 1), true);
    PERFORM setval('pgcapture.ddl_own', pgcapture.own_statement_mark());
    -- The application's event triggers are not to see, or refuse, our statements.
    IF hides THEN
        BEGIN
            PERFORM set_config('session_replication_role', 'replica', true);
        EXCEPTION WHEN insufficient_privilege THEN
            hides := false;
        END;
    END IF;
    EXECUTE statement;
    IF hides THEN
        PERFORM set_config('session_replication_role', replication_role, true);
    END IF;
    PERFORM set_config('pgcapture.own_statement', outer_statement, true);
    PERFORM set_config('pgcapture.own_line', outer_line, true);
    PERFORM setval('pgcapture.ddl_own', outer_mark);
    RETURN true;
EXCEPTION WHEN query_canceled OR assert_failure THEN
    PERFORM setval('pgcapture.ddl_own', outer_mark);
    RAISE;
WHEN OTHERS THEN
    PERFORM setval('pgcapture.ddl_own', outer_mark);
    IF SQLSTATE IN ('55P03', '40P01') THEN -- lock_not_available, deadlock_detected
        PERFORM set_config('pgcapture.postponed', 'on', true);
    ELSIF SQLSTATE <> '42501' THEN -- insufficient_privilege
        PERFORM pgcapture.notify_client('WARNING'::text, format('pgcapture could not run %s: %s', statement, SQLERRM), NULL::text);
    END IF;
    RETURN false;
END
$function$;

-- Returns the default privileges that a role's new objects get. Another transaction may change them and commit first.
CREATE OR REPLACE FUNCTION pgcapture.default_privileges(role_name text)
RETURNS jsonb LANGUAGE plpgsql STABLE AS $function$
DECLARE
    table_privileges constant int := 7;
BEGIN
    RETURN (WITH author (id) AS (SELECT oid FROM pg_roles WHERE rolname = role_name), recorded AS (
/* defaults.sql */
        )
        SELECT jsonb_build_object('privileges', coalesce(jsonb_agg(privilege), '[]')) FROM (
            TABLE recorded
            -- On a replica of version 17 or later, ALL includes MAINTAIN.
            UNION ALL SELECT schema_name, objects, grantee_name, 'MAINTAIN', bool_and(is_grantable), is_revoked FROM recorded
            WHERE objects = 'TABLES' AND current_setting('server_version_num')::int < 170000
            GROUP BY schema_name, objects, grantee_name, is_revoked HAVING count(*) = table_privileges
        ) privilege);
END
$function$;

-- Writes one row. A row without `author` has no search_path of its own either.
CREATE OR REPLACE FUNCTION pgcapture.write_row(statement text, tag text, number int, author text, effects jsonb)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    lock_key constant bigint := 5722911423106376460; -- Arbitrary.
    is_locked boolean := false;
    started text := nullif(current_setting('pgcapture.backend_start', true), '');
    row_id int;
    highest int;
BEGIN
    -- This copies the state of every session, so it is asked once per session.
    IF started IS NULL THEN
        SELECT to_jsonb(backend_start) #>> '{}' INTO started FROM pg_stat_get_activity(pg_backend_pid());
        PERFORM set_config('pgcapture.backend_start', started, false);
    END IF;
    -- nextval() would change what the application gets from lastval(); setval() does not.
    FOR attempt IN 1..1000 LOOP
        is_locked := pg_try_advisory_lock(lock_key);
        EXIT WHEN is_locked;
        PERFORM pg_sleep(0.001);
    END LOOP;
    SELECT setval('pgcapture.ddl_logs_id_seq', last_value + is_called::int) INTO row_id FROM pgcapture.ddl_logs_id_seq;
    IF is_locked THEN
        is_locked := NOT pg_advisory_unlock(lock_key);
    END IF;
    INSERT INTO pgcapture.ddl_logs (id, query, tags, activity, search_path, role, statement, settings, effects) VALUES (
        row_id,
        statement,
        ARRAY[tag],
        jsonb_build_object('datname', current_database(), 'usename', session_user,
            'application_name', current_setting('application_name'), 'client_addr', inet_client_addr(),
            'backend_start', started, 'xact_start', transaction_timestamp()),
        CASE WHEN author IS NULL THEN 'pg_catalog' ELSE current_setting('pgcapture.caller_path') END,
        author,
        number,
        (SELECT jsonb_object_agg(name, current_setting(name)) FROM unnest(ARRAY['TimeZone', 'DateStyle',
            'IntervalStyle', 'xmloption', 'standard_conforming_strings', 'default_table_access_method', 'array_nulls',
            'bytea_output', 'extra_float_digits', 'transform_null_equals', 'xmlbinary', 'lc_monetary',
            'timezone_abbreviations']) name),
        jsonb_strip_nulls(coalesce(effects, '{}') || jsonb_build_object('version', 2, 'login', session_user,
            'database', current_database(), 'lists_table_parts', true,
            'began', (extract(epoch FROM transaction_timestamp() - '2000-01-01 UTC') * 1000000)::bigint,
            'ended', (extract(epoch FROM clock_timestamp() - '2000-01-01 UTC') * 1000000)::bigint,
            'defaults', CASE WHEN author IS NOT NULL AND tag ~ '^(CREATE |ALTER TABLE$|NOTICE$)'
                THEN pgcapture.default_privileges(author) END,
            'superusers', CASE WHEN effects ? 'owners' OR statement ~* '[[:<:]](owner|authorization)[[:>:]]'
                THEN ARRAY(SELECT rolname FROM pg_roles WHERE rolsuper) END,
            'superuser', (SELECT rolsuper FROM pg_roles WHERE rolname = author))));
EXCEPTION WHEN query_canceled OR OTHERS THEN
    IF is_locked THEN
        PERFORM pg_advisory_unlock(lock_key);
    END IF;
    -- A script may have reset the sequence. The gap skips the rows of open transactions.
    IF SQLSTATE = '23505' OR SQLSTATE = '22003' AND row_id IS NULL THEN -- unique_violation, numeric_value_out_of_range
        SELECT coalesce(max(id), 0) INTO highest FROM pgcapture.ddl_logs;
        IF coalesce(highest >= row_id, true) THEN
            PERFORM setval('pgcapture.ddl_logs_id_seq', highest::bigint + 10000);
            PERFORM pgcapture.write_row(statement, tag, number, author, effects);
            RETURN;
        END IF;
    END IF;
    RAISE;
END
$function$;

-- Writes a row that is no statement. Programs that know no notices run its text, which is a comment.
CREATE OR REPLACE FUNCTION pgcapture.write_notice(notice jsonb, author text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pgcapture.write_row('-- notice for replicas', 'NOTICE', pgcapture.recorded_count(), author, notice);
END
$function$;

-- Reports that an event trigger has failed. The application's statement goes on: the client and the server's log get
-- a warning, and replicas halt at a row without a statement number. If the table is locked, state of kind `lost` makes
-- the node write that row later.
CREATE OR REPLACE FUNCTION pgcapture.report_failure(tag text, reason text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM set_config('pgcapture.recorded', (pgcapture.recorded_count() + 1)::text, true);
    PERFORM pgcapture.notify_client('WARNING'::text, format('pgcapture could not record this %s: %s', tag, reason),
        'The statement itself is done. Run `pgcapture source ddl install NAME` again, '
        || 'and run this statement on replicas by hand.');
    PERFORM pg_logical_emit_message(true, 'pgcapture.ddl_lost', tag || ': ' || reason);
    BEGIN
        PERFORM pgcapture.write_row('-- not recorded', tag, NULL::int, NULL::text, NULL::jsonb);
    EXCEPTION WHEN OTHERS THEN
        BEGIN
            INSERT INTO pgcapture.ddl_state (kind, name) SELECT 'lost', tag
            WHERE NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'lost' AND name = tag);
        EXCEPTION WHEN OTHERS THEN
            PERFORM pgcapture.notify_client('WARNING'::text, format(
                'pgcapture cannot write pgcapture.ddl_logs, so replicas do not learn of this %s: %s', tag, SQLERRM), NULL::text);
        END;
    END;
END
$function$;

-- Tells whether an object is temporary, or disappears with a temporary one.
CREATE OR REPLACE FUNCTION pgcapture.is_temporary(class oid, id oid)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN EXISTS (
        WITH RECURSIVE needed (classid, objid) AS (
            SELECT class, id
            UNION SELECT refclassid, refobjid FROM needed JOIN pg_depend USING (classid, objid) WHERE objsubid = 0)
        SELECT FROM needed WHERE classid = 'pg_namespace'::regclass AND objid = pg_my_temp_schema());
END
$function$;

-- Tells whether a statement or a name belongs to pg_repack's work on one of our tables. A replica lacks that table, and
-- pg_repack fails if the table gets rows from its own statements. Other roles cannot hide their DDL with such a name.
CREATE OR REPLACE FUNCTION pgcapture.is_repacking(words text)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
BEGIN
    IF coalesce(position('repack' IN words), 0) = 0 THEN
        RETURN false;
    END IF;
    RETURN EXISTS (SELECT FROM pg_roles WHERE rolname = current_setting('pgcapture.caller_role')
            AND pg_has_role(oid, (SELECT relowner FROM pg_class WHERE oid = 'pgcapture.ddl_logs'::regclass), 'USAGE'))
        AND (words ~ '^(CREATE|DROP) TRIGGER (IF EXISTS )?repack_trigger ([A-Z ]+ )?ON pgcapture[.]'
            OR EXISTS (SELECT FROM pg_class WHERE relnamespace = 'pgcapture'::regnamespace
                AND oid::text = substring(words FROM '[[:<:]]repack[.](?:pk|log|table)_([0-9]+)[[:>:]]')));
END
$function$;

-- In sql_drop: lists what the statement has dropped, and the statements that drop the same objects by name.
CREATE OR REPLACE FUNCTION pgcapture.dropped_objects()
RETURNS jsonb LANGUAGE plpgsql AS $function$
BEGIN
    RETURN (
        SELECT jsonb_build_object(
            'dropped', jsonb_agg(CASE WHEN object_type IN ('type', 'composite type')
                THEN jsonb_build_array(schema_name, object_name) ELSE to_jsonb(address_names) END)
                FILTER (WHERE objsubid > 0 OR classid = ANY (
                    '{pg_class, pg_proc, pg_type, pg_namespace, pg_extension, pg_policy, pg_trigger}'::regclass[])),
            'drops', string_agg(format('DROP %s IF EXISTS %s CASCADE', keyword, object_identity), '; ')
                FILTER (WHERE original AND keyword IS NOT NULL))
        FROM pg_event_trigger_dropped_objects(), LATERAL (SELECT CASE
            WHEN object_type = 'statistics object' THEN 'statistics'
            WHEN object_type IN ('function', 'procedure', 'aggregate') THEN 'routine'
            WHEN object_type = 'foreign-data wrapper' THEN 'foreign data wrapper'
            WHEN object_type ~ '^(server|cast|conversion|operator.*|text search .*)$'
                AND classid NOT IN ('pg_amop'::regclass, 'pg_amproc'::regclass) THEN object_type
            WHEN object_type IN ('table', 'view', 'materialized view', 'foreign table', 'sequence', 'index', 'type',
                'schema', 'extension', 'trigger', 'policy', 'rule', 'collation') THEN object_type
            END) a(keyword)
        WHERE NOT is_temporary AND address_names[1] IS DISTINCT FROM 'pg_temp' AND object_type <> 'toast table'
        HAVING count(*) > 0);
END
$function$;

-- In ddl_command_end: lists the relations, types, routines and extensions that the statement has touched, with their facts.
-- `words` is the statement without its comments.
CREATE OR REPLACE FUNCTION pgcapture.touched_objects(tag text, words text)
RETURNS jsonb LANGUAGE plpgsql SET TimeZone = 'UTC' SET DateStyle = 'ISO, MDY' SET IntervalStyle = 'postgres'
SET extra_float_digits = 3 SET bytea_output = 'hex' SET standard_conforming_strings = on
SET quote_all_identifiers = off AS $function$
#variable_conflict use_column
DECLARE
    may_add_column constant boolean := tag IN ('ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER TYPE')
        AND words ~* ('[[:<:]]add[[:>:]](?![[:space:]]*(constraint|primary|unique|foreign|check'
            || '|generated[[:space:]]+(always|by))[[:>:]])');
    -- A newer replica may have a NOT NULL constraint of the name that the statement drops.
    may_drop_not_null constant boolean := words ~* '[[:<:]]drop[[:space:]]+constraint[[:>:]].*_not_null'
        AND current_setting('transaction_isolation') = 'read committed';
    -- A call of now() is no constant, but 'now()' is one. An escape sequence can spell any word.
    reads_clock constant boolean := words ~* '[[:<:]](now|today|tomorrow|yesterday)[[:>:]](?![[:space:]]*[(])'
        OR words ~* $re$['$][[({" ]*now|now[ ()]*[]}" ]*'|\\[xu0-7]$re$;
BEGIN
    RETURN (
        WITH RECURSIVE touched (kind, id) AS (
            SELECT CASE classid WHEN 'pg_type'::regclass THEN 'type' WHEN 'pg_proc'::regclass THEN 'routine'
                WHEN 'pg_extension'::regclass THEN 'extension' ELSE 'relation' END,
                CASE classid
                WHEN 'pg_class'::regclass THEN coalesce((SELECT indrelid FROM pg_index WHERE indexrelid = objid), objid)
                WHEN 'pg_trigger'::regclass THEN (SELECT tgrelid FROM pg_trigger WHERE oid = objid)
                WHEN 'pg_policy'::regclass THEN (SELECT polrelid FROM pg_policy WHERE oid = objid)
                WHEN 'pg_constraint'::regclass THEN (SELECT conrelid FROM pg_constraint WHERE oid = objid)
                WHEN 'pg_rewrite'::regclass THEN (SELECT ev_class FROM pg_rewrite WHERE oid = objid AND reads_clock)
                WHEN 'pg_statistic_ext'::regclass THEN (SELECT stxrelid FROM pg_statistic_ext WHERE oid = objid)
                WHEN 'pg_type'::regclass THEN objid
                WHEN 'pg_proc'::regclass THEN objid
                WHEN 'pg_extension'::regclass THEN objid
                END
            FROM pg_event_trigger_ddl_commands()
            UNION SELECT kind, inhrelid FROM touched JOIN pg_inherits i ON inhparent = id
            WHERE tag IN ('ALTER TABLE', 'ALTER FOREIGN TABLE') AND (pgcapture.is_recent(i.xmin) OR EXISTS (
                SELECT FROM pg_attribute a WHERE attrelid = inhrelid AND pgcapture.is_recent(a.xmin)))
        ), subject AS (
            SELECT row_number() OVER () AS n, kind, id, reads_clock AS has_clock, nspname, name, is_heap
            FROM touched, LATERAL (
                SELECT relnamespace, relname, relkind = 'r' FROM pg_class WHERE kind = 'relation' AND oid = id
                -- An older snapshot may still show an earlier name.
                AND relname = (pg_identify_object_as_address(tableoid, oid, 0)).object_names[2]
                UNION ALL SELECT typnamespace, typname, false FROM pg_type WHERE kind = 'type' AND oid = id
                UNION ALL SELECT pronamespace, proname, false FROM pg_proc WHERE kind = 'routine' AND oid = id
                UNION ALL SELECT extnamespace, extname, false FROM pg_extension WHERE kind = 'extension' AND oid = id
            ) named(namespace, name, is_heap), LATERAL (SELECT nspname FROM pg_namespace WHERE oid = namespace) a
            WHERE nspname !~ '^pg_' AND nspname <> 'pgcapture'
        ), facts AS (
            SELECT n, jsonb_agg(jsonb_build_object('class', class, 'text', fact)) AS facts FROM (
/* facts.sql */
            ) found JOIN subject USING (n)
            -- A row that another transaction wrote may be unlocked, and so change again before this one commits.
            WHERE (pgcapture.is_recent(written) AND pgcapture.is_own_write(written)
                OR may_drop_not_null AND fact ~ '^column .* not null')
            AND CASE WHEN class <> 'value' THEN true WHEN may_add_column AND is_heap THEN pg_relation_size(id) > 0 END
            GROUP BY n
        )
        SELECT jsonb_build_object(
            'objects', jsonb_agg(jsonb_build_object('kind', kind, 'schema', nspname, 'name', name, 'facts', facts,
                -- A composite type stands for its typed tables.
                'is_uncapturable', (SELECT true FROM pg_class c WHERE kind = 'relation' AND c.oid = id AND CASE c.relkind
                    WHEN 'c' THEN NOT EXISTS (SELECT FROM pg_class typed WHERE typed.reloftype = c.reltype)
                    ELSE c.relkind IN ('v', 'm', 'f') END))),
            'corrections', CASE WHEN reads_clock THEN pgcapture.clock_correction(array_agg(id) FILTER (WHERE kind = 'relation')) END)
        FROM subject LEFT JOIN facts USING (n));
END
$function$;

-- In ddl_command_end: describes the tables and the enums that the statement has created or altered. It describes only
-- objects that this transaction has locked, because another transaction could change any other object and commit first.
-- Partitions are left out unless they are published under their own names, because there can be thousands with the columns of
-- their parent. If the result would be inexact or large, it is only a flag. Sessions read the missing schemas from the catalog.
CREATE OR REPLACE FUNCTION pgcapture.table_schemas()
RETURNS jsonb LANGUAGE plpgsql SET TimeZone = 'UTC' SET DateStyle = 'ISO, MDY' SET IntervalStyle = 'postgres'
SET extra_float_digits = 3 SET bytea_output = 'hex' SET standard_conforming_strings = on
SET quote_all_identifiers = off AS $function$
DECLARE
    incomplete constant jsonb := '{"schemas_incomplete": true}';
    tables_max constant int := 100;
    bytes_max constant int := 262144;
    ids oid[];
    result jsonb;
BEGIN
    -- An older snapshot would miss what other transactions have changed.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RETURN incomplete;
    END IF;
    ids := ARRAY(
        WITH RECURSIVE touched (id, is_named) AS (
            SELECT objid, true FROM pg_event_trigger_ddl_commands()
            WHERE object_type IN ('table', 'table column', 'foreign table', 'foreign table column')
            -- Children depend on their parent normally, and partitions automatically.
            UNION SELECT objid, false FROM touched JOIN pg_depend ON refobjid = id
            WHERE refclassid = 'pg_class'::regclass AND classid = 'pg_class'::regclass AND deptype = 'n')
        SELECT DISTINCT id FROM touched
        WHERE (
            SELECT relkind IN ('r', 'p') AND relpersistence = 'p' AND NOT relispartition
                AND relnamespace <> 'pgcapture'::regnamespace
            FROM pg_class WHERE oid = id)
        AND (is_named OR id IN (
            SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock')));
    ids := ids || ARRAY(
        WITH RECURSIVE tree (id, is_named) AS (
            SELECT objid, true FROM pg_event_trigger_ddl_commands() WHERE object_type IN ('table', 'table column')
            UNION SELECT inhrelid, false FROM tree JOIN pg_inherits ON inhparent = id
            WHERE NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = id))
        SELECT DISTINCT id FROM tree WHERE CASE WHEN (SELECT relispartition FROM pg_class WHERE oid = id) THEN
            ARRAY(SELECT DISTINCT prrelid FROM pg_publication_rel WHERE prrelid = ANY (pgcapture.with_ancestors(id))) = ARRAY[id]
            AND (is_named OR id IN (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'))
            -- A publication without publish_via_partition_root also sends the partitions of its tables under their own names.
            OR is_named AND (SELECT relkind = 'r' AND relpersistence = 'p' FROM pg_class WHERE oid = id) AND (
                SELECT bool_and(NOT pubviaroot OR NOT puballtables AND p.oid NOT IN (
                    SELECT pgcapture.listing_publications(array_remove(pgcapture.with_ancestors(id), id))))
                FROM pg_publication p WHERE p.oid = ANY (pgcapture.source_publications())
                AND (puballtables OR p.oid IN (SELECT pgcapture.listing_publications(pgcapture.with_ancestors(id)))))
        END);
    IF cardinality(ids) > tables_max THEN
        RETURN incomplete;
    END IF;
    WITH subject (id) AS (SELECT unnest(ids))
    SELECT jsonb_build_object('schemas', coalesce(jsonb_agg(description), '[]')) INTO result FROM (
/* schemas.sql */
    ) described;
    result := result || jsonb_build_object('enums', (
        SELECT jsonb_object_agg(objid::text, ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = objid ORDER BY enumsortorder))
        FROM pg_event_trigger_ddl_commands() WHERE object_type = 'type'
        AND EXISTS (SELECT FROM pg_enum e WHERE enumtypid = objid AND pgcapture.is_recent(e.xmin))));
    RETURN CASE WHEN octet_length(result::text) > bytes_max THEN incomplete ELSE result END;
EXCEPTION WHEN OTHERS THEN
    -- Replicas do not need the schemas, so the statement must still be recorded.
    RETURN incomplete;
END
$function$;

-- Returns the partition that an ALTER TABLE detaches; NULL for another statement.
CREATE OR REPLACE FUNCTION pgcapture.detached_partition(words text)
RETURNS oid LANGUAGE sql STABLE AS $function$
    SELECT pgcapture.find_relation(
        substring(words FROM '(?i)[[:<:]]detach[[:space:]]+partition[[:space:]]*((?:"[^"]*"|[^[:space:]"])+)'),
        current_setting('pgcapture.caller_schemas')::text[])
$function$;

-- Tells whether CREATE TABLE IF NOT EXISTS ... AS will find its name taken. It then does nothing and needs no privilege.
CREATE OR REPLACE FUNCTION pgcapture.makes_nothing(words text)
RETURNS boolean LANGUAGE sql STABLE AS $function$
    SELECT pgcapture.find_relation(
        substring(words FROM '(?i)^[[:space:]]*create[[:space:]]+(?:unlogged[[:space:]]+)?table[[:space:]]+if'
            || '[[:space:]]+not[[:space:]]+exists[[:space:]]*'
            || '((?:(?:"[^"]*")+|[^[:space:]".(]+)(?:[[:space:]]*[.][[:space:]]*(?:(?:"[^"]*")+|[^[:space:]".(]+))*)'),
        ARRAY[current_setting('pgcapture.caller_schema')]) IS NOT NULL
$function$;

-- Replaces each LIKE that names a temporary table with that table's columns. If it has brought constraints or indexes
-- too, the fingerprint shows that a replica lacks them.
CREATE OR REPLACE FUNCTION pgcapture.without_temporary_like(statement text)
RETURNS text LANGUAGE plpgsql SET DateStyle = 'ISO' SET extra_float_digits = 3 SET quote_all_identifiers = on AS $function$
DECLARE
    has_escapes constant boolean := NOT current_setting('standard_conforming_strings')::boolean;
    done text := '';
    clause text[];
    place int;
    columns text;
BEGIN
    LOOP
        clause := regexp_match(statement, '([(,][[:space:]]*)(like[[:space:]]+((?:"[^"]*"|[^[:space:]",)])+)'
            || '((?:[[:space:]]+(?:in|ex)cluding[[:space:]]+[a-z]+)*))([[:space:]]*[,)])', 'i');
        EXIT WHEN clause IS NULL;
        place := strpos(statement, clause[1] || clause[2] || clause[5]) + length(clause[1]);
        done := done || left(statement, place - 1);
        statement := substr(statement, place);
        SELECT string_agg(concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
            'COLLATE ' || nullif(attcollation, 0)::regcollation,
            (SELECT 'CONSTRAINT ' || quote_ident(conname) FROM pg_constraint
                WHERE conrelid = attrelid AND contype = 'n' AND conkey = ARRAY[attnum]),
            CASE WHEN attnotnull THEN 'NOT NULL' END,
            CASE WHEN clause[4] ~* 'including[[:space:]]+(all|defaults)' AND attgenerated = ''
                THEN 'DEFAULT (' || pg_get_expr(adbin, adrelid) || ')' END), ', ' ORDER BY attnum)
        INTO columns FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
        LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
        WHERE c.oid = pgcapture.find_relation(clause[3], current_setting('pgcapture.caller_schemas')::text[])
        AND relpersistence = 't' AND attnum > 0 AND NOT attisdropped;
        -- Inside a literal, a quoted name or a comment, a semicolon would not end the statement.
        IF columns IS NOT NULL AND (pgcapture.first_statement(done || '; ', false, has_escapes)).size IS NOT NULL THEN
            done := done || columns;
            statement := substr(statement, length(clause[2]) + 1);
        END IF;
    END LOOP;
    RETURN done || statement;
END
$function$;

-- Returns a GRANT or REVOKE on all objects in some schemas with the names of these objects; NULL for another statement.
-- When a replica runs it, transactions that committed first may have created more objects there.
CREATE OR REPLACE FUNCTION pgcapture.exact_grant(statement text)
RETURNS text LANGUAGE plpgsql STABLE SET quote_all_identifiers = on AS $function$
DECLARE
    parts constant text[] := regexp_match(statement, '(?i)^([^"]*)[[:space:]]on[[:space:]]+all[[:space:]]+([a-z]+)'
        || '[[:space:]]+in[[:space:]]+schema[[:space:]]+((?:(?:(?:"[^"]*")+|[^[:space:]",]+)[[:space:]]*,[[:space:]]*)*'
        || '(?:(?:"[^"]*")+|[^[:space:]",]+))([[:space:]]+(?:to|from)[[:space:]].*)$');
    kind constant text := rtrim(lower(parts[2]), 's');
    schemas oid[];
    start constant text := parts[1] || ' ON ' || kind || ' ';
    names text;
    members text[];
BEGIN
    -- An older snapshot would miss objects.
    IF parts IS NULL OR current_setting('transaction_isolation') <> 'read committed' THEN
        RETURN NULL;
    END IF;
    schemas := ARRAY(SELECT to_regnamespace(name[1]) FROM regexp_matches(parts[3], '(?:"[^"]*")+|[^[:space:]",]+', 'g') name);
    SELECT string_agg(name, ', ') FILTER (WHERE NOT is_optional), array_agg(name) FILTER (WHERE is_optional)
    INTO names, members FROM (
        SELECT oid::regclass::text, tableoid, oid FROM pg_class WHERE relnamespace = ANY (schemas)
        AND CASE kind WHEN 'table' THEN relkind IN ('r', 'p', 'v', 'm', 'f') WHEN 'sequence' THEN relkind = 'S' END
        UNION ALL SELECT oid::regprocedure::text, tableoid, oid FROM pg_proc WHERE pronamespace = ANY (schemas)
        AND CASE kind WHEN 'function' THEN prokind <> 'p' WHEN 'procedure' THEN prokind = 'p' ELSE kind = 'routine' END
    ) found (name, class, id), LATERAL (
        -- A replica's version of an extension may lack a member. The applier cannot replace SESSION_USER inside a block.
        SELECT parts[4] !~* 'session_user'
            AND EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = id AND deptype = 'e')
    ) optional (is_optional);
    RETURN concat_ws('; ', coalesce(start || names || parts[4], 'SELECT'), CASE WHEN members IS NOT NULL THEN
        pgcapture.replica_block(format(
            $sql$EXECUTE (SELECT coalesce(%L || string_agg(name, ', ') || %L, '') FROM unnest(%L::text[]) name
                WHERE to_reg%s(name) IS NOT NULL)$sql$,
            start, parts[4], members, CASE WHEN kind IN ('table', 'sequence') THEN 'class' ELSE 'procedure' END)) END);
END
$function$;

-- Writes the row of the running statement.
--
-- CREATE TABLE AS and SELECT INTO are written before they run, because their rows follow in the stream. Other statements
-- are written afterwards, when PostgreSQL reports what they touched. Left out are temporary objects, members of
-- extensions, and objects of this server: publications, subscriptions, user mappings and our own schema.
CREATE OR REPLACE FUNCTION pgcapture.record_ddl() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET jit = off SET plan_cache_mode = force_generic_plan AS $function$
-- pgcapture DDL capture, version 26
DECLARE
    is_drop constant boolean := TG_TAG LIKE 'DROP %' AND TG_TAG <> 'DROP OWNED';
    author text := current_setting('pgcapture.caller_role', true);
    stack text;
    found record;
    total int;
    is_temporary boolean := false;
    is_apart boolean := false;
    kept text;
    effects jsonb;
    number int;
BEGIN
    IF TG_TAG IN ('REFRESH MATERIALIZED VIEW', 'REINDEX')
        OR TG_TAG LIKE '%PUBLICATION' OR TG_TAG LIKE '%SUBSCRIPTION' OR TG_TAG LIKE '%USER MAPPING'
        OR TG_TAG IN ('CREATE TABLE AS', 'SELECT INTO') AND TG_EVENT <> 'ddl_command_start'
        OR pgcapture.is_replaying()
    THEN
        RETURN;
    END IF;
    stack := pgcapture.call_stack();
    IF pgcapture.is_own_statement(stack) THEN
        author := NULL;
        IF current_setting('pgcapture.own_statement') <> 'recorded' THEN
            RETURN;
        END IF;
    END IF;
    IF TG_EVENT = 'sql_drop' THEN
        effects := pgcapture.dropped_objects();
        IF NOT is_drop THEN
            -- The row of the statement follows at its end.
            IF effects ->> 'dropped' IS NOT NULL THEN
                PERFORM pgcapture.write_notice(effects, NULL::text);
            END IF;
            RETURN;
        END IF;
        SELECT bool_and(in_temp), CASE WHEN bool_or(in_temp)
                THEN string_agg(object_identity, ', ') FILTER (WHERE NOT in_temp) END,
            bool_and(address_names[1] = 'pgcapture')
        INTO is_temporary, kept, is_apart
        -- Older minor versions do not set is_temporary for triggers and policies.
        FROM pg_event_trigger_dropped_objects() d, LATERAL (SELECT d.is_temporary OR address_names[1] = 'pg_temp') a(in_temp)
        WHERE original;
    ELSIF TG_EVENT = 'ddl_command_end' AND NOT is_drop THEN
        SELECT count(*),
            bool_and(CASE WHEN pg_my_temp_schema() = 0 OR objid IS NULL THEN false
                ELSE pgcapture.is_temporary(classid, objid) END),
            bool_and(object_type IN ('publication', 'subscription')
                OR schema_name = 'pgcapture' OR object_type = 'schema' AND object_identity = 'pgcapture')
        INTO total, is_temporary, is_apart FROM pg_event_trigger_ddl_commands();
    END IF;
    IF pgcapture.is_in_script() THEN
        PERFORM set_config('pgcapture.words', '', true);
        RETURN;
    END IF;
    found := pgcapture.running_statement(stack, TG_TAG, TG_EVENT <> 'sql_drop');
    -- For watch_tables(), which fires next.
    PERFORM set_config('pgcapture.words', CASE WHEN TG_TAG IN ('ALTER TABLE', 'ALTER SCHEMA') THEN left(found.words, 10000)
        WHEN TG_TAG ~ '^DROP' THEN right(found.words, 100) ELSE '' END, true);
    IF TG_TAG = 'GRANT' AND author IS NOT NULL THEN
        PERFORM pgcapture.revoke_excess(found.words);
    END IF;
    IF found.is_member OR is_temporary OR is_apart OR is_drop AND TG_EVENT = 'ddl_command_end'
        OR pgcapture.is_repacking(found.words)
        -- Nothing has changed, or REFRESH MATERIALIZED VIEW CONCURRENTLY works with tables of its own.
        OR total = 0 AND found.words ~* '[[:<:]](if[[:space:]]+(not[[:space:]]+)?exists|pg_temp_[0-9]+)[[:>:]]'
        OR TG_EVENT = 'ddl_command_start'
            AND (pgcapture.makes_temporary(found.words) OR pgcapture.makes_nothing(found.words))
        OR TG_TAG IN ('GRANT', 'REVOKE') AND found.words ~* ('[[:space:]](on[[:space:]]+([a-z]+[[:space:]]+)?pgcapture[.]'
            || '|schema[[:space:]]+pgcapture[[:space:]]+(to|from)[[:space:]])')
    THEN
        RETURN;
    END IF;
    IF kept IS NOT NULL THEN
        found.statement := TG_TAG
            || CASE WHEN found.words ~* '[[:<:]]if[[:space:]]+exists[[:>:]]' THEN ' IF EXISTS ' ELSE ' ' END
            || kept || CASE WHEN found.words ~* '[[:<:]]cascade[[:space:]]*$' THEN ' CASCADE' ELSE '' END;
    ELSIF TG_TAG IN ('GRANT', 'REVOKE') AND pg_my_temp_schema() <> 0 AND found.statement IS NOT NULL THEN
        found.statement := pgcapture.without_temporary(found.statement);
        IF found.statement IS NULL THEN
            RETURN;
        END IF;
    ELSIF TG_TAG = 'CREATE TABLE' AND pg_my_temp_schema() <> 0 THEN
        found.statement := pgcapture.without_temporary_like(found.statement);
    END IF;
    IF TG_EVENT = 'ddl_command_end' AND total > 0 AND TG_TAG NOT IN ('GRANT', 'REVOKE', 'COMMENT') THEN
        effects := pgcapture.touched_objects(TG_TAG, found.statement) || jsonb_build_object(
            'uses', pgcapture.used_objects(), 'lists_all_uses', true,
            'is_unselected', CASE TG_TAG WHEN 'CREATE TABLE' THEN pgcapture.are_unselected() END);
        IF TG_TAG IN ('CREATE TABLE', 'CREATE SCHEMA', 'ALTER TABLE', 'ALTER FOREIGN TABLE', 'ALTER TYPE') THEN
            effects := effects || pgcapture.table_schemas();
        END IF;
        IF TG_TAG IN ('CREATE TABLE', 'ALTER TABLE', 'CREATE INDEX') THEN
            effects := effects || pgcapture.replay_adjustments(TG_TAG, found.words, effects ->> 'corrections');
        END IF;
        IF TG_TAG = 'ALTER TYPE' AND found.words ~* '[[:<:]]((add|rename)[[:space:]]+value|(add|drop|rename)[[:space:]]+attribute)[[:>:]]'
            OR TG_TAG = 'ALTER TABLE' AND found.words ~* ('[[:<:]](add|drop|rename)[[:>:]]'
                || '(?![[:space:]]+(constraint|primary|unique|foreign|check|default|not|to)(?![^[:space:](,"]))')
        THEN
            PERFORM pgcapture.report_type_users(TG_TAG, found.words);
            PERFORM pgcapture.report_hidden_defaults(TG_TAG) WHERE CASE TG_TAG
                WHEN 'ALTER TYPE' THEN found.words ~* '[[:<:]]add[[:space:]]+attribute[[:>:]]'
                ELSE found.words ~* '[[:<:]]add[[:>:]]' AND current_setting('transaction_isolation') <> 'read committed' END;
        END IF;
        IF TG_TAG = 'CREATE INDEX' THEN
            effects := effects || jsonb_build_object('exact', pgcapture.exact_index(found.statement));
        ELSIF found.words ~* '[[:<:]]from[[:space:]]+current[[:>:]]' AND TG_TAG ~ ' (FUNCTION|PROCEDURE|ROUTINE)$' THEN
            effects := effects || jsonb_build_object('preparations', pgcapture.settings_preparation(found.words));
        END IF;
        PERFORM pgcapture.remember_owners(false);
    ELSIF TG_TAG IN ('GRANT', 'REVOKE') THEN
        effects := jsonb_build_object('exact', pgcapture.exact_grant(found.statement));
    END IF;
    PERFORM pgcapture.note_grantees(TG_TAG, found.words) WHERE TG_EVENT <> 'sql_drop';
    -- This stays a string, because the statement's code can change the setting.
    effects := coalesce(effects, '{}')
        || jsonb_build_object('shadowing', nullif(current_setting(pgcapture.shadowing_setting(stack), true), ''),
            'effective_path', CASE WHEN author IS NOT NULL THEN pgcapture.effective_path() END);
    IF author IS NOT NULL AND TG_EVENT <> 'ddl_command_start' AND TG_TAG NOT IN ('GRANT', 'REVOKE') THEN
        effects := effects
            || jsonb_build_object('rights', pgcapture.author_rights(author, found.words, TG_EVENT = 'ddl_command_end'));
    END IF;
    number := pgcapture.recorded_count() + 1;
    PERFORM set_config('pgcapture.recorded', number::text, true);
    -- The rest of the client's message is not written: it may hold passwords and rows.
    PERFORM pgcapture.write_row(coalesce(found.statement, '-- not recorded'), TG_TAG,
        CASE WHEN found.statement IS NOT NULL THEN number END, author, effects);
EXCEPTION WHEN OTHERS THEN
    PERFORM pgcapture.report_failure(TG_TAG, SQLERRM);
END
$function$;
