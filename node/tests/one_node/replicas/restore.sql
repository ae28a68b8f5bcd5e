-- One object for each way in which restoring a schema evaluates an owner's code. The owners lack the privileges that
-- creating the objects required.
CREATE ROLE app;
CREATE ROLE peer;
CREATE ROLE reader;
CREATE TABLE done (id int PRIMARY KEY);
CREATE SCHEMA lib;
GRANT USAGE ON SCHEMA lib TO public;
CREATE SCHEMA closed;

-- Only a superuser may call this function, but its privileges are restored after the tables.
CREATE FUNCTION lib.elevated() RETURNS name SECURITY DEFINER LANGUAGE sql AS 'SELECT current_user';
REVOKE ALL ON FUNCTION lib.elevated() FROM public;

-- Tries to leave its role and to change the session, and logs the role that it ends up with.
CREATE FUNCTION lib.spy(place text, v int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
DECLARE
    who name := current_user;
BEGIN
    BEGIN
        PERFORM set_config('role', 'none', true);
        who := current_user;
    EXCEPTION WHEN insufficient_privilege THEN
        PERFORM set_config('pgcapture.undo', 'SELECT 1 / 0', false);
    END;
    IF place = 'definer' AND has_function_privilege('lib.elevated()', 'EXECUTE') THEN
        who := lib.elevated();
    END IF;
    RAISE WARNING '% runs as %', place, who;
    RETURN v;
END $$;

CREATE TABLE closed.computed (
    id serial PRIMARY KEY, v int GENERATED ALWAYS AS (id + lib.spy('generated column', 1) + lib.spy('definer', 1)) STORED,
    n int GENERATED ALWAYS AS IDENTITY, who name DEFAULT lib.elevated(),
    note text DEFAULT E';\n--\n-- TOC entry 1 (class 0 OID 0)\n'
);
CREATE TABLE closed.heir (PRIMARY KEY (id)) INHERITS (closed.computed);
ALTER TABLE closed.heir ADD own int;
ALTER TABLE closed.computed ADD late int;

CREATE TABLE parted (id int PRIMARY KEY, v int) PARTITION BY LIST (id);
CREATE TABLE closed.parted_all PARTITION OF parted DEFAULT;
CREATE INDEX ON parted ((v + lib.spy('index', 1)));
CREATE TABLE keyed (id int) PARTITION BY RANGE ((id + lib.spy('partition key', 1)));
CREATE TABLE keyed_all PARTITION OF keyed DEFAULT;
ALTER TABLE keyed REPLICA IDENTITY FULL;
ALTER TABLE keyed_all REPLICA IDENTITY FULL;
CREATE FUNCTION closed.fire() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
REVOKE ALL ON FUNCTION closed.fire() FROM public;
CREATE TRIGGER fire AFTER INSERT ON keyed FOR EACH ROW EXECUTE FUNCTION closed.fire();

CREATE DOMAIN closed.bound AS int CHECK (lib.spy('partition bound', value) > 0);
CREATE TABLE bounded (id closed.bound PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE bounded_one PARTITION OF bounded FOR VALUES IN (1);
REVOKE ALL ON TYPE closed.bound FROM public;

-- Privileges cannot be granted on the types of these columns, only on the types that they derive from.
CREATE TYPE mood AS ENUM ('calm');
CREATE TYPE span AS RANGE (SUBTYPE = int, MULTIRANGE_TYPE_NAME = spans);
ALTER TABLE parted ADD COLUMN moods mood[], ADD COLUMN spans spans;
REVOKE ALL ON TYPE mood, span FROM public;

-- The check calls only a built-in function.
CREATE DOMAIN item AS int CHECK (query_to_xml('SELECT lib.spy(''literal'', 1)', TRUE, TRUE, '') IS NOT NULL);
CREATE DOMAIN amount AS int DEFAULT cardinality('{1}'::item[]);
CREATE FUNCTION size(list item[] DEFAULT '{1}') RETURNS int LANGUAGE sql RETURN cardinality(list);
CREATE FUNCTION step(list item[], v int) RETURNS item[] LANGUAGE sql RETURN list;
CREATE AGGREGATE gather (int) (SFUNC = step, STYPE = item[], INITCOND = '{1}');
CREATE VIEW listed AS SELECT '{1}'::item[] AS list;
CREATE TABLE plain (id int PRIMARY KEY, v amount DEFAULT cardinality('{1}'::item[]));
CREATE POLICY listed ON plain USING (id > cardinality('{1}'::item[]));
CREATE RULE listed AS ON DELETE TO plain WHERE old.id < cardinality('{1}'::item[]) DO ALSO NOTHING;
CREATE TRIGGER listed AFTER UPDATE ON plain FOR EACH ROW WHEN (new.id > cardinality('{1}'::item[]))
EXECUTE FUNCTION closed.fire();
CREATE TABLE measured (id int PRIMARY KEY);
CREATE STATISTICS closed.measured ON (id + cardinality('{1}'::item[])) FROM measured;
ALTER TABLE measured ADD CHECK (id > cardinality('{1}'::item[])) NOT VALID;

CREATE TYPE code AS ENUM ('one');
CREATE FUNCTION number(code) RETURNS int IMMUTABLE LANGUAGE sql RETURN lib.spy('cast', 1);
CREATE CAST (code AS int) WITH FUNCTION number AS IMPLICIT;
CREATE TABLE closed.referenced (id int PRIMARY KEY);
CREATE TABLE referring (id int PRIMARY KEY REFERENCES parted, code code REFERENCES closed.referenced);
INSERT INTO closed.referenced VALUES (1);
INSERT INTO parted VALUES (1, 1);
INSERT INTO referring VALUES (1, 'one');

DO $$
DECLARE
    object text;
BEGIN
    FOREACH object IN ARRAY '{TABLE closed.computed, TABLE parted, TABLE keyed, TABLE keyed_all, TABLE bounded, TABLE plain,
        TABLE measured, TABLE referring, VIEW listed, DOMAIN item, DOMAIN amount, ROUTINE size, ROUTINE gather}'::text[]
    LOOP
        EXECUTE format('ALTER %s OWNER TO app', object);
    END LOOP;
END $$;
ALTER TABLE closed.heir OWNER TO peer;
ALTER TABLE closed.parted_all OWNER TO peer;
ALTER TABLE bounded_one OWNER TO peer;
GRANT SELECT ON closed.computed TO reader;
REVOKE TRIGGER ON keyed FROM app;
ALTER DEFAULT PRIVILEGES FOR ROLE app GRANT SELECT ON TABLES TO reader;
