-- Objects of many kinds, and expressions that PostgreSQL prints differently after a restore or on another major.
CREATE EXTENSION citext;
CREATE TYPE mood AS ENUM ('sad', 'ok');
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN code AS varchar NOT NULL CHECK (value IN ('a', 'b'));
CREATE TABLE orders (
    id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    state varchar DEFAULT 'new' CHECK (state IN ('new', 'paid')),
    amount int CHECK (amount BETWEEN 1 AND 9 AND amount <> 5),
    json json, system_user text, mail citext
) TABLESPACE fast;
CREATE INDEX open_orders ON orders (lower(state)) TABLESPACE slow WHERE state IN ('new');
CREATE TABLE parts (id int PRIMARY KEY, order_id int REFERENCES orders) PARTITION BY RANGE (id);
CREATE TABLE parts_1 PARTITION OF parts DEFAULT;
CREATE VIEW shown AS SELECT id, 'x' AS kind FROM orders WHERE state IN ('new', 'paid') UNION SELECT 1, 'y';
CREATE RULE keep AS ON DELETE TO orders WHERE old.state IN ('paid', 'sent') DO INSTEAD NOTHING;
CREATE FUNCTION count_of(wanted varchar DEFAULT 'new') RETURNS bigint LANGUAGE sql
    RETURN (SELECT count(*) FROM orders WHERE state IN (wanted, 'x'));
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER touch BEFORE UPDATE ON orders FOR EACH ROW WHEN (new.state IN ('a', 'b')) EXECUTE FUNCTION touch();
CREATE TRIGGER touch BEFORE UPDATE ON parts FOR EACH ROW EXECUTE FUNCTION touch();
CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
CREATE POLICY mine ON orders TO reader USING (state IN ('new', 'paid'));
CREATE STATISTICS together ON state, amount FROM orders;
CREATE FOREIGN DATA WRAPPER nothing;
CREATE SERVER far FOREIGN DATA WRAPPER nothing;
CREATE USER MAPPING FOR reader SERVER far OPTIONS (password 'secret-1');
GRANT ALL ON orders TO reader;
GRANT CREATE ON SCHEMA public TO reader;
COMMENT ON SCHEMA public IS 'the shop';
CREATE PUBLICATION p FOR TABLE orders, parts;
REVOKE USAGE ON LANGUAGE plpgsql FROM public;
GRANT USAGE ON TYPE citext TO reader;
GRANT SELECT (rolname) ON pg_authid TO reader;
ALTER FUNCTION watch SET search_path = a, b;
ALTER FUNCTION count_of SET app.name = 'a b';
