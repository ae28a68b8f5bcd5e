-- Reports what a publication has kept from the stream. For DDL, replicas then halt instead of applying later rows to an outdated
-- schema. For rows, they copy the table again.

-- Writes a row without a statement, at which only the replicas of one publication halt.
CREATE OR REPLACE FUNCTION pgcapture.report_missed(publication_name text, tag text, cause text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pgcapture.write_row('-- not recorded'::text, tag, NULL::int, NULL::text,
        jsonb_build_object('missed', jsonb_build_object('publication', publication_name, 'cause', cause)));
END
$function$;

-- Before a statement that an applier replays: reports it if this database is in turn a source of replicated tables. It
-- cannot be recorded, because the applier runs it with corrections and fallbacks that suit only this database.
CREATE OR REPLACE FUNCTION pgcapture.report_replayed(tag text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    -- The publications that have a replicated table; NULL if our role cannot find out.
    affected oid[];
BEGIN
    IF current_setting('pgcapture.replays_source', true) IS DISTINCT FROM 'on' OR tag IN ('REFRESH MATERIALIZED VIEW', 'REINDEX')
    THEN
        RETURN;
    END IF;
    -- One report covers the statement's corrections too.
    PERFORM set_config('pgcapture.replays_source', 'off', true);
    -- The read-only database of an upgrade has the publication, but no slot.
    IF to_regclass('pgcapture.source_catalog') IS NULL
        OR NOT EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND NOT temporary)
    THEN
        RETURN;
    END IF;
    IF has_table_privilege('pgcapture.source_catalog', 'SELECT') THEN
        affected := ARRAY(SELECT prpubid FROM pg_publication_rel JOIN pg_class c ON c.oid = prrelid
            JOIN pg_namespace n ON n.oid = relnamespace
            JOIN pgcapture.source_catalog s ON s.kind = 'table' AND s.schema = nspname AND s.name = relname);
    END IF;
    PERFORM pgcapture.report_missed(pubname::text, tag, 'replayed'::text) FROM pg_publication
    WHERE puballtables OR oid = ANY (pgcapture.ddl_publications()) AND (affected IS NULL OR oid = ANY (affected));
END
$function$;

-- Returns the publications that list pgcapture.ddl_logs.
CREATE OR REPLACE FUNCTION pgcapture.ddl_publications()
RETURNS oid[] LANGUAGE sql STABLE AS $function$
    SELECT ARRAY(SELECT prpubid FROM pg_publication_rel WHERE prrelid = 'pgcapture.ddl_logs'::regclass)
$function$;

-- After ALTER PUBLICATION: reports the rows that were written while pgcapture.ddl_logs was out of a publication. State of
-- kind `unlisted` holds the ID of the next row at the time of the removal.
CREATE OR REPLACE FUNCTION pgcapture.check_ddl_publications()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    before constant oid[] := nullif(current_setting('pgcapture.ddl_publications', true), '')::oid[];
    after constant oid[] := pgcapture.ddl_publications();
    next_id text;
    listed record;
BEGIN
    IF before IS NULL OR before @> after AND after @> before THEN
        RETURN;
    END IF;
    SELECT last_value + is_called::int INTO next_id FROM pgcapture.ddl_logs_id_seq;
    INSERT INTO pgcapture.ddl_state (kind, object, value)
    SELECT 'unlisted', id, next_id FROM unnest(before) id WHERE id <> ALL (after);
    FOR listed IN SELECT s.ctid AS place, value, pubname FROM pgcapture.ddl_state s JOIN pg_publication p ON p.oid = object
        WHERE kind = 'unlisted' AND object = ANY (after)
    LOOP
        PERFORM pgcapture.forget_rows(ARRAY[listed.place]);
        CONTINUE WHEN listed.value = next_id;
        PERFORM pgcapture.notify_client('WARNING'::text,
            format('publication %s has missed DDL or notices while it lacked pgcapture.ddl_logs', listed.pubname),
            'Its logical replicas halt here.'::text);
        PERFORM pgcapture.report_missed(listed.pubname::text, 'ALTER PUBLICATION'::text, 'unlisted'::text);
    END LOOP;
END
$function$;

-- Returns the publications that a source with DDL capture may read.
CREATE OR REPLACE FUNCTION pgcapture.source_publications()
RETURNS oid[] LANGUAGE sql STABLE AS $function$
    SELECT pgcapture.ddl_publications()
        || ARRAY(SELECT oid FROM pg_publication WHERE puballtables OR oid IN (SELECT publication FROM pgcapture.ddl_patterns))
$function$;

-- Returns the schemas that a publication lists.
CREATE OR REPLACE FUNCTION pgcapture.published_schemas(publication oid)
RETURNS oid[] LANGUAGE plpgsql STABLE AS $function$
BEGIN
    IF current_setting('server_version_num')::int < 150000 THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(SELECT pnnspid FROM pg_publication_namespace WHERE pnpubid = publication);
END
$function$;

-- Reports all tables of a publication once it sends every kind of change again. State of kind `partial` lists the
-- publications that do not. pg_publication_tables is avoided, because it locks the tables.
CREATE OR REPLACE FUNCTION pgcapture.check_operations(publication oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    noted constant tid[] := ARRAY(SELECT ctid FROM pgcapture.ddl_state WHERE kind = 'partial' AND object = publication);
    schemas constant oid[] := pgcapture.published_schemas(publication);
BEGIN
    IF EXISTS (SELECT FROM pg_publication WHERE oid = publication AND NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate))
    THEN
        INSERT INTO pgcapture.ddl_state (kind, object) SELECT 'partial', publication WHERE noted = '{}';
    ELSIF noted <> '{}' THEN
        PERFORM pgcapture.report_stale(c.oid, pubname::text) FROM pg_publication p, pg_class c
        WHERE p.oid = publication AND (c.oid IN (SELECT prrelid FROM pg_publication_rel WHERE prpubid = publication)
            OR relkind IN ('r', 'p') AND relpersistence = 'p' AND c.oid >= 16384
            AND (puballtables OR relnamespace = ANY (schemas)) AND NOT (relispartition AND (puballtables
                OR (SELECT root.relnamespace FROM pg_class root WHERE root.oid = pg_partition_root(c.oid)) = ANY (schemas))));
        PERFORM pgcapture.forget_rows(noted);
    END IF;
END
$function$;

-- Reports the tables that the running statement has published through their schema: the table `moved` by SET SCHEMA, or else
-- the tables of the schemas that ALTER PUBLICATION has added.
CREATE OR REPLACE FUNCTION pgcapture.report_schema_members(moved oid)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    added oid[];
BEGIN
    IF current_setting('server_version_num')::int < 150000 THEN
        RETURN;
    END IF;
    added := ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_publication_namespace'::regclass);
    IF moved IS NULL AND added = '{}' THEN
        RETURN;
    END IF;
    PERFORM pgcapture.report_stale(c.oid, pubname::text)
    FROM pg_publication_namespace s JOIN pg_publication p ON p.oid = pnpubid JOIN pg_class c ON relnamespace = pnnspid
    WHERE (c.oid = moved OR s.oid = ANY (added)) AND p.oid = ANY (pgcapture.source_publications())
    AND relkind IN ('r', 'p') AND relpersistence = 'p'
    -- PostgreSQL ignores the row filter of a table whose schema is published.
    AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = c.oid AND prqual IS NULL)
    AND NOT (relispartition AND pnnspid = (SELECT root.relnamespace FROM pg_class root WHERE root.oid = pg_partition_root(c.oid)));
    IF FOUND AND EXISTS (SELECT FROM pg_class WHERE oid = moved AND relkind = 'p') THEN
        PERFORM pgcapture.invalidate_pgoutput();
    END IF;
END
$function$;
