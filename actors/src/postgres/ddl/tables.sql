-- Keeps our publications in step with the application's DDL, without making a statement fail or wait.
--
-- A publication is ours when pgcapture.ddl_patterns has rows for it. A table in one of its spares counts as its member.

-- Sends a logical message about a table: schema, name and `more`, separated by zero bytes. Consumers read these, and so
-- do the appliers of release 0.2.
CREATE OR REPLACE FUNCTION pgcapture.tell_of_table(kind text, id oid, more text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pg_logical_emit_message(true, 'pgcapture.' || kind, convert_to(object_names[1], 'UTF8') || decode('00', 'hex')
        || convert_to(object_names[2], 'UTF8') || decode('00', 'hex') || convert_to(more, 'UTF8'))
    -- Unlike a query of pg_class, this also finds a table that is newer than the transaction's snapshot.
    FROM pg_identify_object_as_address('pg_class'::regclass, id, 0);
    -- A message has the LSN of its end, which is that of the next change. Out of a subtransaction it may be decoded
    -- after that change. The empty message takes this risk instead.
    PERFORM pg_logical_emit_message(true, 'pgcapture.spacer', '');
    PERFORM pgcapture.report_parents(id) WHERE kind = 'table_stale' AND more = '';
END
$function$;

-- Reports that a table has rows which the stream lacks: for one publication, or for all when `publication` is empty.
-- Replicas always get the report, and consumers if `to_consumers` is true.
CREATE OR REPLACE FUNCTION pgcapture.send_stale(id oid, publication text, to_consumers boolean)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    stale constant jsonb := (
        SELECT jsonb_build_object('schema', object_names[1], 'table', object_names[2], 'publication', publication)
        FROM pg_identify_object_as_address('pg_class'::regclass, id, 0)
        WHERE type = 'table' AND object_names[1] !~ '^(pg_temp|pgcapture$)');
BEGIN
    IF stale IS NOT NULL THEN
        PERFORM pgcapture.tell_of_table('table_stale', id, publication) WHERE to_consumers;
        PERFORM pgcapture.write_notice(jsonb_build_object('stale', stale), NULL::text);
    END IF;
END
$function$;

CREATE OR REPLACE FUNCTION pgcapture.report_stale(id oid, publication text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pgcapture.send_stale(id, publication, true);
END
$function$;

-- Describes the table that CREATE TABLE AS has made. Replicas create it from this and never run the query.
CREATE OR REPLACE FUNCTION pgcapture.report_made(id oid)
RETURNS void LANGUAGE plpgsql SET quote_all_identifiers = on AS $function$
DECLARE
    author constant text := current_setting('pgcapture.caller_role');
    made constant jsonb := (
        SELECT jsonb_build_object('schema', nspname, 'table', relname, 'has_rows', pg_relation_size(id) > 0,
            'sql', concat_ws(' ', 'CREATE', CASE relpersistence WHEN 'u' THEN 'UNLOGGED' END, 'TABLE', id::regclass,
                format('(%s)', (
                    SELECT string_agg(concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
                        'COLLATE ' || nullif(attcollation, 0)::regcollation), ', ' ORDER BY attnum)
                    FROM pg_attribute WHERE attrelid = id AND attnum > 0)),
                (SELECT 'USING ' || quote_ident(amname) FROM pg_am WHERE oid = relam),
                (SELECT 'WITH (' || string_agg(format('%I = %L', option_name, option_value), ', ') || ')'
                    FROM pg_options_to_table(reloptions))))
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = id);
BEGIN
    PERFORM pgcapture.tell_of_table('table_made', id, made ->> 'sql');
    PERFORM pgcapture.write_notice(
        jsonb_build_object('made', made, 'rights', pgcapture.author_rights(author, '', true),
            'objects', jsonb_build_array(jsonb_build_object('kind', 'relation', 'schema', made -> 'schema', 'name', made -> 'table')),
            'is_unselected', pgcapture.are_unselected()) || pgcapture.table_schemas(), author);
END
$function$;

-- Tells whether this transaction has made a table. No statement touches the rows of system columns.
CREATE OR REPLACE FUNCTION pgcapture.is_new_table(id oid)
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    RETURN EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attnum = -1 AND pgcapture.is_own_write(xmin));
END
$function$;

-- Tells whether PostgreSQL accepts UPDATE and DELETE on a table that has this replica identity and is in a publication.
-- From 18 on the generated columns of the identity must be published.
CREATE OR REPLACE FUNCTION pgcapture.accepts_updates(id oid, setting text, publication oid)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
DECLARE
    key_columns int2[];
BEGIN
    IF setting <> 'f' THEN
        SELECT (indkey::int2[])[0:indnkeyatts - 1] INTO key_columns FROM pg_index
        WHERE indrelid = id AND indisvalid AND indimmediate
        AND CASE setting WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
    END IF;
    RETURN current_setting('server_version_num')::int < 180000 OR NOT EXISTS (
        SELECT FROM pg_attribute WHERE attrelid = id AND NOT attisdropped AND attgenerated <> ''
        AND (setting = 'f' OR attnum = ANY (key_columns))
        AND NOT (attgenerated = 's' AND (
            SELECT to_jsonb(p) ->> 'pubgencols' = 's' FROM pg_publication p WHERE oid = publication)));
END
$function$;

-- From 18 on: has a publication send stored generated columns, if only that keeps it from taking a table with this
-- replica identity. Returns whether it takes the table then.
CREATE OR REPLACE FUNCTION pgcapture.make_acceptable(id oid, setting text, publication oid)
RETURNS boolean LANGUAGE plpgsql AS $function$
DECLARE
    publication_name constant name := (SELECT pubname FROM pg_publication WHERE oid = publication);
BEGIN
    IF pgcapture.accepts_updates(id, setting, publication) THEN
        RETURN true;
    ELSIF setting <> 'f' OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attgenerated = 'v') THEN
        RETURN false;
    ELSIF pgcapture.run_own(
        format('ALTER PUBLICATION %I SET (publish_generated_columns = stored)', publication_name), false)
    THEN
        PERFORM pgcapture.notify_client('NOTICE'::text, format(
            'pgcapture captures stored generated columns from now on, because %s has REPLICA IDENTITY FULL', id::regclass),
            NULL::text);
        RETURN true;
    END IF;
    RETURN false;
END
$function$;

-- Notes that a table is to be published as soon as that is possible and harmless: state of kind `unpublished`. The node
-- would otherwise take an older table for one that was left out on purpose.
CREATE OR REPLACE FUNCTION pgcapture.publish_later(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    INSERT INTO pgcapture.ddl_state (kind, relation) SELECT 'unpublished', id
    WHERE NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'unpublished' AND relation = id);
END
$function$;

-- Tells whether the patterns of a publication select a table, by its own name or by that of a table above it.
CREATE OR REPLACE FUNCTION pgcapture.is_selected(id oid, wanting oid)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN (SELECT coalesce(NOT bool_or(is_excluded), false)
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, pgcapture.ddl_patterns
        WHERE c.oid = ANY (pgcapture.with_ancestors(id))
        AND publication = wanting AND nspname LIKE schema_like AND relname LIKE table_like);
END
$function$;

-- In ddl_command_end: tells whether the patterns of every source leave out the statement's tables.
CREATE OR REPLACE FUNCTION pgcapture.are_unselected()
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    RETURN NOT EXISTS (SELECT FROM pg_event_trigger_ddl_commands(), pg_publication p WHERE object_type = 'table'
        AND (puballtables OR p.oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid = 'pgcapture.ddl_logs'::regclass))
        AND (p.oid NOT IN (SELECT publication FROM pgcapture.ddl_patterns) OR pgcapture.is_selected(objid, p.oid)));
END
$function$;

-- Tells whether the node may publish a partition as part of a table above it, which it does if that table is selected and
-- has a key. If the node has published other partitions of that table instead, it has decided against that.
CREATE OR REPLACE FUNCTION pgcapture.awaits_ancestor(id oid, wanting oid)
RETURNS boolean LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN EXISTS (SELECT FROM pg_partition_ancestors(id) JOIN pg_index ON indrelid = relid AND indisprimary
        WHERE relid <> id AND pgcapture.is_selected(indrelid, wanting) AND NOT EXISTS (
            SELECT FROM pg_inherits JOIN pg_publication_rel ON prrelid = inhrelid WHERE inhparent = relid AND prpubid = wanting));
END
$function$;

-- Adds a table to the publications that want it. When other transactions hold a publication and all its spares, the node
-- adds the table later and reports its earlier rows as missing. The node also decides about tables that have partitions
-- already.
CREATE OR REPLACE FUNCTION pgcapture.publish_table(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    above constant oid[] := pgcapture.with_ancestors(id);
    wanting record;
    is_added boolean;
BEGIN
    FOR wanting IN SELECT pubname, p.oid, relreplident::text AS setting, relkind = 'p' AND relhassubclass AS has_partitions,
            relkind = 'p' AND (relhassubclass OR relreplident <> 'd')
                OR relispartition AND pgcapture.awaits_ancestor(id, p.oid) AS is_for_node
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, pg_publication p
        WHERE c.oid = id AND relkind IN ('r', 'p') AND relpersistence = 'p'
        AND nspname <> 'pgcapture' AND NOT puballtables AND pg_has_role(pubowner, relowner, 'USAGE')
        AND p.oid IN (SELECT publication FROM pgcapture.ddl_patterns) AND pgcapture.is_selected(c.oid, p.oid)
        AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = ANY (above) AND pgcapture.main_publication(prpubid) = p.oid)
    LOOP
        is_added := false;
        IF pgcapture.make_acceptable(id, wanting.setting, wanting.oid) THEN
            IF NOT wanting.is_for_node THEN
                is_added := pgcapture.add_table(id, wanting.oid);
            END IF;
            -- The table may be dropped again before the node adds it.
            IF NOT is_added AND (wanting.has_partitions OR NOT wanting.is_for_node) AND pgcapture.is_new_table(id) THEN
                PERFORM pgcapture.tell_of_table('table_stale', id, wanting.pubname::text);
            END IF;
        END IF;
        IF NOT is_added AND NOT pgcapture.is_new_table(id) THEN
            PERFORM pgcapture.publish_later(id);
        END IF;
    END LOOP;
END
$function$;

-- Returns a table and the partitioned tables above it.
CREATE OR REPLACE FUNCTION pgcapture.with_ancestors(id oid)
RETURNS oid[] LANGUAGE sql STABLE AS $function$
    SELECT id || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(id))
$function$;

-- Takes tables out of our publications until publishing them is harmless again. The application's statement would fail
-- otherwise, so this bypasses a lock on the publication, or else waits for it. The replica of an upgrade has our
-- publication too, perhaps without patterns.
CREATE OR REPLACE FUNCTION pgcapture.unpublish_tables(ids oid[])
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    holding record;
    may_delete boolean;
BEGIN
    FOR holding IN SELECT pubname, p.oid, prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid
        WHERE prrelid = ANY (ids) AND (pgcapture.is_our_publication(prpubid)
            OR pgcapture.is_replaying()
            AND prpubid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid = 'pgcapture.ddl_logs'::regclass))
    LOOP
        may_delete := pgcapture.may_delete_membership(holding.prrelid);
        IF NOT may_delete THEN
            PERFORM pgcapture.await_publication(holding.oid);
        END IF;
        IF pgcapture.run_own(
            format('ALTER PUBLICATION %I DROP TABLE ONLY %s', holding.pubname, holding.prrelid::regclass), false)
        THEN
            PERFORM pgcapture.publish_later(holding.prrelid);
        ELSIF may_delete THEN
            PERFORM pgcapture.delete_membership(holding.prrelid, holding.oid);
            PERFORM pgcapture.publish_later(holding.prrelid);
        ELSE
            PERFORM pgcapture.notify_client('WARNING'::text,
                format('pgcapture could not take %s out of publication %s', holding.prrelid::regclass, holding.pubname),
                'Another open transaction may have created a captured table. Try again when it has ended.'::text);
        END IF;
    END LOOP;
END
$function$;

-- Forgets the state of one kind about a table, without waiting for another transaction.
CREATE OR REPLACE FUNCTION pgcapture.forget_table(of_kind text, id oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pgcapture.forget_rows(ARRAY(SELECT ctid FROM pgcapture.ddl_state WHERE kind = of_kind AND relation = id));
END
$function$;

-- Stores the replica identity that FULL has replaced, unless it was our own DEFAULT in place of the application's NOTHING.
CREATE OR REPLACE FUNCTION pgcapture.remember_identity(id oid, setting text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    IF setting <> 'd' OR NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'identity' AND relation = id AND value = 'n') THEN
        PERFORM pgcapture.forget_table('identity', id);
        INSERT INTO pgcapture.ddl_state (kind, relation, value) VALUES ('identity', id, setting);
    END IF;
END
$function$;

-- Keeps UPDATE and DELETE working on a published table that has lost its key: the table has REPLICA IDENTITY FULL until
-- it has a key again. State of kind `identity` holds the setting that it had. Call it for parents before partitions.
CREATE OR REPLACE FUNCTION pgcapture.keep_writable(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    found_table record;
    holding oid[];
    former text;
    follows_parent boolean;
BEGIN
    SELECT relreplident::text AS setting, relkind, relispartition INTO found_table FROM pg_class
    WHERE oid = id AND relkind IN ('r', 'p') AND relpersistence = 'p';
    IF NOT FOUND THEN
        RETURN;
    END IF;
    holding := ARRAY(SELECT prpubid FROM pg_publication_rel WHERE prrelid = ANY (pgcapture.with_ancestors(id))
        AND pgcapture.is_our_publication(prpubid));
    -- The old rows of a partition are sent as if it had the identity of its root. A partition therefore keeps our FULL
    -- under a parent without a key, also after the application has set FULL on that parent itself.
    follows_parent := found_table.relispartition AND EXISTS (
        SELECT FROM pg_partition_ancestors(id) JOIN pg_class c ON c.oid = relid WHERE relid <> id AND relreplident = 'f'
        AND (EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'identity' AND relation = relid)
            OR found_table.setting = 'f' AND holding <> '{}'
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = relid AND indisprimary)));
    IF found_table.setting = 'f' THEN
        SELECT value INTO former FROM pgcapture.ddl_state WHERE kind = 'identity' AND relation = id;
    END IF;
    -- A table that waits to be published keeps the identity that it needs for that.
    IF former IN ('d', 'n') AND NOT follows_parent
        AND (holding <> '{}' OR pgcapture.accepts_updates(id, former, NULL::oid) OR NOT EXISTS (
            SELECT FROM pgcapture.ddl_state WHERE kind = 'unpublished' AND relation = ANY (pgcapture.with_ancestors(id))))
        AND true = ALL (SELECT pgcapture.accepts_updates(id, former, p) FROM unnest(holding) p)
    THEN
        IF pgcapture.run_own(format('ALTER TABLE ONLY %s REPLICA IDENTITY %s', id::regclass,
            CASE former WHEN 'd' THEN 'DEFAULT' ELSE 'NOTHING' END), true)
        THEN
            PERFORM pgcapture.forget_table('identity', id);
        END IF;
    ELSIF (NOT follows_parent OR found_table.setting = 'f')
        AND true = ALL (SELECT pgcapture.accepts_updates(id, found_table.setting, p) FROM unnest(holding) p)
    THEN
        RETURN;
    ELSIF found_table.relkind = 'p' AND found_table.setting = 'n' AND NOT follows_parent
        AND true = ALL (SELECT pgcapture.accepts_updates(id, 'd'::text, p) FROM unnest(holding) p)
    THEN
        -- FULL would have to be set on the partitions too, which the statement has not locked.
        IF pgcapture.run_own(format('ALTER TABLE ONLY %s REPLICA IDENTITY DEFAULT', id::regclass), true) THEN
            INSERT INTO pgcapture.ddl_state (kind, relation, value) VALUES ('identity', id, 'n');
            PERFORM pgcapture.notify_client('NOTICE'::text,
                format('pgcapture keeps REPLICA IDENTITY DEFAULT on %s, because it is captured', id::regclass), NULL::text);
        ELSE
            PERFORM pgcapture.suspend_table(id);
        END IF;
    ELSIF false = ANY (SELECT pgcapture.make_acceptable(id, 'f'::text, p) FROM unnest(holding) p) THEN
        -- The node publishes the other partitions one by one.
        PERFORM pgcapture.suspend_table(id);
    ELSIF found_table.setting = 'f' THEN
        RETURN;
    ELSIF pgcapture.run_own(format('ALTER TABLE ONLY %s REPLICA IDENTITY FULL', id::regclass), true) THEN
        PERFORM pgcapture.remember_identity(id, found_table.setting);
        PERFORM pgcapture.notify_client('NOTICE'::text,
            format('pgcapture has given %s REPLICA IDENTITY FULL, because it is captured and has no key', id::regclass), NULL::text);
    ELSE
        PERFORM pgcapture.suspend_table(id);
    END IF;
END
$function$;

-- Stops capturing a table without a key that cannot get REPLICA IDENTITY FULL now. Unless it has a virtual generated
-- column, the cause is another open transaction, and state of kind `keyless` makes the node try again.
CREATE OR REPLACE FUNCTION pgcapture.suspend_table(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    is_lasting constant boolean := EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attgenerated = 'v');
BEGIN
    PERFORM pgcapture.unpublish_tables(pgcapture.with_ancestors(id));
    INSERT INTO pgcapture.ddl_state (kind, relation) SELECT 'keyless', id
    WHERE NOT is_lasting AND NOT EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'keyless' AND relation = id);
    PERFORM pgcapture.notify_client('NOTICE'::text, format('pgcapture does not capture %s until %s', id::regclass,
        CASE WHEN is_lasting THEN 'it has a key again' ELSE 'it can give the table REPLICA IDENTITY FULL' END), NULL::text);
END
$function$;

-- Gives REPLICA IDENTITY FULL to a table that suspend_table() has noted, and to its partitions, where they still need it.
CREATE OR REPLACE FUNCTION pgcapture.resume_table(id oid, publication oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    keyless record;
BEGIN
    FOR keyless IN WITH RECURSIVE tree (relid, depth) AS (
            SELECT id, 0 UNION SELECT inhrelid, depth + 1 FROM tree JOIN pg_inherits ON inhparent = relid)
        SELECT relid, relreplident::text AS setting FROM tree JOIN pg_class c ON c.oid = relid
        WHERE (depth = 0 OR relispartition) AND relkind IN ('r', 'p') AND relpersistence = 'p'
        AND pgcapture.is_selected(relid, publication) AND NOT pgcapture.accepts_updates(relid, relreplident::text, publication)
        ORDER BY depth
    LOOP
        IF NOT pgcapture.make_acceptable(keyless.relid, 'f'::text, publication) THEN
            RETURN;
        END IF;
        CONTINUE WHEN keyless.setting = 'f';
        IF NOT pgcapture.run_own(format('ALTER TABLE ONLY %s REPLICA IDENTITY FULL', keyless.relid::regclass), true) THEN
            RETURN;
        END IF;
        PERFORM pgcapture.remember_identity(keyless.relid, keyless.setting);
    END LOOP;
    PERFORM pgcapture.forget_table('keyless', id);
    PERFORM pgcapture.republish_table(id);
END
$function$;

-- The same for a table that is newer than the snapshot of a repeatable-read transaction, which then sees neither its key nor
-- its publications. The node restores the replica identity if the table has not needed FULL.
CREATE OR REPLACE FUNCTION pgcapture.keep_unseen_writable(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    IF pg_get_replica_identity_index(id) IS NOT NULL OR EXISTS (SELECT FROM pg_class WHERE oid = id AND relreplident = 'f') THEN
        RETURN;
    ELSIF pgcapture.run_own(format('ALTER TABLE ONLY %s REPLICA IDENTITY FULL', id::regclass), true) THEN
        INSERT INTO pgcapture.ddl_state (kind, relation, value) VALUES ('identity', id, 'd');
    END IF;
END
$function$;

-- Publishes a table that publish_later() has noted, if it can be published now.
CREATE OR REPLACE FUNCTION pgcapture.republish_table(id oid)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    IF EXISTS (SELECT FROM pgcapture.ddl_state WHERE kind = 'unpublished' AND relation = id) THEN
        PERFORM pgcapture.publish_table(id);
        IF EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = ANY (pgcapture.with_ancestors(id))
            AND pgcapture.is_our_publication(prpubid))
            -- Another source may still wait for the table.
            AND NOT EXISTS (
                SELECT p.oid FROM pg_publication p
                WHERE p.oid IN (SELECT publication FROM pgcapture.ddl_patterns) AND pgcapture.is_selected(id, p.oid)
                EXCEPT SELECT pgcapture.listing_publications(pgcapture.with_ancestors(id)))
        THEN
            PERFORM pgcapture.forget_table('unpublished', id);
        END IF;
    END IF;
END
$function$;

-- Tells whether the rewrite of a table gives the same values on a replica: the statement only changes the types of
-- columns, with casts at most. A cast from text runs the type's input function, which may read the clock ('now') or the
-- catalog unless it is immutable. The search_path is unknown, so every type of that name counts. Enums are the same on a
-- replica. A cast to bytea depends on the encoding, which a replica need not share.
CREATE OR REPLACE FUNCTION pgcapture.only_casts(words text)
RETURNS boolean LANGUAGE sql STABLE AS $function$
    SELECT coalesce(regexp_replace(words,
        '[[:<:]]using[[:space:]]+(?!current_|local|session_|system_|(?:user|"?(?:[xc]min|[xc]max|ctid|tableoid))[[:>:]])'
            || '("[^"]*"|[a-z_][a-z0-9_]*)[[:space:]]*'
            || '(::[[:space:]]*[a-z0-9_."]+( precision| varying)?([(][0-9, ]+[)])?)*[[:space:]]*(,|$)',
        '', 'gi') !~* '[[:<:]](using|add)[[:>:]]', false)
    AND NOT EXISTS (
        SELECT FROM regexp_matches(words, '::[[:space:]]*(?:[a-z0-9_."]+[.])?"?([a-z0-9_]+)', 'gi') cast_to
        JOIN pg_type ON typname IN (cast_to[1], lower(cast_to[1])) JOIN pg_proc p ON p.oid = typinput
        WHERE provolatile <> 'i' AND typtype <> 'e' OR typname = 'bytea')
$function$;

-- Maps the names of a table's columns to their types. All integer types count as one, because a cast between them
-- changes no value.
CREATE OR REPLACE FUNCTION pgcapture.column_types(id oid)
RETURNS jsonb LANGUAGE sql STABLE AS $function$
    SELECT jsonb_object_agg(attname, CASE WHEN atttypid = ANY ('{int2, int4, int8}'::regtype[]) THEN 'integer'
        ELSE atttypid || ' ' || atttypmod END)
    FROM pg_attribute WHERE attrelid = id AND attnum > 0 AND NOT attisdropped
$function$;

-- Reports a rewrite that converts columns. Replicas repeat a plain cast, but it can round or cut the values that
-- consumers have received. before_ddl() has noted the former types.
CREATE OR REPLACE FUNCTION pgcapture.report_conversion(id oid, tag text, words text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    former constant jsonb := nullif(current_setting('pgcapture.column_types', true), '');
    present constant jsonb := pgcapture.column_types(id);
    may_change constant boolean := tag <> 'ALTER TABLE' OR words ~* '[[:<:]]using[[:>:]]' OR (present @> former) IS NOT TRUE;
BEGIN
    -- Types such as regclass hold OIDs, which differ on a replica.
    IF NOT pgcapture.only_casts(words) OR EXISTS (SELECT FROM jsonb_each_text(former)
        JOIN pg_type ON oid::text = split_part(value, ' ', 1) WHERE oid < 16384 AND typname ~ '^_?reg')
        -- Casts of money depend on lc_monetary, those to timetz on today's date, and those to name on the encoding.
        OR EXISTS (SELECT FROM jsonb_each_text(former) was JOIN jsonb_each_text(present) becomes USING (key)
            JOIN pg_type ON oid::text IN (split_part(was.value, ' ', 1), split_part(becomes.value, ' ', 1))
            WHERE was.value <> becomes.value AND oid < 16384 AND typname ~ '^_?(money|timetz|name)$')
        -- PostgreSQL does not report which casts the statement has used, and that of a user can return anything.
        OR may_change AND EXISTS (SELECT FROM pg_cast c JOIN pg_proc p ON p.oid = castfunc WHERE c.oid >= 16384
            AND (provolatile <> 'i' OR NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')))
    THEN
        PERFORM pgcapture.report_stale(id, ''::text);
    ELSIF may_change THEN
        PERFORM pgcapture.tell_of_table('table_stale', id, ''::text)
        WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = id AND relpersistence <> 'p');
    END IF;
END
$function$;

-- Returns the table of an ALTER TABLE, followed by the descendants that its SET EXPRESSION also changes.
CREATE OR REPLACE FUNCTION pgcapture.altered_tables(id oid, words text)
RETURNS oid[] LANGUAGE plpgsql STABLE AS $function$
BEGIN
    IF words !~* '[[:<:]]set[[:space:]]+expression[[:>:]]'
        OR words ~* '^[[:space:]]*alter[[:space:]]+table([[:space:]]+if[[:space:]]+exists)?[[:space:]]+only[[:>:]]'
    THEN
        RETURN ARRAY[id];
    END IF;
    RETURN ARRAY(WITH RECURSIVE tree (relid) AS (
        SELECT id UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = relid) TABLE tree);
END
$function$;

-- Runs before every statement.
CREATE OR REPLACE FUNCTION pgcapture.before_ddl() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET jit = off SET plan_cache_mode = force_generic_plan AS $function$
DECLARE
    stack text;
    words text;
    id oid;
    ids oid[];
    is_waiting boolean := false;
BEGIN
    -- A session updates its catalog caches when it takes a new lock, as this call does. Earlier triggers of the transaction
    -- have filled those caches and locked the catalogs, so the statement could otherwise see a table's former owner.
    PERFORM pg_relation_size(0::regclass);
    stack := pgcapture.call_stack();
    PERFORM pgcapture.note_shadowing(stack, TG_TAG);
    -- DROP INDEX CONCURRENTLY must be the first to write in its transaction.
    IF pgcapture.is_own_statement(stack) OR TG_TAG = 'DROP INDEX' AND current_query() ~* 'concurrently' THEN
        RETURN;
    ELSIF NOT pgcapture.is_replaying() THEN
        PERFORM pgcapture.check_owners();
    ELSE
        PERFORM pgcapture.report_replayed(TG_TAG);
    END IF;
    -- The stack lacks the text of a statement in a SQL function.
    IF TG_TAG = 'ALTER TABLE' AND concat(stack, current_query()) ~* 'unlogged|expression|type|SQL function "' THEN
        words := (pgcapture.running_statement(stack, TG_TAG, false)).words;
        id := pgcapture.find_relation(substring(words
            FROM '(?i)^[[:space:]]*alter[[:space:]]+table[[:space:]]*(?:if[[:space:]]+exists[[:space:]]+)?'
                || '(?:only[[:space:]]+)?((?:"[^"]*"|[^[:space:]"*])+)'),
            current_setting('pgcapture.caller_schemas')::text[]);
        PERFORM set_config('pgcapture.column_types', pgcapture.column_types(id)::text, true);
        -- On a published table PostgreSQL refuses SET UNLOGGED, and SET EXPRESSION for a virtual column.
        IF EXISTS (SELECT FROM pg_class
            WHERE oid = id AND pg_has_role(current_setting('pgcapture.caller_role')::name, relowner, 'USAGE'))
            AND (words ~* '[[:<:]]set[[:space:]]+unlogged[[:>:]]' OR words ~* '[[:<:]]set[[:space:]]+expression[[:>:]]'
                AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attgenerated = 'v'))
        THEN
            is_waiting := true;
            ids := pgcapture.altered_tables(id, words);
            PERFORM pgcapture.lock_for_removal(unnest(ids));
            is_waiting := false;
            PERFORM pgcapture.unpublish_tables(ids);
        END IF;
    ELSIF TG_TAG IN ('GRANT', 'REVOKE') THEN
        words := (pgcapture.running_statement(stack, TG_TAG, false)).words;
        is_waiting := true;
        PERFORM pgcapture.await_granted_tables(words);
    ELSIF TG_TAG = 'DROP OWNED' THEN
        words := (pgcapture.running_statement(stack, TG_TAG, false)).words;
        is_waiting := true;
        PERFORM pgcapture.await_granted_tables(words);
        is_waiting := false;
        -- A role that is no superuser cannot revoke our grants with this statement.
        words := lower(concat(stack, current_query(), words));
        PERFORM pgcapture.forget_readers(ARRAY(SELECT reader FROM pgcapture.readers()
            WHERE pg_has_role(current_setting('pgcapture.caller_role')::name, reader, 'USAGE')
            AND (position(lower(reader) IN words) > 0 OR words ~ '(current|session)_(user|role)')));
    ELSIF TG_TAG IN ('ALTER PUBLICATION', 'DROP PUBLICATION') THEN
        PERFORM set_config('pgcapture.ddl_publications', pgcapture.ddl_publications()::text, true);
        PERFORM set_config('pgcapture.partition_filters', pgcapture.partition_filters()::text, true);
        -- A publication may have been created without some operations.
        PERFORM pgcapture.check_operations(oid) FROM pg_publication
        WHERE TG_TAG = 'ALTER PUBLICATION' AND oid = ANY (pgcapture.source_publications())
        AND NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate)
        AND position(lower(pubname) IN lower(concat(stack, current_query()))) > 0;
        -- The statement expects every captured table in the publication itself.
        PERFORM pgcapture.gather_tables(oid) FROM pg_publication
        WHERE oid IN (SELECT publication FROM pgcapture.ddl_patterns)
        AND position(lower(pubname) IN lower(concat(stack, current_query()))) > 0
        AND pg_has_role(current_setting('pgcapture.caller_role')::name, pubowner, 'USAGE');
    END IF;
EXCEPTION WHEN OTHERS THEN
    -- The statement would have got this lock timeout or deadlock itself.
    IF is_waiting AND SQLSTATE IN ('55P03', '40P01') THEN
        RAISE;
    END IF;
    PERFORM pgcapture.notify_client('WARNING'::text, format('pgcapture could not prepare for this %s: %s', TG_TAG, SQLERRM),
        'Run `pgcapture source ddl install NAME` again, and verify replicas.'::text);
END
$function$;

-- After CREATE TABLE and ALTER TABLE: looks after one table that the statement has touched. `words` is an ALTER TABLE
-- without its comments.
CREATE OR REPLACE FUNCTION pgcapture.after_table(id oid, tag text, words text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    sets_identity constant boolean := words ~* '[[:<:]]replica[[:space:]]+identity[[:>:]]';
    sets_logged constant boolean := words ~* '[[:<:]]set[[:space:]]+logged[[:>:]]';
    detached constant oid := CASE WHEN words ~* 'detach' THEN pgcapture.detached_partition(words) END;
    below oid;
BEGIN
    IF tag IN ('CREATE TABLE AS', 'SELECT INTO') THEN
        PERFORM pgcapture.report_made(id);
        -- record_ddl() has run before the table existed.
        PERFORM pgcapture.remember_owners(false);
    ELSIF tag = 'ALTER TABLE' AND words ~* '[[:<:]]set[[:space:]]+schema[[:>:]]' THEN
        PERFORM pgcapture.report_schema_members(id);
    END IF;
    IF tag = 'ALTER TABLE' THEN
        PERFORM pgcapture.report_attached(id);
        PERFORM pgcapture.report_relabelled(id, detached) WHERE detached IS NOT NULL;
        -- Consumers usually lack the values of a generated column. Replicas have computed them.
        IF words ~* '[[:<:]]drop[[:space:]]+expression[[:>:]]'
            AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND pgcapture.is_recent(xmin) AND pgcapture.is_own_write(xmin))
        THEN
            FOR below IN WITH RECURSIVE tree (relid) AS (SELECT id UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = relid)
                SELECT relid FROM tree WHERE pg_relation_size(relid) > 0
            LOOP
                PERFORM pgcapture.tell_of_table('table_stale', below, ''::text);
            END LOOP;
        END IF;
    END IF;
    -- Reading the state could make a serializable transaction fail. The node notes the files within seconds then.
    IF current_setting('transaction_isolation') <> 'serializable'
        AND EXISTS (SELECT FROM pg_class WHERE oid = id AND (relispartition OR relhassubclass))
    THEN
        PERFORM pgcapture.note_files(ARRAY[id])
        WHERE EXISTS (SELECT FROM pg_publication WHERE pubviaroot AND oid = ANY (pgcapture.source_publications()));
    END IF;
    IF NOT EXISTS (SELECT FROM pgcapture.ddl_patterns)
        AND NOT EXISTS (SELECT FROM pg_publication WHERE pgcapture.is_our_publication(oid))
    THEN
        RETURN;
    ELSIF sets_identity THEN
        PERFORM pgcapture.forget_table('identity', id);
    ELSIF words ~* '[[:<:]]drop[[:>:]]' AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = id AND attnum = -1) THEN
        PERFORM pgcapture.keep_unseen_writable(id);
        RETURN;
    END IF;
    -- Unlike pg_partition_tree(), this locks no partition. Those with a plain key need no look.
    FOR below IN WITH RECURSIVE tree (relid, depth) AS (
            SELECT id, 0 UNION SELECT inhrelid, depth + 1 FROM tree JOIN pg_inherits ON inhparent = relid)
        SELECT relid FROM tree JOIN pg_class c ON c.oid = relid
        WHERE (tag = 'ALTER TABLE' OR relispartition) AND (depth = 0 OR relreplident <> 'd'
            OR pgcapture.is_recent(c.xmin)
            OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = relid AND indisprimary AND indimmediate))
        ORDER BY depth
    LOOP
        PERFORM pgcapture.keep_writable(below);
    END LOOP;
    -- pgoutput of 14 remembers whether a table was published before it was attached or detached, until a publication
    -- changes.
    IF current_setting('server_version_num')::int < 150000 AND words ~* '[[:<:]](at|de)tach[[:space:]]+partition[[:>:]]' THEN
        PERFORM pgcapture.run_own(
            format('ALTER PUBLICATION %I SET (publish_via_partition_root = %s)', pubname, pubviaroot::text), false)
        FROM pg_publication p WHERE oid IN (SELECT publication FROM pgcapture.ddl_patterns)
        AND oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid = ANY (pgcapture.with_ancestors(id)));
    END IF;
    -- An older table that was logged and had a key before, and is not published, has been left out on purpose.
    IF detached IS NULL AND (pgcapture.is_new_table(id) OR words ~* '[[:<:]]primary[[:space:]]+key[[:>:]]'
        OR sets_logged AND pg_relation_size(id) = 0
        OR sets_identity AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = id AND indisprimary AND indimmediate))
    THEN
        PERFORM pgcapture.publish_table(id);
    ELSIF detached IS NOT NULL THEN
        -- If maintain() has published it, a TRUNCATE of the parent may have emptied it on replicas only.
        PERFORM pgcapture.report_stale(detached, ''::text) WHERE words ~* '(concurrently|finalize)[[:space:]]*$'
        AND EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = detached AND pgcapture.is_our_publication(prpubid));
        PERFORM pgcapture.publish_table(detached) FROM pg_class WHERE oid = detached AND pgcapture.is_recent(xmin);
    END IF;
    PERFORM pgcapture.republish_table(unnest(pgcapture.altered_tables(id, words)));
    -- A table with rows needs a dump in any case, so the node publishes it outside the application's transaction.
    IF sets_logged THEN
        PERFORM pgcapture.publish_later(id) FROM pg_publication p WHERE pgcapture.is_selected(id, p.oid) AND NOT EXISTS (
            SELECT FROM pg_publication_rel
            WHERE prrelid = ANY (pgcapture.with_ancestors(id)) AND pgcapture.main_publication(prpubid) = p.oid);
    END IF;
END
$function$;

-- Runs after every statement, and before a table is rewritten.
CREATE OR REPLACE FUNCTION pgcapture.watch_tables() RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER SET jit = off SET plan_cache_mode = force_generic_plan AS $function$
DECLARE
    words constant text := coalesce(current_setting('pgcapture.words', true), '');
    stack text;
    id oid;
BEGIN
    stack := pgcapture.call_stack();
    IF TG_TAG = 'ALTER PUBLICATION' AND NOT pgcapture.is_own_statement(stack) THEN
        PERFORM pgcapture.check_ddl_publications();
    END IF;
    IF pgcapture.is_replaying() THEN
        -- The replica of an upgrade can have our publication, which must not reject the applier's changes.
        IF TG_TAG = 'ALTER TABLE' AND TG_EVENT = 'ddl_command_end' AND current_setting('server_version_num')::int >= 180000 THEN
            PERFORM pgcapture.make_acceptable(c.oid, 'f'::text, prpubid)
            FROM (SELECT DISTINCT adrelid FROM pg_attrdef) defaults JOIN pg_class c ON c.oid = adrelid, pg_publication_rel
            WHERE EXISTS (SELECT FROM pg_publication) AND relreplident = 'f' AND pgcapture.is_recent(c.xmin)
            AND prrelid = ANY (pgcapture.with_ancestors(c.oid)) AND pgcapture.is_our_publication(prpubid);
        END IF;
        RETURN;
    ELSIF TG_EVENT = 'table_rewrite' THEN
        id := pg_event_trigger_table_rewrite_oid();
        -- 1: it becomes logged or unlogged; 2: a default is computed for every row; 4: a column gets another type.
        IF pg_relation_size(id) > 0 AND pg_event_trigger_table_rewrite_reason() & 3 <> 0 THEN
            PERFORM pgcapture.report_stale(id, ''::text);
        ELSIF pg_relation_size(id) > 0 AND pg_event_trigger_table_rewrite_reason() & 4 <> 0 THEN
            PERFORM pgcapture.report_conversion(id, TG_TAG, (pgcapture.running_statement(stack, TG_TAG, false)).words);
        ELSIF pg_relation_size(id) > 0 THEN
            -- Any other rewrite stores a new column's default in the rows, where the fingerprint does not show it.
            PERFORM pgcapture.report_stale(id, ''::text)
            WHERE (pgcapture.running_statement(stack, TG_TAG, false)).words ~* '[[:<:]]add[[:>:]]';
        END IF;
        -- The file that a partition gets now is no sign of TRUNCATE. after_table() notes it.
        IF EXISTS (SELECT FROM pg_class WHERE oid = id AND relispartition) THEN
            PERFORM pgcapture.check_files(ARRAY[id], true);
            PERFORM pgcapture.forget_table('file', id);
        END IF;
    ELSIF TG_TAG = 'ALTER PUBLICATION' THEN
        -- Another transaction may be writing to a table that is not new. A table that comes from a spare lacks nothing.
        PERFORM pgcapture.report_stale(prrelid, pubname::text) FROM pg_event_trigger_ddl_commands()
        JOIN pg_publication_rel r ON classid = r.tableoid AND objid = r.oid
        JOIN pg_publication p ON p.oid = pgcapture.main_publication(prpubid) JOIN pg_class c ON c.oid = prrelid
        WHERE (relhassubclass OR pg_relation_size(prrelid) > 0 OR NOT pgcapture.is_new_table(prrelid))
        AND NOT EXISTS (SELECT FROM pg_publication_rel other
            WHERE other.prrelid = r.prrelid AND other.oid <> r.oid AND pgcapture.main_publication(other.prpubid) = p.oid);
        PERFORM pgcapture.check_operations(objid) FROM pg_event_trigger_ddl_commands()
        WHERE classid = 'pg_publication'::regclass AND objid = ANY (pgcapture.source_publications());
        PERFORM pgcapture.report_schema_members(NULL::oid);
        PERFORM pgcapture.check_partition_filters() WHERE NOT pgcapture.is_own_statement(stack);
    ELSIF pgcapture.is_own_statement(stack) THEN
        RETURN;
    ELSIF TG_TAG = 'ALTER SCHEMA' AND words !~* '[[:<:]]owner[[:space:]]+to[[:>:]]' THEN
        PERFORM pgcapture.report_renamed_schema();
    ELSIF TG_TAG IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE SCHEMA', 'ALTER TABLE', 'ALTER FOREIGN TABLE') THEN
        FOR id IN SELECT DISTINCT objid FROM pg_event_trigger_ddl_commands()
            WHERE object_type = 'table' AND schema_name NOT IN ('pg_temp', 'pgcapture') AND NOT in_extension
            AND NOT pgcapture.is_repacking(object_identity)
        LOOP
            PERFORM pgcapture.after_table(id, TG_TAG, words);
        END LOOP;
        -- A foreign table is never captured, but its children can lose their keys.
        FOR id IN WITH RECURSIVE tree (relid) AS (
                SELECT objid FROM pg_event_trigger_ddl_commands() WHERE object_type = 'foreign table'
                UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = relid)
            SELECT relid FROM tree JOIN pg_class c ON c.oid = relid WHERE relkind = 'r'
        LOOP
            PERFORM pgcapture.keep_writable(id);
        END LOOP;
    ELSIF TG_TAG IN ('DROP INDEX', 'DROP TYPE', 'DROP DOMAIN', 'DROP COLLATION', 'DROP FUNCTION', 'DROP EXTENSION',
        'DROP SCHEMA', 'DROP OWNED', 'ALTER TYPE') OR TG_TAG ~ '^DROP' AND words ~* '[[:<:]]cascade[[:>:]]'
    THEN
        -- These may drop a key without naming its table, which they have locked. Tables with a plain key are skipped,
        -- because a long migration has locked many.
        FOR id IN SELECT DISTINCT relation FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
            AND mode IN ('AccessExclusiveLock', 'ShareUpdateExclusiveLock')
            AND (SELECT relkind IN ('r', 'p') AND (relreplident <> 'd' OR relispartition
                OR NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indisvalid AND indimmediate))
                FROM pg_class c WHERE c.oid = relation)
            ORDER BY 1
        LOOP
            PERFORM pgcapture.keep_writable(id);
        END LOOP;
    END IF;
    -- Replace dropped witnesses now, because REASSIGN OWNED may be the next statement.
    IF TG_EVENT = 'ddl_command_end' AND (TG_TAG ~ '^DROP' OR TG_TAG = 'ALTER TABLE' AND words ~* '[[:<:]]drop[[:>:]]') THEN
        PERFORM pgcapture.check_owners();
    END IF;
    -- These can take a role's last privilege on a table.
    IF (TG_TAG IN ('REVOKE', 'DROP TABLE', 'DROP SCHEMA') OR TG_TAG = 'ALTER TABLE' AND words ~* '[[:<:]]owner[[:>:]]')
        AND TG_EVENT = 'ddl_command_end'
    THEN
        PERFORM pgcapture.forget_readers(ARRAY(SELECT reader FROM pgcapture.readers() WHERE NOT has_tables));
    END IF;
EXCEPTION WHEN OTHERS THEN
    PERFORM pgcapture.report_failure(TG_TAG, SQLERRM);
END
$function$;
