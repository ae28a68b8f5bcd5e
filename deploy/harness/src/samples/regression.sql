-- Most tables of PostgreSQL's tests have no key, and would not be captured. This gives each the whole row as its identity.
CREATE SCHEMA harness;
CREATE TABLE harness.done (id int PRIMARY KEY);
CREATE FUNCTION harness.identify() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog AS $$
DECLARE
    made regclass;
BEGIN
    FOR made IN SELECT DISTINCT c.oid FROM pg_event_trigger_ddl_commands() JOIN pg_class c ON c.oid = objid
        WHERE object_type = 'table' AND relpersistence <> 't' AND relreplident = 'd'
    LOOP
        EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', made);
    END LOOP;
END $$;
-- By its name it fires after those that record the statement.
CREATE EVENT TRIGGER the_harness ON ddl_command_end
    WHEN TAG IN ('CREATE TABLE', 'CREATE TABLE AS', 'SELECT INTO', 'CREATE SCHEMA') EXECUTE FUNCTION harness.identify();
