-- The event triggers.
--
-- Triggers of one event fire in the order of their names. After a statement ours must fire first, hence the exclamation
-- mark: a trigger of the application may run more DDL, which must be recorded after the statement that caused it.
-- They fire with session_replication_role = replica too, which scripts set to get past foreign keys.
DO $do$
DECLARE
    made record;
BEGIN
    FOR made IN SELECT * FROM (VALUES
        ('pgcapture_start_caller', 'ddl_command_start', 'note_caller'),
        ('pgcapture_start_prepare', 'ddl_command_start', 'before_ddl'),
        ('pgcapture_start_record', $$ddl_command_start WHEN TAG IN ('CREATE TABLE AS', 'SELECT INTO')$$, 'record_ddl'),
        ('pgcapture_rewrite_tables', 'table_rewrite', 'watch_tables'),
        ('!pgcapture_drop_caller', 'sql_drop', 'note_caller'),
        ('!pgcapture_drop_record', 'sql_drop', 'record_ddl'),
        ('!pgcapture_end_caller', 'ddl_command_end', 'note_caller'),
        ('!pgcapture_end_record', 'ddl_command_end', 'record_ddl'),
        ('!pgcapture_end_tables', 'ddl_command_end', 'watch_tables')
    ) triggers(name, event, function)
    LOOP
        EXECUTE format('CREATE EVENT TRIGGER %I ON %s EXECUTE FUNCTION pgcapture.%I()',
            made.name, made.event, made.function);
        EXECUTE format('ALTER EVENT TRIGGER %I ENABLE ALWAYS', made.name);
    END LOOP;
END
$do$;
