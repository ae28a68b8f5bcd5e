-- Locks the tables of DDL capture. Event triggers lock them in varying orders, so each attempt is too short to make the
-- application the victim of a deadlock. The attempts end at the session's lock_timeout, or after a minute.
DO $do$
DECLARE
    session_timeout constant text := current_setting('lock_timeout');
    deadline constant timestamptz := clock_timestamp() + coalesce(nullif(session_timeout::interval, '0'), '1 min');
    names constant text := (
        SELECT string_agg(c.oid::regclass::text, ', ' ORDER BY relname DESC)
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE nspname = 'pgcapture' AND relname IN ('ddl_state', 'ddl_patterns', 'ddl_logs'));
BEGIN
    PERFORM set_config('lock_timeout', '100ms', true);
    WHILE names IS NOT NULL LOOP
        BEGIN
            EXECUTE 'LOCK TABLE ' || names;
            EXIT;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            IF clock_timestamp() >= deadline THEN
                RAISE;
            END IF;
        END;
        PERFORM pg_sleep(0.05);
    END LOOP;
    PERFORM set_config('lock_timeout', session_timeout, true);
END
$do$;
