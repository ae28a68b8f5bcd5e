-- Messages as clients send them, between lines of ====. What is recorded of one follows behind lines of -->, word for word;
-- a message without them is recorded as it stands.
====
CREATE SCHEMA shop
====
CREATE TABLE orders (id int PRIMARY KEY, note text DEFAULT 'a;b', total numeric(10,2) CHECK (total > 0))
====
CREATE TABLE "We;ird ""Name""" ("a--b" int, "c/*d" text DEFAULT 'it''s', "é$x$" text)
====
CREATE TABLE shop.items (order_id int REFERENCES orders, line int, PRIMARY KEY (order_id, line))
====
ALTER TABLE orders ADD COLUMN made timestamptz DEFAULT now(), ADD "Größe" int
====
ALTER TABLE orders RENAME COLUMN note TO remark
====
ALTER TABLE orders DROP COLUMN made CASCADE
====
ALTER TABLE orders ALTER total TYPE numeric(12,2), ALTER total SET NOT NULL
====
ALTER TABLE ONLY shop.items RENAME TO lines
====
ALTER TABLE shop.lines SET SCHEMA public
====
CREATE UNIQUE INDEX orders_remark ON orders (lower(remark)) WHERE remark <> '--'
====
CREATE INDEX CONCURRENTLY orders_total ON orders (total)
====
ALTER INDEX orders_total RENAME TO orders_by_total
====
DROP INDEX CONCURRENTLY orders_by_total
====
CREATE TABLE parts (id int, at date, PRIMARY KEY (id, at)) PARTITION BY RANGE (at)
====
CREATE TABLE parts_26 PARTITION OF parts FOR VALUES FROM ('2026-01-01') TO ('2027-01-01')
====
CREATE TABLE parts_27 (LIKE parts INCLUDING ALL)
====
ALTER TABLE parts ATTACH PARTITION parts_27 FOR VALUES FROM ('2027-01-01') TO ('2028-01-01')
====
ALTER TABLE parts DETACH PARTITION parts_26 CONCURRENTLY
====
CREATE TYPE mood AS ENUM ('sad', 'ok;', 'happy')
====
ALTER TYPE mood ADD VALUE 'very '' happy' AFTER 'happy'
====
ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'
====
CREATE TYPE pair AS (a int, b text)
====
ALTER TYPE pair ADD ATTRIBUTE c date
====
CREATE DOMAIN positive AS int CHECK (VALUE > 0)
====
CREATE SEQUENCE numbers START 7
====
ALTER SEQUENCE numbers INCREMENT BY 2
====
CREATE VIEW cheap AS SELECT id, '$$;' AS money FROM orders WHERE total < 10 -- and no more
--> CREATE VIEW cheap AS SELECT id, '$$;' AS money FROM orders WHERE total < 10
====
CREATE OR REPLACE VIEW cheap AS SELECT id, E'\'; DROP TABLE orders; --' AS money FROM orders
====
CREATE MATERIALIZED VIEW totals AS SELECT sum(total) FROM orders WITH NO DATA
====
REFRESH MATERIALIZED VIEW totals
--> nothing
====
CREATE FUNCTION twice(n int) RETURNS int LANGUAGE plpgsql AS $body$
BEGIN
    -- it's; odd
    RETURN n * 2; /* $$ */
END
$body$
====
CREATE FUNCTION thrice(n int) RETURNS int LANGUAGE sql BEGIN ATOMIC; SELECT CASE WHEN n > 0 THEN n * 3 ELSE 0 END; END
====
CREATE PROCEDURE make(name text) LANGUAGE plpgsql AS 'BEGIN EXECUTE format(''CREATE TABLE %I (id int)'', name); END'
====
CREATE AGGREGATE total_of (int) (SFUNC = int4pl, STYPE = int, INITCOND = '0')
====
CREATE OPERATOR @#@ (FUNCTION = int4pl, LEFTARG = int, RIGHTARG = int)
====
CREATE FUNCTION noop() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'
====
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON orders DEFERRABLE FOR EACH ROW EXECUTE FUNCTION noop()
====
CREATE RULE as_well AS ON DELETE TO orders DO ALSO (SELECT 1; SELECT ';')
====
ALTER TABLE orders ENABLE ROW LEVEL SECURITY
====
CREATE POLICY mine ON orders USING (remark = current_user)
====
COMMENT ON TABLE orders IS 'what people buy;
on two lines'
====
COMMENT ON DATABASE postgres IS 'no event of this database'
--> nothing
====
GRANT SELECT (id), UPDATE (remark) ON orders TO PUBLIC
====
REVOKE ALL ON FUNCTION twice(int) FROM PUBLIC
====
ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT SELECT ON TABLES TO PUBLIC
====
CREATE STATISTICS both_of ON id, total FROM orders
====
CREATE COLLATION plain_c FROM "C"
====
CREATE CAST (pair AS text) WITH INOUT
====
CREATE TEXT SEARCH CONFIGURATION plain (COPY = simple)
====
CREATE EXTENSION pg_trgm
====
ALTER EXTENSION pg_trgm SET SCHEMA shop
====
DROP EXTENSION pg_trgm
====
CREATE TABLE copied AS SELECT id, remark FROM orders
====
SELECT id, total INTO chosen FROM orders WHERE remark <> 'into'
====
DROP FUNCTION twice(int)
====
DROP TABLE IF EXISTS nowhere
--> nothing
====
CREATE TABLE IF NOT EXISTS orders (other int)
--> nothing
====
CREATE TEMP TABLE brief (id int)
--> nothing
====
CREATE INDEX ON brief (id)
--> nothing
====
GRANT SELECT ON brief, copied TO PUBLIC
--> GRANT SELECT ON copied TO PUBLIC
====
CREATE TABLE pg_temp.brief_too AS SELECT 1 AS id
--> nothing
====
SELECT 1 AS id INTO TEMP brief_three
--> nothing
====
CREATE VIEW hidden AS SELECT * FROM brief
--> nothing
====
DROP TABLE brief, copied CASCADE
--> DROP TABLE public.copied CASCADE
====
DROP TABLE pg_temp.brief_too, brief_three
--> nothing
====
; /* first */ CREATE TABLE m1 (a int); -- second
INSERT INTO m1 VALUES (1 - -1); create/**/table m2 (b text default $q$;$q$) ; ; DROP TABLE m1;
--> CREATE TABLE m1 (a int)
--> create/**/table m2 (b text default $q$;$q$)
--> DROP TABLE m1
====
CREATE TABLE m3 (a int); ROLLBACK; CREATE TABLE m4 (a int); BEGIN; CREATE TABLE m5 (); SAVEPOINT s; CREATE TABLE m6 (); ROLLBACK TO s; CREATE TABLE m7 (); COMMIT
--> CREATE TABLE m4 (a int)
--> CREATE TABLE m5 ()
--> CREATE TABLE m7 ()
====
SELECT 1; SELECT 'into' AS x INTO m8; WITH a AS (INSERT INTO m8 VALUES ('y') RETURNING *) SELECT FROM a WHERE false; SELECT 2 AS x INTO m9
--> SELECT 'into' AS x INTO m8
--> SELECT 2 AS x INTO m9
====
WITH one AS (SELECT 1 AS x) INSERT INTO m9 SELECT x FROM one; SELECT x INTO m9_copy FROM m9
--> SELECT x INTO m9_copy FROM m9
====
CREATE TABLE m10 (a int); CREATE TABLE m11 AS TABLE m10; CREATE TABLE m12 (a int)
--> CREATE TABLE m10 (a int)
--> CREATE TABLE m11 AS TABLE m10
--> CREATE TABLE m12 (a int)
====
DO $$ BEGIN
    CREATE TABLE d1 (a text DEFAULT '"
PL/pgSQL function');
    EXECUTE 'CREATE TABLE d2 (); /* ; */ CREATE TABLE d3 (); DROP TABLE d2';
    FOR i IN 1..2 LOOP EXECUTE 'CREATE TABLE d4 (); DROP TABLE d4'; END LOOP;
    BEGIN CREATE TABLE d5 (); RAISE division_by_zero; EXCEPTION WHEN division_by_zero THEN CREATE TABLE d6 (); END;
END $$
--> CREATE TABLE d1 (a text DEFAULT '"
PL/pgSQL function')
--> CREATE TABLE d2 ()
--> CREATE TABLE d3 ()
--> DROP TABLE d2
--> CREATE TABLE d4 ()
--> DROP TABLE d4
--> CREATE TABLE d4 ()
--> DROP TABLE d4
--> CREATE TABLE d6 ()
====
CALL make('it;s'); CREATE TABLE after_it ()
--> CREATE TABLE "it;s" (id int)
--> CREATE TABLE after_it ()
====
CREATE FUNCTION in_sql() RETURNS void LANGUAGE sql AS $$ SELECT 1; CREATE TABLE s1 (); DROP TABLE s1 $$
====
SELECT in_sql()
--> CREATE TABLE s1 ()
--> DROP TABLE s1
====
SET search_path = shop; CREATE TABLE here (); SET search_path = public
--> CREATE TABLE here ()
====
SET ROLE pg_database_owner; RESET ROLE; CREATE PUBLICATION all_of_it FOR ALL TABLES; COMMENT ON PUBLICATION all_of_it IS 'x'; DROP PUBLICATION all_of_it
--> nothing
====
CREATE FUNCTION e() RETURNS int LANGUAGE sql AS 'SELECT 1;'; CREATE EXTENSION pg_trgm; DROP FUNCTION e()
--> CREATE FUNCTION e() RETURNS int LANGUAGE sql AS 'SELECT 1;'
--> CREATE EXTENSION pg_trgm
--> DROP FUNCTION e()
====
CREATE SCHEMA whole CREATE TABLE inner_one (a int) CREATE VIEW inner_two AS SELECT a FROM inner_one
====
DROP SCHEMA whole CASCADE
