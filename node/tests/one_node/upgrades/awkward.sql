-- A database that needs every option of `upgrade start`, with objects that hinder the steps of a switchover.
CREATE ROLE owner LOGIN PASSWORD 'secret-owner';
CREATE ROLE "the readers";
CREATE ROLE app LOGIN CONNECTION LIMIT 9 IN ROLE "the readers";
ALTER ROLE app SET work_mem = '7MB';
ALTER ROLE app IN DATABASE postgres SET app.key = 'secret-key';
ALTER DATABASE postgres OWNER TO owner;
ALTER DATABASE postgres IS_TEMPLATE true;
ALTER DATABASE postgres SET search_path = public, "Other, too";
REVOKE TEMPORARY ON DATABASE postgres FROM PUBLIC;
GRANT CREATE ON DATABASE postgres TO "the readers";

SET ROLE owner;
CREATE TABLE posts (id serial PRIMARY KEY, title text, slug text GENERATED ALWAYS AS (lower(title)) STORED);
ALTER TABLE posts REPLICA IDENTITY FULL;
CREATE TABLE "no ""key""" (system_user text);
CREATE TABLE events (at int) PARTITION BY RANGE (at);
CREATE TABLE events_1 PARTITION OF events DEFAULT;
ALTER TABLE events_1 REPLICA IDENTITY NOTHING;
CREATE TABLE system_user (id int PRIMARY KEY);
CREATE DOMAIN stamp AS bigint DEFAULT txid_current();
CREATE DOMAIN horizon AS pg_snapshot;
CREATE TYPE progress AS (horizons horizon [], lsn pg_lsn);
ALTER TABLE events ADD tx xid8 DEFAULT pg_current_xact_id();
ALTER TABLE system_user
ADD a numeric DEFAULT pg_current_xact_id()::text::numeric, ADD b stamp, ADD c progress, ADD d txid_snapshot,
ADD e xid DEFAULT pg_current_xact_id()::xid, ADD f text DEFAULT pg_current_wal_insert_lsn(), ADD g text DEFAULT 'txid_current()';
CREATE FUNCTION atomic_id() RETURNS bigint RETURN txid_current();
CREATE FUNCTION quoted_id() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN TXID_CURRENT (); END';
INSERT INTO posts (title) VALUES ('One');
INSERT INTO "no ""key""" VALUES ('a');
INSERT INTO events VALUES (1);
CREATE MATERIALIZED VIEW titles AS SELECT title FROM posts;
CREATE MATERIALIZED VIEW shown AS TABLE titles;
REFRESH MATERIALIZED VIEW titles WITH NO DATA;
CREATE MATERIALIZED VIEW inverse AS SELECT 1 / at FROM events;
RESET ROLE;

CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no % here', TG_TAG; END $$;
CREATE EVENT TRIGGER forbid ON ddl_command_start WHEN TAG IN ('CREATE TRIGGER', 'DROP TRIGGER') EXECUTE FUNCTION forbid();
ALTER EVENT TRIGGER forbid DISABLE;
