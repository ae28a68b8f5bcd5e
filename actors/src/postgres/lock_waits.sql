-- Each attempt to get the locks is too short to make the application the victim of a deadlock. The attempts end at the
-- session's lock_timeout, or after a minute.
DECLARE
    session_timeout constant text := current_setting('lock_timeout');
    deadline constant timestamptz := clock_timestamp() + coalesce(nullif(session_timeout::interval, '0'), '1 min');
    command constant text := (/* command */);
BEGIN
    PERFORM set_config('lock_timeout', '100ms', true);
    WHILE command IS NOT NULL LOOP
        BEGIN
            EXECUTE command;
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
