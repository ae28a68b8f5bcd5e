-- Takes away what install.sql has made, in one transaction. The schema stays when something else is in it.

DROP EVENT TRIGGER IF EXISTS pgcapture_start_caller;
DROP EVENT TRIGGER IF EXISTS pgcapture_start_record;
DROP EVENT TRIGGER IF EXISTS pgcapture_drop_caller;
DROP EVENT TRIGGER IF EXISTS pgcapture_drop_record;
DROP EVENT TRIGGER IF EXISTS pgcapture_end_caller;
DROP EVENT TRIGGER IF EXISTS pgcapture_end_record;
DROP EVENT TRIGGER IF EXISTS pgcapture_end_tables;
DROP EVENT TRIGGER IF EXISTS pgcapture_rewrite_tables;

DROP TABLE IF EXISTS pgcapture.ddl_logs, pgcapture.ddl_patterns;
DROP SEQUENCE IF EXISTS pgcapture.ddl_place;
DO $do$
DECLARE
    made text;
BEGIN
    FOR made IN SELECT p.oid::regprocedure FROM pg_catalog.pg_proc p
        JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace WHERE n.nspname = 'pgcapture' AND p.proname IN (
            'plain_parts', 'first_statement', 'has_tag', 'runs_script', 'next_statement', 'statement_of_function',
            'running_statement', 'without_temporary', 'makes_temporary', 'note_caller', 'record_ddl',
            'tell_of_table', 'is_new_table', 'publish_new_table', 'tell_of_altered_table', 'watch_tables')
    LOOP
        EXECUTE 'DROP FUNCTION ' || made;
    END LOOP;
    BEGIN
        DROP SCHEMA IF EXISTS pgcapture;
    EXCEPTION WHEN dependent_objects_still_exist THEN
        NULL;
    END;
END
$do$;
