-- Migrations between lines of "-- ====". Their text does something else on a replica, unless the applier takes care.
-- ====
-- Values that depend on the time.
CREATE DOMAIN moment AS timestamptz DEFAULT now();
CREATE TABLE clock (id int PRIMARY KEY, n int);
CREATE TABLE clock_rewritten (id int PRIMARY KEY, n int);
CREATE TABLE clock_using (id int PRIMARY KEY, n int);
CREATE TABLE clock_literal (id int PRIMARY KEY);
INSERT INTO clock VALUES (1, 1);
INSERT INTO clock_rewritten VALUES (1, 1);
INSERT INTO clock_using VALUES (1, 1);
INSERT INTO clock_literal VALUES (1);
ALTER TABLE clock ADD by_domain moment;
ALTER TABLE clock_rewritten ALTER n TYPE bigint, ADD at timestamptz DEFAULT now();
ALTER TABLE clock_using ALTER n TYPE float8 USING random();
ALTER TABLE clock_literal ADD at timestamptz DEFAULT 'now';
ALTER TABLE clock_literal ADD since tstzrange DEFAULT '[now,)';
-- ====
-- Constraints on rows that wait to be copied again.
CREATE TABLE users (id int PRIMARY KEY, price int);
CREATE TABLE orders (id int PRIMARY KEY, user_id int);
INSERT INTO users VALUES (1, -1), (2, 5);
INSERT INTO orders VALUES (1, 1);
ALTER TABLE users ADD CONSTRAINT priced CHECK (price > 0) NOT VALID;
COMMENT ON CONSTRAINT priced ON users IS 'not for old rows';
ALTER TABLE users ADD uid uuid NOT NULL UNIQUE DEFAULT gen_random_uuid();
ALTER TABLE orders ADD user_uid uuid;
UPDATE orders SET user_uid = uid FROM users WHERE users.id = user_id;
ALTER TABLE orders ADD FOREIGN KEY (user_uid) REFERENCES users (uid);
-- ====
-- Triggers and rules that fire on a replica too.
CREATE TABLE journal (id serial PRIMARY KEY, what text);
CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE parted_1 PARTITION OF parted DEFAULT;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN INSERT INTO public.journal (what) VALUES (TG_OP); RETURN NULL; END';
CREATE TRIGGER note AFTER INSERT OR DELETE ON parted FOR EACH ROW EXECUTE FUNCTION note();
ALTER TABLE parted ENABLE ALWAYS TRIGGER note;
CREATE RULE note AS ON UPDATE TO orders DO ALSO INSERT INTO public.journal (what) VALUES ('rule');
ALTER TABLE orders ENABLE ALWAYS RULE note;
INSERT INTO parted VALUES (1), (2);
UPDATE orders SET user_id = 2;
INSERT INTO audited VALUES (1);
ALTER TABLE parted ADD r float8 DEFAULT random();
-- ====
-- A default whose function writes rows.
CREATE FUNCTION counted() RETURNS int LANGUAGE sql
AS 'INSERT INTO public.journal (what) VALUES (''default'') RETURNING 1';
ALTER TABLE clock ADD counted int DEFAULT counted();
-- ====
-- A key that is replaced, with changes of rows in between.
CREATE TABLE rekeyed (id int PRIMARY KEY, kind int);
INSERT INTO rekeyed VALUES (1, NULL), (2, 7), (3, 7);
ALTER TABLE rekeyed DROP COLUMN id;
UPDATE rekeyed SET kind = 0 WHERE kind IS NULL;
DELETE FROM rekeyed WHERE ctid = (SELECT min(ctid) FROM rekeyed WHERE kind = 7);
ALTER TABLE rekeyed ADD PRIMARY KEY (kind);
-- ====
-- The application's event trigger alters and fills this table.
CREATE TABLE guarded (id int PRIMARY KEY);
-- ====
-- Queries that the replica does not run.
CREATE TEMP TABLE staged AS SELECT 1 AS id;
CREATE TABLE loaded WITH (fillfactor = 70) AS SELECT id, random() AS r FROM staged;
ALTER TABLE loaded ADD PRIMARY KEY (id);
CREATE TEMP TABLE users (a int NOT NULL, b int DEFAULT 4);
CREATE TABLE alike (LIKE users INCLUDING DEFAULTS, PRIMARY KEY (a));
CREATE STATISTICS of_temporary ON a, b FROM users;
DROP STATISTICS of_temporary;
GRANT SELECT ON TABLE users TO public;
ALTER TABLE users ADD c int;
DROP TABLE users, staged;
-- ====
-- DDL of a script that loads rows past foreign keys.
SET session_replication_role = replica;
ALTER TABLE users ADD UNIQUE (price);
-- ====
-- A role is removed. No event trigger fires for REASSIGN OWNED.
CREATE SCHEMA leavers AUTHORIZATION leaver;
ALTER TABLE users OWNER TO leaver;
ALTER FUNCTION counted OWNER TO leaver;
CREATE TYPE pair AS (a int);
ALTER TYPE pair OWNER TO leaver;
GRANT SELECT ON orders TO leaver;
ALTER DEFAULT PRIVILEGES FOR ROLE leaver GRANT SELECT ON TABLES TO heir;
GRANT CREATE ON SCHEMA public TO heir;
REASSIGN OWNED BY leaver TO heir;
SET ROLE heir;
ALTER TABLE users RENAME TO customers;
RESET ROLE;
DROP OWNED BY leaver;
DROP SCHEMA leavers;
ALTER TABLE clock DROP n;
-- ====
-- Rows change while their table is not captured.
ALTER TABLE parted DETACH PARTITION parted_1;
INSERT INTO parted_1 VALUES (3);
ALTER TABLE parted ATTACH PARTITION parted_1 DEFAULT;
ALTER TABLE rekeyed SET UNLOGGED;
UPDATE rekeyed SET kind = kind + 100;
ALTER TABLE rekeyed SET LOGGED;
-- ====
CREATE TABLE ranged (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE ranged_1 PARTITION OF ranged FOR VALUES FROM (0) TO (10);
-- ====
-- Adds a check, which the same statement without CONCURRENTLY does not.
ALTER TABLE ranged DETACH PARTITION ranged_1 CONCURRENTLY;
-- ====
-- Rows that violate a later constraint of their domain are updated and deleted.
CREATE DOMAIN amount AS int;
CREATE TABLE amounts (id int PRIMARY KEY, a amount, v int);
ALTER TABLE amounts REPLICA IDENTITY FULL;
INSERT INTO amounts VALUES (1, -1, 0), (2, -2, 0);
ALTER DOMAIN amount ADD CONSTRAINT positive CHECK (value > 0) NOT VALID;
UPDATE amounts SET v = 1;
DELETE FROM amounts WHERE id = 2;
-- ====
-- The replica has not refreshed the view that the others read.
CREATE MATERIALIZED VIEW unfilled AS SELECT 1 AS n WITH NO DATA;
REFRESH MATERIALIZED VIEW unfilled;
CREATE MATERIALIZED VIEW derived AS TABLE unfilled;
CREATE MATERIALIZED VIEW derived_too AS TABLE unfilled WITH DATA;
-- ====
-- The publication leaves out a kind of change for a moment.
ALTER PUBLICATION pgcapture_shop SET (publish = 'insert');
DELETE FROM clock;
ALTER PUBLICATION pgcapture_shop SET (publish = 'insert, update, delete, truncate');
-- ====
-- PostgreSQL 14 sends old rows without the default, and the rewrite removes it from the catalog.
CREATE TABLE older (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE older_all PARTITION OF older DEFAULT;
INSERT INTO older VALUES (1);
-- ====
ALTER TABLE older ADD CHECK (id > 5) NOT VALID;
ALTER TABLE ONLY older OWNER TO heir;
ALTER TABLE older ADD note text DEFAULT 'none';
ALTER TABLE older DROP CONSTRAINT older_pkey;
UPDATE older SET id = id + 10;
ALTER TABLE older ADD r float8 DEFAULT random();
-- ====
-- The table's owner has no access to its schema.
CREATE SCHEMA closed;
CREATE TABLE closed.t (id int PRIMARY KEY);
ALTER TABLE closed.t OWNER TO heir;
ALTER TABLE closed.t DROP CONSTRAINT t_pkey;
INSERT INTO closed.t VALUES (0);
ALTER TABLE closed.t ADD CHECK (id > 0) NOT VALID;
ALTER TABLE closed.t ADD r float8 DEFAULT random();
-- ====
-- The update script drops a view and a function.
CREATE EXTENSION pg_stat_statements VERSION '1.8';
ALTER EXTENSION pg_stat_statements UPDATE;
-- ====
-- A row is found by a composite that was stored with fewer attributes.
CREATE TYPE grown AS (a int);
CREATE TABLE composed (id int, c grown);
ALTER TABLE composed REPLICA IDENTITY FULL;
INSERT INTO composed VALUES (1, '(1)');
ALTER TYPE grown ADD ATTRIBUTE b text;
UPDATE composed SET id = 2;
-- ====
-- These depend on the order and the origin of the columns in inherits.sql.
ALTER TABLE base DROP doomed;
ALTER TABLE plain_base DROP doomed;
CREATE VIEW all_columns AS TABLE "the ""child""";
CREATE TABLE like_adopted (LIKE adopted INCLUDING ALL);
INSERT INTO like_adopted TABLE adopted;
-- ====
-- PostgreSQL rejects this clause in the context in which other statements are replayed.
SET ROLE heir;
CREATE FUNCTION as_heir(n int DEFAULT 1) RETURNS name LANGUAGE sql SET role = heir SET work_mem = '5MB' AS 'SELECT current_user';
CREATE PROCEDURE later() LANGUAGE sql AS 'SELECT 1';
ALTER PROCEDURE later SET role TO heir;
-- ====
-- A cast that reads the clock.
CREATE TABLE clock_cast (id int PRIMARY KEY, at text);
INSERT INTO clock_cast VALUES (1, 'now');
ALTER TABLE clock_cast ALTER at TYPE timestamptz USING at::timestamptz;
-- ====
-- Casts of values that belong to one server.
CREATE TABLE system_cast (id int PRIMARY KEY, v int);
CREATE TABLE oid_cast (id int PRIMARY KEY);
INSERT INTO system_cast VALUES (1);
INSERT INTO oid_cast VALUES (1);
ALTER TABLE oid_cast ADD v regclass DEFAULT 'system_cast';
ALTER TABLE system_cast ALTER v TYPE bigint USING xmin::text::bigint;
ALTER TABLE oid_cast ALTER v DROP DEFAULT, ALTER v TYPE bigint;
-- ====
-- Settings of the session that become part of a routine.
SET work_mem = '77MB';
SET app.mode = 'a=b';
SET row_security = off;
CREATE FUNCTION tuned() RETURNS int SET work_mem FROM CURRENT SET "app"."mode" FROM CURRENT RETURN 1;
ALTER FUNCTION tuned SET row_security FROM CURRENT;
-- ====
-- An abbreviation with several meanings.
SET timezone_abbreviations = 'India';
CREATE TABLE abbreviated (id int PRIMARY KEY, at timestamptz DEFAULT '2020-01-01 00:00 IST');
-- ====
-- A cast that the application has defined.
CREATE TYPE token AS ENUM ('a');
CREATE FUNCTION draw(token) RETURNS uuid RETURN gen_random_uuid();
CREATE CAST (token AS uuid) WITH FUNCTION draw AS ASSIGNMENT;
CREATE TABLE own_cast (id int PRIMARY KEY, v token);
INSERT INTO own_cast VALUES (1, 'a');
ALTER TABLE own_cast ALTER v TYPE uuid;
DROP CAST (token AS uuid);
-- ====
-- Names with Unicode escapes.
CREATE TABLE "es\c!""a" (id int PRIMARY KEY);
CREATE TABLE IF NOT EXISTS U&"es\\c!\0022\+000061" AS SELECT 'U&"\x"';
ALTER TABLE public.u&"es\c!!""!0061" UESCAPE '!' SET UNLOGGED;
INSERT INTO "es\c!""a" VALUES (1);
ALTER TABLE "es\c!""a" SET LOGGED;
-- ====
CREATE TABLE clock_quoted_call (id int PRIMARY KEY, at timestamptz DEFAULT 'now()');
-- ====
CREATE TABLE clock_escaped (id int PRIMARY KEY, at timestamptz[] DEFAULT E'{n\x6fw}');
-- ====
-- Statements that must not be mistaken for their neighbours in the query string.
CREATE TABLE parameter (id int PRIMARY KEY, begin int, "end" int);
GRANT ALL ON parameter TO heir;
GRANT SELECT ON done TO heir;
DO $do$ BEGIN
    EXECUTE format('GRANT SELECT (%s id) ON parameter TO public; GRANT SELECT ON done TO public', repeat('id, ', 600));
END $do$;
CREATE FUNCTION ends() RETURNS int BEGIN ATOMIC SELECT p.end FROM parameter AS p; END;
CREATE FUNCTION begins() RETURNS int BEGIN ATOMIC SELECT p.begin FROM parameter AS p; END;
WITH one AS (SELECT 1 AS id) INSERT INTO parameter SELECT id FROM one;
SELECT id INTO TEMP kept_here FROM parameter;
-- ====
ALTER TABLE parameter ADD generated timestamptz DEFAULT now();
-- ====
-- A rewrite hides the value of a new column from the fingerprint.
CREATE ACCESS METHOD other_heap TYPE TABLE HANDLER heap_tableam_handler;
DO $do$ BEGIN
    IF current_setting('server_version_num')::int >= 150000 THEN
        EXECUTE 'ALTER TABLE parameter ADD at timestamptz DEFAULT now(), SET ACCESS METHOD other_heap';
    END IF;
END $do$;
-- ====
CREATE FOREIGN DATA WRAPPER parents;
CREATE SERVER parents FOREIGN DATA WRAPPER parents;
CREATE FOREIGN TABLE foreign_parent (id int, v int) SERVER parents;
CREATE TABLE local_child (PRIMARY KEY (id)) INHERITS (foreign_parent);
INSERT INTO local_child VALUES (1, 1);
-- ====
ALTER FOREIGN TABLE foreign_parent ADD at timestamptz DEFAULT now();
-- ====
ALTER FOREIGN TABLE foreign_parent DROP id;
UPDATE local_child SET v = 2;
