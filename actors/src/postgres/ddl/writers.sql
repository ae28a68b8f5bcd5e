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

-- Records a change of some types in state of kind `type`, which lasts until the transactions that overlap it have ended. Each
-- of `changes` is a label that was renamed (NULL if it is unknown), or the word `add` or `drop` for attributes.
--
-- Returns whether a value in an earlier form would now be accepted with another meaning. A replica would not reject such a
-- value from a transaction that starts to write between the statement and its commit.
CREATE OR REPLACE FUNCTION pgcapture.note_type_change(types oid[], changes text[])
RETURNS boolean LANGUAGE plpgsql AS $function$
BEGIN
    INSERT INTO pgcapture.ddl_state (kind, object, name) SELECT 'type', id, change FROM unnest(types) id, unnest(changes) change;
    -- Reading the state could make two serializable transactions fail.
    IF current_setting('transaction_isolation') = 'serializable' THEN
        RETURN FOUND;
    END IF;
    RETURN EXISTS (
        SELECT FROM pgcapture.ddl_state JOIN pg_type t ON t.oid = object WHERE kind = 'type' AND object = ANY (types) GROUP BY t.oid, typtype
        HAVING CASE typtype WHEN 'e' THEN bool_or(name IS NULL OR name IN (SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid))
            ELSE count(DISTINCT name) > 1 END);
END
$function$;

-- Records the other transactions that have run DDL when some types change, in state of kind `migration`. Such a transaction
-- may have written rows to a table or a column that uses one of the types, but is not visible yet. With `includes_later`, the
-- record also covers the transactions that start before this one commits. Above READ COMMITTED, it covers those that this
-- transaction's snapshot does not see.
CREATE OR REPLACE FUNCTION pgcapture.note_migrations(types oid[], includes_later boolean)
RETURNS void LANGUAGE sql AS $function$
    INSERT INTO pgcapture.ddl_state (kind, object, owned_since)
    SELECT 'migration', unnest(types), since FROM (
        SELECT writer FROM pgcapture.open_writers() WHERE id = 'pgcapture.ddl_logs'::regclass
        UNION ALL SELECT pg_current_xact_id()::xid WHERE includes_later
        UNION ALL SELECT pg_snapshot_xmin(pg_current_snapshot())::xid
        WHERE current_setting('transaction_isolation') <> 'read committed') oldest (since)
$function$;

-- Replaces lost state of kind `migration` with a record for each type that has changed since the transaction `since`.
CREATE OR REPLACE FUNCTION pgcapture.recover_migrations(since xid)
RETURNS void LANGUAGE sql AS $function$
    INSERT INTO pgcapture.ddl_state (kind, object, owned_since)
    SELECT 'migration', t.oid, since FROM pg_type t WHERE t.oid >= 16384 AND EXISTS (
        SELECT FROM (
            SELECT xmin FROM pg_enum WHERE enumtypid = t.oid
            UNION ALL SELECT a.xmin FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid WHERE c.oid = typrelid AND relkind = 'c'
        ) part (changed_by) WHERE NOT changed_by = t.xmin AND age(changed_by) BETWEEN 0 AND age(since))
$function$;

-- Ends the records of type changes once the transactions that overlap them have ended, and reports the tables that a recorded
-- migration has made use the type. `value` lists the transactions that were open when the node first saw the record.
CREATE OR REPLACE FUNCTION pgcapture.finish_type_changes()
RETURNS void LANGUAGE plpgsql AS $function$
DECLARE
    noted record;
BEGIN
    UPDATE pgcapture.ddl_state SET value = ARRAY(SELECT DISTINCT writer FROM pgcapture.open_writers())::text
    WHERE kind IN ('type', 'migration') AND value IS NULL;
    FOR noted IN SELECT kind, object, array_agg(ctid) AS places, (array_agg(owned_since ORDER BY age(owned_since) DESC))[1] AS since,
            bool_or(value IS NULL OR value::xid[] && ARRAY(SELECT writer FROM pgcapture.open_writers())) AS is_open
        FROM pgcapture.ddl_state WHERE kind IN ('type', 'migration') GROUP BY kind, object
    LOOP
        IF noted.is_open THEN
            PERFORM set_config('pgcapture.postponed', 'on', true);
        ELSE
            PERFORM pgcapture.report_stale(id, ''::text) FROM unnest(pgcapture.type_users(ARRAY[noted.object], noted.since)) id
            WHERE noted.kind = 'migration';
            PERFORM pgcapture.forget_rows(noted.places);
        END IF;
    END LOOP;
END
$function$;
