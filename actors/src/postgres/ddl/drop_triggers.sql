/* lock */

DO $do$
DECLARE
    trigger_name name;
BEGIN
    FOR trigger_name IN SELECT evtname FROM pg_event_trigger JOIN pg_proc f ON f.oid = evtfoid
        WHERE pronamespace = to_regnamespace('pgcapture')
        AND proname IN ('note_caller', 'before_ddl', 'record_ddl', 'watch_tables')
    LOOP
        EXECUTE format('DROP EVENT TRIGGER %I', trigger_name);
    END LOOP;
END
$do$;
