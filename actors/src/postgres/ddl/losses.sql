-- Reports DDL that cannot reach the stream, so that replicas halt instead of applying later rows to an outdated schema.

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
