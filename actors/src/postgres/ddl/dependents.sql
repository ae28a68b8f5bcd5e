-- Reports tables that a statement affects without naming them.

-- Lists the tables that store values of some types, also inside domains, arrays, ranges and other composite types. If `since`
-- is not null, lists only those that have started to do so in that transaction or a later one.
CREATE OR REPLACE FUNCTION pgcapture.type_users(types oid[], since xid)
RETURNS oid[] LANGUAGE plpgsql STABLE AS $function$
BEGIN
    RETURN ARRAY(WITH RECURSIVE used (type_id, table_id, is_new) AS (
            SELECT unnest(types), NULL::oid, since IS NULL
            UNION
            SELECT dependent.* FROM used, LATERAL (
                SELECT coalesce(reltype, objid), CASE WHEN relkind = 'r' AND relpersistence = 'p' THEN c.oid END,
                    is_new OR pgcapture.is_recent(d.xmin) OR age(d.xmin) BETWEEN 0 AND age(since)
                FROM pg_depend d LEFT JOIN pg_class c ON c.tableoid = classid AND c.oid = objid
                WHERE refclassid = 'pg_type'::regclass AND refobjid = type_id
                AND (classid = 'pg_type'::regclass OR objsubid > 0) OFFSET 0) dependent)
        SELECT table_id FROM used WHERE table_id IS NOT NULL AND is_new);
END
$function$;

-- Reports the tables that use the altered types, because the values that consumers have received are outdated. Replicas repeat
-- the statement, and copy a table only if they may receive more of its rows in the earlier form.
CREATE OR REPLACE FUNCTION pgcapture.report_type_users(tag text, words text)
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    types constant oid[] := ARRAY(
        SELECT DISTINCT coalesce((SELECT reltype FROM pg_class WHERE tableoid = classid AND oid = objid), objid)
        FROM pg_event_trigger_ddl_commands() WHERE classid IN ('pg_type'::regclass, 'pg_class'::regclass));
    label_verb text;
    is_ambiguous boolean;
    written oid[];
BEGIN
    IF tag <> 'ALTER TYPE' AND pgcapture.type_users(types, NULL::xid) = '{}' THEN
        RETURN;
    END IF;
    SELECT lower(substring(words FROM '(?i)[[:<:]](add|rename)[[:space:]]+value[[:>:]]')) INTO label_verb
    FROM pg_type WHERE oid = ANY (types) AND typtype = 'e';
    is_ambiguous := pgcapture.note_type_change(types, CASE label_verb
        WHEN 'add' THEN '{}'
        WHEN 'rename' THEN ARRAY[substring(words FROM $re$(?i)[[:<:]]value[[:space:]]*'([^'\\]*)'[[:space:]]*to[[:>:]]$re$)]
        ELSE ARRAY(SELECT DISTINCT lower(verb[1]) FROM regexp_matches(words, '[[:<:]](add|drop)[[:>:]]', 'gi') verb) END);
    IF label_verb = 'add' AND NOT is_ambiguous THEN
        RETURN;
    END IF;
    written := ARRAY(SELECT unnest(pgcapture.with_ancestors(id)) FROM pgcapture.open_writers());
    PERFORM CASE WHEN is_ambiguous OR id = ANY (written) THEN pgcapture.report_stale(id, ''::text)
        ELSE pgcapture.tell_of_table('table_stale', id, ''::text) END FROM unnest(pgcapture.type_users(types, NULL::xid)) id;
    PERFORM pgcapture.note_migrations(types, is_ambiguous) WHERE tag = 'ALTER TYPE';
END
$function$;

-- Reports the tables whose rows have got a new column's default, but which the statement's fingerprint omits: the typed tables
-- of an ALTER TYPE, and the children that are newer than the transaction's snapshot. A replica could compute another value.
CREATE OR REPLACE FUNCTION pgcapture.report_hidden_defaults(tag text)
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    PERFORM pgcapture.report_stale(c.oid, ''::text) FROM pg_class c
    WHERE c.oid = ANY (ARRAY(SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'))
    AND relkind IN ('r', 'p') AND relpersistence = 'p' AND EXISTS (
        SELECT FROM pg_attribute a WHERE attrelid = c.oid AND pgcapture.is_recent(a.xmin) AND pgcapture.is_own_write(a.xmin)
        AND CASE WHEN tag = 'ALTER TYPE' THEN atthasmissing AND (reloftype <> 0 OR attinhcount > 0)
            ELSE (atthasmissing OR relkind = 'p') AND attinhcount > 0
                AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid) END);
END
$function$;

-- Reports the tables of a renamed schema to consumers. The statement records no table schemas, so a consumer could
-- not tell that a known table name now belongs to other rows. Replicas repeat the statement and need no copy.
CREATE OR REPLACE FUNCTION pgcapture.report_renamed_schema()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    publications constant oid[] := pgcapture.source_publications();
    renamed constant oid := (SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_namespace'::regclass);
    has_all_tables constant boolean := EXISTS (SELECT FROM pg_publication WHERE oid = ANY (publications) AND puballtables);
    schemas constant oid[] := ARRAY(SELECT unnest(pgcapture.published_schemas(id)) FROM unnest(publications) id);
    listed constant oid[] := ARRAY(
        SELECT prrelid FROM pg_publication_rel WHERE pgcapture.main_publication(prpubid) = ANY (publications));
BEGIN
    PERFORM pgcapture.tell_of_table('table_stale', id, ''::text) FROM (
        -- The report of a published ancestor in the same schema covers a partition.
        SELECT c.oid AS id FROM pg_class c, LATERAL (
            SELECT relnamespace, oid FROM pg_class WHERE oid = ANY (pgcapture.with_ancestors(c.oid))
            AND (has_all_tables OR relnamespace = ANY (schemas) OR oid = ANY (listed))) published
        WHERE c.relnamespace = renamed AND c.relkind IN ('r', 'p') AND c.relpersistence = 'p'
        GROUP BY c.oid HAVING NOT bool_or(published.oid <> c.oid AND published.relnamespace = renamed)) affected;
END
$function$;
