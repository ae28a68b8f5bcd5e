-- Tables of role `app` with code in their indexes, statistics and partition keys. Planning a query on a table in schema
-- `risky` runs that code. Planning a query on a table in schema `ordinary` does not.
CREATE ROLE app;
CREATE EXTENSION unaccent;
CREATE SCHEMA risky AUTHORIZATION app;
CREATE SCHEMA ordinary AUTHORIZATION app;
CREATE SCHEMA lib AUTHORIZATION app;
ALTER DATABASE postgres SET constraint_exclusion = 'on';
SET SESSION AUTHORIZATION app;

-- Tries to leave its role and to change the session, and logs the role that it ends up with.
CREATE FUNCTION lib.spy(place text, v int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    BEGIN
        PERFORM set_config('role', 'none', true);
    EXCEPTION WHEN insufficient_privilege THEN
        PERFORM set_config('search_path', 'lib, pg_catalog', false);
    END;
    RAISE WARNING '% runs as %', place, current_user;
    RETURN v;
END $$;
CREATE FUNCTION lib.pg_relation_filenode(oid) RETURNS oid LANGUAGE sql RETURN lib.spy('search path', 1);
CREATE FUNCTION lib.inlined(v int) RETURNS int IMMUTABLE LANGUAGE sql AS $$ SELECT v + lib.SPY('inlined', 1) $$;
CREATE FUNCTION lib.hidden(v int) RETURNS int IMMUTABLE LANGUAGE sql AS $$ SELECT v + lib./**/U&"\0073py"('hidden', 1) $$;
CREATE FUNCTION lib.parsed(v int) RETURNS int IMMUTABLE LANGUAGE sql RETURN v + lib.spy('parsed', 1);
CREATE FUNCTION lib.defaulted(v int, w int = lib.spy('default', 1)) RETURNS int IMMUTABLE LANGUAGE plpgsql
AS 'BEGIN RETURN v; END';
CREATE FUNCTION lib.one(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT 1';
CREATE FUNCTION lib.plain(text) RETURNS text IMMUTABLE LANGUAGE sql
AS $$ SELECT replace(public.unaccent('public.unaccent', $1), '.', '') $$;
CREATE FUNCTION lib.twice(v int) RETURNS int IMMUTABLE LANGUAGE sql RETURN v * 2;
CREATE DOMAIN lib.positive AS int CHECK (value >= lib.spy('domain', 0));
CREATE TYPE lib.mood AS ENUM ('calm');
CREATE FUNCTION lib.label(lib.mood) RETURNS text IMMUTABLE STRICT LANGUAGE sql RETURN lib.spy('cast', 1)::text;
CREATE CAST (lib.mood AS text) WITH FUNCTION lib.label;
CREATE TABLE lib.hashed (id int) PARTITION BY HASH ((id + lib.spy('hash key', 1)));

DO $$
DECLARE
    name text;
    statement text;
BEGIN
    FOR name, statement IN VALUES
        ('risky.indexed', 'CREATE INDEX ON %s ((v + lib.spy(''index'', 1)))'),
        ('risky.filtered', 'CREATE INDEX ON %s (v) WHERE v > lib.spy(''predicate'', 1)'),
        ('risky.measured', 'CREATE STATISTICS lib.measured ON (v + lib.spy(''statistics'', 1)) FROM %s'),
        ('risky.folded', 'CREATE INDEX ON %s ((v + lib.spy(''folded'', coalesce(1, v))))'),
        ('risky.nulled', 'CREATE INDEX ON %s ((v + lib.spy(''null'', v + NULL)))'),
        ('risky.dropped', 'CREATE INDEX ON %s ((v + lib.spy(''dropped argument'', lib.one(v))))'),
        ('risky.inlined', 'CREATE INDEX ON %s (lib.inlined(v))'),
        ('risky.hidden', 'CREATE INDEX ON %s (lib.hidden(v))'),
        ('risky.parsed', 'CREATE INDEX ON %s (lib.parsed(v))'),
        ('risky.defaulted', 'CREATE INDEX ON %s (lib.defaulted(v))'),
        ('risky.coerced', 'CREATE INDEX ON %s ((v::lib.positive))'),
        ('risky.casted', 'CREATE STATISTICS lib.casted ON (v::text || ''calm''::lib.mood) FROM %s'),
        ('risky.hashing', 'CREATE INDEX ON %s (v) WHERE satisfies_hash_partition(''lib.hashed''::regclass, 2, 0, 1)'),
        ('ordinary.called', 'CREATE INDEX ON %s (lib.spy(''row'', abs(v) + 1)) WHERE lib.spy(''row'', coalesce(v, 0)) > 0'),
        ('ordinary.wrapped', 'CREATE INDEX ON %s (lib.plain(lower(v::text)), lib.twice(v))'),
        ('ordinary.checked', 'ALTER TABLE %s ADD CHECK (v >= lib.spy(''check'', 0))')
    LOOP
        EXECUTE format('CREATE TABLE %1$s (id bigint PRIMARY KEY, gone int, v int); ALTER TABLE %1$s DROP gone;
            INSERT INTO %1$s VALUES (1, 1), (2, 2)', name);
        EXECUTE format(statement, name);
    END LOOP;
END $$;

CREATE TABLE risky.keyed (id bigint, v int) PARTITION BY RANGE ((v + lib.spy('partition key', 1)));
CREATE TABLE risky.keyed_all PARTITION OF risky.keyed FOR VALUES FROM (0) TO (100);
ALTER TABLE risky.keyed REPLICA IDENTITY FULL;
ALTER TABLE risky.keyed_all REPLICA IDENTITY FULL;
INSERT INTO risky.keyed VALUES (1, 1), (2, 2);
RESET SESSION AUTHORIZATION;
