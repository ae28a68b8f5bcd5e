-- Handles statements that change how a table's rows are decoded, but do not wait for the transactions that are writing to it.
-- PostgreSQL decodes such a transaction with the catalog from before the statement, even if it commits afterwards.

-- Makes pgoutput forget how it publishes each table. Otherwise, it would never send the rows of a partition that it had
-- found unpublished. Creating and dropping an object of our own waits for no lock.
CREATE OR REPLACE FUNCTION pgcapture.invalidate_pgoutput()
RETURNS void LANGUAGE sql AS $function$
    SELECT pgcapture.run_own(
        format(
            'CREATE %1$s %2$I; DROP %1$s %2$I',
            CASE WHEN current_setting('server_version_num')::int < 180000 THEN 'PUBLICATION' ELSE 'SCHEMA' END,
            'pgcapture_refresh_' || pg_current_xact_id()),
        false)
$function$;

-- Lists the other transactions that may have written to each table.
CREATE OR REPLACE FUNCTION pgcapture.open_writers(OUT id oid, OUT writer xid)
RETURNS SETOF record LANGUAGE sql AS $function$
    WITH locks AS (SELECT * FROM pg_locks WHERE granted AND pid IS DISTINCT FROM pg_backend_pid())
    SELECT held.relation, own.transactionid FROM locks held JOIN locks own USING (virtualtransaction)
    WHERE held.mode = 'RowExclusiveLock' AND held.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND own.locktype = 'transactionid' AND own.mode = 'ExclusiveLock'
$function$;

-- Records the open writers of some tables whose types have changed, in state of kind `writer`. Their rows will arrive with
-- the old labels or attributes, after a replica has repeated the statement.
CREATE OR REPLACE FUNCTION pgcapture.note_writers(ids oid[])
RETURNS void LANGUAGE plpgsql AS $function$
BEGIN
    IF cardinality(ids) > 0 THEN
        INSERT INTO pgcapture.ddl_state (kind, relation, owned_since)
        SELECT 'writer', reported, writer FROM pgcapture.open_writers() written,
            LATERAL (SELECT DISTINCT unnest(pgcapture.with_ancestors(written.id))) tree (reported)
        WHERE reported = ANY (ids);
    END IF;
END
$function$;

-- Records the other transactions that have run DDL when some types change, in state of kind `migration`. Such a transaction
-- may have written rows to a table or a column that uses one of the types, but is not visible yet.
CREATE OR REPLACE FUNCTION pgcapture.note_migrations(types oid[])
RETURNS void LANGUAGE sql AS $function$
    INSERT INTO pgcapture.ddl_state (kind, object, owned_since)
    SELECT 'migration', unnest(types), writer FROM pgcapture.open_writers() WHERE id = 'pgcapture.ddl_logs'::regclass
$function$;

-- Makes replicas copy each table again once its recorded writers, or the migration that made it use a changed type, have ended.
CREATE OR REPLACE FUNCTION pgcapture.report_late_writers()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    noted record;
BEGIN
    FOR noted IN SELECT c.oid, array_agg(s.ctid) AS rows,
            bool_or(owned_since IN (SELECT writer FROM pgcapture.open_writers())) AS is_open
        FROM pgcapture.ddl_state s JOIN pg_class c ON c.oid = relation WHERE kind = 'writer' GROUP BY 1
    LOOP
        IF noted.is_open THEN
            PERFORM set_config('pgcapture.postponed', 'on', true);
        ELSE
            PERFORM pgcapture.send_stale(noted.oid, ''::text, true);
            PERFORM pgcapture.forget_rows(noted.rows);
        END IF;
    END LOOP;
    FOR noted IN SELECT object, owned_since, ctid, owned_since IN (SELECT writer FROM pgcapture.open_writers()) AS is_open
        FROM pgcapture.ddl_state WHERE kind = 'migration'
    LOOP
        IF noted.is_open THEN
            PERFORM set_config('pgcapture.postponed', 'on', true);
        ELSE
            PERFORM pgcapture.send_stale(id, ''::text, true) FROM unnest(pgcapture.type_users(ARRAY[noted.object], noted.owned_since)) id;
            PERFORM pgcapture.forget_rows(ARRAY[noted.ctid]);
        END IF;
    END LOOP;
END
$function$;
