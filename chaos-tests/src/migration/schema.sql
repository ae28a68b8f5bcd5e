-- The schema that every round starts with. No template changes the objects in "fixed".
CREATE SCHEMA app;
CREATE SCHEMA fixed;
GRANT ALL ON SCHEMA public, app, fixed TO staff;

CREATE TABLE fixed.audit (id bigserial PRIMARY KEY, operation text, at timestamptz DEFAULT clock_timestamp());
GRANT ALL ON fixed.audit, fixed.audit_id_seq TO staff;

-- A value in this column makes the source fall back to the text format.
CREATE TABLE fixed.acls (id int PRIMARY KEY, acl aclitem[]);
GRANT ALL ON fixed.acls TO staff;

CREATE TABLE fixed.checks (count int PRIMARY KEY);
INSERT INTO fixed.checks VALUES (0);

CREATE FUNCTION fixed.audit() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO fixed.audit (operation) VALUES (TG_OP);
    RETURN NULL;
END $$;

CREATE FUNCTION fixed.shift_id() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    -- After the column's type has changed, a cached plan would fail until any unrelated DDL invalidates it.
    EXECUTE 'SELECT ($1).id + 1' INTO NEW.id USING NEW;
    RETURN NEW;
END $$;

CREATE FUNCTION fixed.stamp_new_tables() RETURNS event_trigger LANGUAGE plpgsql AS $$
DECLARE
    created regclass;
BEGIN
    FOR created IN SELECT c.oid FROM pg_event_trigger_ddl_commands() JOIN pg_class c ON c.oid = objid
        WHERE command_tag = 'CREATE TABLE' AND NOT c.relispartition AND c.relnamespace::regnamespace::text IN ('public', 'app')
    LOOP
        EXECUTE format('ALTER TABLE %s ADD COLUMN IF NOT EXISTS v_stamp timestamptz DEFAULT now()', created);
    END LOOP;
END $$;

CREATE TABLE t0 (id int CONSTRAINT k0 PRIMARY KEY, n0 int DEFAULT 0, s0 text);
INSERT INTO t0 SELECT id, id % 7, 'row ' || id FROM generate_series(1, 300, 10) id;
