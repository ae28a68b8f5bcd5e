-- Fails if a replayed statement has left a deferred trigger pending, which would later run with the applier's privileges.
--
-- No function lists pending triggers, but ALTER TABLE rejects a table that has one. A trigger that this transaction has
-- altered may have been enabled when its event was queued.
DO $pending$
DECLARE
    written regclass;
BEGIN
    FOR written IN SELECT DISTINCT tgrelid FROM pg_trigger g JOIN pg_class c ON c.oid = tgrelid
        WHERE tgdeferrable AND tgfoid >= 16384 AND (tgenabled IN ('A', 'R') OR age(g.xmin) <= 0) AND relkind = 'r'
        AND pg_has_role(relowner, 'USAGE')
        AND tgrelid IN (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock')
    LOOP
        BEGIN
            EXECUTE format('ALTER TABLE ONLY %s RESET (fillfactor)', written);
            -- Undoes the statement.
            RAISE no_data_found;
        EXCEPTION WHEN no_data_found THEN
            NULL;
        WHEN object_in_use THEN
            RAISE feature_not_supported USING MESSAGE = format(
                'a trigger of table %s was deferred again, and would run with the privileges of the replica''s role', written);
        END;
    END LOOP;
END
$pending$
