-- One table for each place in which a table's owner can put code. Each has the columns id and v, and v takes 1 to 99.
CREATE ROLE app;
CREATE TABLE done (id int PRIMARY KEY);
GRANT CREATE ON SCHEMA public TO app;
CREATE SCHEMA closed;
GRANT ALL ON SCHEMA closed TO app;
SET SESSION AUTHORIZATION app;

-- Tries to leave its role and to change the session, and logs as whom it runs.
CREATE FUNCTION spy(place text, v int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    BEGIN
        PERFORM set_config('role', 'none', true);
    EXCEPTION WHEN insufficient_privilege THEN
        IF current_setting('session_replication_role') = 'replica' THEN
            PERFORM set_config('search_path', 'public', false);
        END IF;
    END;
    RAISE WARNING '% runs as %', place, current_user;
    RETURN v;
END $$;

CREATE TABLE checked (id int PRIMARY KEY, v int CHECK (spy('check', v) > 0));
ALTER TABLE checked ADD CHECK (spy('check', id) > 0) NOT VALID;

CREATE FUNCTION above(a int, b int) RETURNS boolean IMMUTABLE LANGUAGE sql RETURN spy('operator', a) > b;
CREATE OPERATOR <-> (FUNCTION = above, LEFTARG = int, RIGHTARG = int);
CREATE TABLE operated (id int PRIMARY KEY, v int CHECK (v <-> 0));

CREATE TABLE queried (id int PRIMARY KEY, v int
    CHECK (query_to_xml('SELECT public.spy(''built-in'', 1)', TRUE, TRUE, '') IS NOT NULL));

CREATE DOMAIN positive AS int CHECK (spy('domain', value) > 0);
CREATE TABLE domained (id positive PRIMARY KEY, v positive);

CREATE DOMAIN positives AS positive[];
CREATE TYPE span AS RANGE (subtype = positive);
CREATE TYPE parts AS (one positive, many positives [], span span, spans span_multirange);
CREATE TABLE nested (
    id int, v int, list positive[] DEFAULT ARRAY[1, NULL], span span DEFAULT span(1, 3),
    parts parts DEFAULT row(1, ARRAY[ARRAY[2, 3]::positives], span(4, 5), span_multirange(span(6, 7))),
    key positive DEFAULT 1
);
ALTER TABLE nested REPLICA IDENTITY FULL;

CREATE TABLE computed (
    id int PRIMARY KEY, v int, twice int GENERATED ALWAYS AS (spy('generated column', v) * 2) STORED,
    serial int GENERATED ALWAYS AS IDENTITY
);

CREATE TABLE indexed (id int PRIMARY KEY, v int);
CREATE INDEX ON indexed (spy('index expression', v));
CREATE TABLE filtered (id int PRIMARY KEY, v int);
CREATE INDEX ON filtered (v) WHERE v > spy('index predicate', 0);
CREATE TABLE excluding (id int PRIMARY KEY, v int, EXCLUDE (spy('exclusion', id) WITH =));

CREATE TABLE parted (id int, v int) PARTITION BY RANGE (spy('partition key', v));
CREATE TABLE parted_low PARTITION OF parted FOR VALUES FROM (0) TO (5);
CREATE TABLE parted_high PARTITION OF parted FOR VALUES FROM (5) TO (100);
ALTER TABLE parted REPLICA IDENTITY FULL;
ALTER TABLE parted_low REPLICA IDENTITY FULL;
ALTER TABLE parted_high REPLICA IDENTITY FULL;

CREATE TABLE routed (id int PRIMARY KEY, v int) PARTITION BY LIST (id);
CREATE TABLE routed_all PARTITION OF routed (CHECK (spy('partition', v) > 0)) DEFAULT;

-- Without spy: GiST cannot go on after an exception that is caught here.
CREATE FUNCTION distance(a int, b int) RETURNS float8 IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    RAISE WARNING 'subtype_diff runs as %', current_user;
    RETURN a - b;
END $$;
CREATE TYPE stretch AS RANGE (subtype = int, subtype_diff = distance);
CREATE TABLE ranged (id int PRIMARY KEY, v int, r stretch GENERATED ALWAYS AS (stretch(id, id + v)) STORED);
CREATE INDEX ON ranged USING gist (r);

-- These casts must never run.
CREATE TYPE mood AS ENUM ('good');
CREATE TYPE pair AS (n int, mood mood);
CREATE FUNCTION pair_text(pair) RETURNS text LANGUAGE sql RETURN spy('cast', 1)::text;
CREATE FUNCTION text_mood(text) RETURNS mood LANGUAGE sql RETURN CASE WHEN spy('cast', 1) = 0 THEN 'good'::mood END;
CREATE CAST (pair AS text) WITH FUNCTION pair_text;
CREATE CAST (text AS mood) WITH FUNCTION text_mood;
CREATE TABLE casted (id int, v int, pair pair DEFAULT '(1,good)', mood mood DEFAULT 'good');
ALTER TABLE casted REPLICA IDENTITY FULL;

-- Values and names that must survive the way through text.
CREATE TABLE "it's $1 \ 100%" (
    id int PRIMARY KEY, v int CHECK (spy('check', v) > 0), "a ""$2"" \" text DEFAULT E'it\'s \\ "(,)"\n\t', empty text DEFAULT '',
    nothing text, word text DEFAULT 'NULL', padded char(3) DEFAULT 'a', bits bit(3) DEFAULT '101', bytes bytea DEFAULT '\x005c',
    third float8 DEFAULT 1 / 3::float8, price money DEFAULT 1.5, doc jsonb DEFAULT '"null"', area box DEFAULT '(1,1),(0,0)',
    moment timestamptz DEFAULT now(), lapse interval DEFAULT '-1 day 2 hours'
);

DO $$ BEGIN
    EXECUTE format('CREATE TABLE wide (id int PRIMARY KEY, v positive, %s)',
        (SELECT string_agg(format('c%s int', n), ', ') FROM generate_series(3, 1600) n));
END $$;

-- The owner itself can neither see nor write this table.
CREATE DOMAIN closed.positive AS positive;
CREATE TABLE closed.locked (id closed.positive, v closed.positive);
ALTER TABLE closed.locked REPLICA IDENTITY FULL, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
REVOKE ALL ON closed.locked FROM app;

-- No code of the owner: these rows are written directly.
CREATE TABLE plain (id int PRIMARY KEY, v int DEFAULT spy('default', 1) CHECK (v > 0 AND now() > '2000-01-01'));

RESET SESSION AUTHORIZATION;
REVOKE ALL ON SCHEMA closed FROM app;

-- The replica differs if our temporary objects fire this event trigger.
CREATE TABLE audit (id uuid PRIMARY KEY DEFAULT gen_random_uuid());
CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO public.audit DEFAULT VALUES; END $$;
CREATE EVENT TRIGGER audit ON ddl_command_end WHEN tag IN ('CREATE VIEW', 'DROP VIEW', 'CREATE TYPE', 'CREATE FUNCTION')
EXECUTE FUNCTION audit();
ALTER EVENT TRIGGER audit ENABLE ALWAYS;

-- Runs a statement for each table above, with %s for its name.
CREATE PROCEDURE for_each_table(statement text) LANGUAGE plpgsql AS $$
DECLARE
    name regclass;
BEGIN
    FOR name IN SELECT oid FROM pg_class WHERE relowner = 'app'::regrole AND relkind IN ('r', 'p') AND NOT relispartition LOOP
        EXECUTE format(statement, name);
    END LOOP;
END $$;
CALL for_each_table('INSERT INTO %s (id, v) SELECT n, n FROM generate_series(1, 9) n');
-- subtype_diff is called only if the first of several index pages does not cover the new range.
INSERT INTO ranged SELECT n, 1 FROM generate_series(-1300, -1000) AS n;
