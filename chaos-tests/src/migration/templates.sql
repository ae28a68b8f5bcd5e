-- Statement templates of the migration experiment, separated by blank lines.
--
--   "kind: NAME WEIGHT [FLAG]"           starts a template. "alone": runs outside any transaction, while none is open.
--                                        "exclusive": runs while no other session has an open transaction.
--                                        "early": only runs before the upgrade starts.
--   "from: FROM-CLAUSE"                  selects from catalog.sql. One random row supplies placeholders.
--   {name}                               a column of that row, or: new (a unique number), id (a random row id),
--                                        role and other_role.
--   {a|b|c}                              a random choice.
--
-- Every table has an integer column "id". The first letter of any other column is its class:
--
--   n, s   numbers and strings that are equal in the captured and the control database
--   c, e   composite values and enums
--   g      generated columns
--   v      values that differ between the two, such as random(). No outcome may depend on them.

-- kind: insert 30
-- from: tables
INSERT INTO {table} (id) SELECT generate_series({id}, {id} + {0|3|40}, 4) {|ON CONFLICT DO NOTHING}

-- kind: insert 15
-- from: columns WHERE class = 'n'
INSERT INTO {table} (id, {column}) SELECT g, g % 50 FROM generate_series({id}, {id} + 30, 6) g ON CONFLICT DO NOTHING

-- kind: update 15
-- from: columns WHERE class = 'n'
UPDATE {table} SET {column} = {id + 0|id % 9|NULL|DEFAULT|-1} WHERE id % {2|3|5} = 1

-- kind: update 8
-- from: columns WHERE class = 's'
UPDATE {table} SET {column} = {concat('it''s ', id)|NULL|(SELECT string_agg(md5(g::text), '') FROM generate_series(1, 99) g)}
WHERE id BETWEEN {id} AND {id} + 40

-- kind: update 6
-- from: columns WHERE class = 'v'
UPDATE {table} SET {column} = DEFAULT WHERE id % 3 = {0|1|2}

-- kind: update 4
-- from: columns JOIN labels USING (type_oid)
UPDATE {table} SET {column} = '{label}' WHERE id % 2 = {0|1}

-- kind: update-key 6
-- from: tables
UPDATE {table} SET id = (id + 150) % 300 WHERE id BETWEEN {id} AND {id} + 20

-- kind: delete 10
-- from: tables
DELETE FROM {table} WHERE {id % 7 = {id} % 7|id BETWEEN {id} AND {id} + 30}

-- kind: text-format 1
INSERT INTO fixed.acls VALUES ({new}, {NULL|ARRAY[]::aclitem[]})

-- kind: truncate 2
-- from: roots
TRUNCATE {table} {|CASCADE|RESTART IDENTITY CASCADE}

-- kind: truncate-partition 1
-- from: partitions
TRUNCATE {table}

-- kind: create-table 10
CREATE TABLE {|app.}{t{new}|t{new}|"T {new}"} (id int CONSTRAINT k{new} PRIMARY KEY, n{new} int DEFAULT 1, s{new} text
{|, v{new} serial|, v{new} timestamptz DEFAULT now()|, v{new} bigint GENERATED ALWAYS AS IDENTITY})

-- kind: create-table 5
CREATE TABLE t{new} (id int CONSTRAINT k{new} PRIMARY KEY, n{new} int);
INSERT INTO t{new} SELECT g, g FROM generate_series(1, 300, 25) g

-- kind: create-table 2
-- from: roots
CREATE TABLE {t{new}|IF NOT EXISTS {table}} (LIKE {table} {|INCLUDING ALL|INCLUDING DEFAULTS})

-- kind: create-keyless-table 5
CREATE TABLE t{new} (id int, n{new} int, s{new} text); INSERT INTO t{new} SELECT g % 200, 1 FROM generate_series(1, 300, 20) g
{|; ALTER TABLE t{new} REPLICA IDENTITY FULL|; UPDATE t{new} SET n{new} = 2}

-- kind: same-name 2 alone
-- from: roots WHERE "table" ~ '^t'
CREATE TABLE app.{table} (id int, n{new} int); SET search_path = app, public

-- kind: create-table-as 4
-- from: tables
{CREATE TABLE t{new} AS SELECT id, random() AS v{new} FROM {table} {|WITH NO DATA}|SELECT * INTO t{new} FROM {table}}
{|; ALTER TABLE t{new} ADD CONSTRAINT k{new} PRIMARY KEY (id)}

-- kind: create-table-as 1
-- from: roots
CREATE TABLE IF NOT EXISTS {table} AS SELECT 1 AS id

-- kind: drop-table 4
-- from: tables
DROP TABLE {|IF EXISTS} {table} {|CASCADE}

-- kind: rename-table 4
-- from: tables
ALTER TABLE {table} {RENAME TO t{new}|SET SCHEMA {app|public}}

-- kind: swap-table 2
-- from: roots WHERE NOT is_partitioned AND "table" ~ '^t'
CREATE TABLE t{new} (id int CONSTRAINT k{new} PRIMARY KEY, n{new} int); INSERT INTO t{new} SELECT DISTINCT id, 0 FROM {table};
DROP TABLE {table} CASCADE; ALTER TABLE t{new} RENAME TO {table}

-- kind: add-key 5
-- from: roots WHERE NOT has_key
ALTER TABLE {table} ADD CONSTRAINT k{new} PRIMARY KEY (id)

-- kind: drop-key 3
-- from: constraints WHERE contype = 'p'
ALTER TABLE {table} DROP CONSTRAINT {constraint} CASCADE

-- kind: replace-key 4
-- from: constraints WHERE contype = 'p'
ALTER TABLE {table} DROP CONSTRAINT {constraint} CASCADE; ALTER TABLE {table} ADD n{new} int;
UPDATE {table} SET n{new} = id; ALTER TABLE {table} ALTER n{new} SET DEFAULT 0, ADD CONSTRAINT k{new} PRIMARY KEY (id, n{new})

-- kind: replace-key 2
-- from: constraints WHERE contype = 'p' AND NOT is_partitioned
ALTER TABLE {table} DROP CONSTRAINT {constraint} CASCADE,
ADD v{new} {bigserial|uuid DEFAULT gen_random_uuid()} CONSTRAINT k{new} PRIMARY KEY

-- kind: replica-identity 3
-- from: tables
ALTER TABLE {table} REPLICA IDENTITY {FULL|FULL|DEFAULT|NOTHING}

-- kind: replica-identity 1
-- from: indexes WHERE indisunique
ALTER TABLE {table} REPLICA IDENTITY USING INDEX {index_name}

-- kind: add-column 8
-- from: roots
ALTER TABLE {table} ADD {n{new} int|n{new} numeric NOT NULL DEFAULT 7|s{new} text DEFAULT 'a;b'|s{new} text|v{new} json DEFAULT '[1]'}

-- kind: add-volatile-column 4
-- from: roots
ALTER TABLE {table} ADD v{new} {float8 DEFAULT random()|uuid DEFAULT gen_random_uuid()|serial}

-- kind: add-volatile-column 1
-- from: roots WHERE NOT is_partitioned
-- Only PostgreSQL 17 and later can add one to a partitioned table, so the old database could not follow after a cutover.
ALTER TABLE {table} ADD v{new} int GENERATED BY DEFAULT AS IDENTITY

-- kind: add-time-column 5
-- from: roots
ALTER TABLE {table} ADD v{new}
{timestamptz DEFAULT now()|timestamp DEFAULT clock_timestamp()|time DEFAULT localtime|text DEFAULT inet_server_port()|name DEFAULT current_user}

-- kind: add-generated-column 2
-- from: roots
ALTER TABLE {table} ADD g{new} bigint GENERATED ALWAYS AS (id * 2) STORED

-- kind: drop-column 5
-- from: columns WHERE class <> 'i'
ALTER TABLE {table} DROP {column} {|CASCADE}

-- kind: rename-column 4
-- from: columns WHERE class <> 'i'
ALTER TABLE {table} RENAME {column} TO {class}{new}

-- kind: alter-column 3
-- from: columns WHERE class = 'n'
ALTER TABLE {table} ALTER {column} {SET DEFAULT {id}|DROP DEFAULT|SET NOT NULL|SET STATISTICS 50}

-- kind: alter-column 1
-- from: columns WHERE class = 'n' AND NOT is_inherited
-- PostgreSQL 18 cannot drop an inherited NOT NULL: a limit that docs/replica-limits.md describes.
ALTER TABLE {table} ALTER {column} DROP NOT NULL

-- kind: change-type 5
-- from: columns WHERE class = 'n' AND NOT passes_not_null
ALTER TABLE {table} ALTER {column} TYPE {bigint|numeric|int} {|USING {column} * 2|USING id + 1}

-- kind: change-type 2
-- from: columns WHERE class = 'i' AND NOT passes_not_null
ALTER TABLE {table} ALTER id TYPE {bigint|int}

-- kind: change-type-volatile 3
-- from: columns WHERE class = 'v' AND NOT passes_not_null
ALTER TABLE {table} ALTER {column} TYPE text USING {md5(random()::text)|concat({column}, now())|{column}::text}

-- kind: check 3
-- from: columns WHERE class = 'n'
ALTER TABLE {table} ADD CONSTRAINT c{new} CHECK ({column} >= 0)

-- kind: check-not-valid 3
-- from: columns WHERE class IN ('n', 'i')
ALTER TABLE {table} ADD CONSTRAINT c{new} CHECK ({column} > {1|5|20}) NOT VALID

-- kind: unique 2
-- from: columns WHERE class = 'n'
-- Not deferrable: whether ON CONFLICT then fails depends on the order of the indexes' OIDs.
ALTER TABLE {table} ADD CONSTRAINT u{new} UNIQUE (id, {column})

-- kind: foreign-key 5
-- from: roots, others WHERE other_has_key AND other_oid <> table_oid AND NOT (is_partitioned AND other_is_partitioned)
-- PostgreSQL 14 loses a foreign key between partitioned tables when it detaches a partition.
ALTER TABLE {table} ADD n{new} int; UPDATE {table} SET n{new} = (SELECT max(o.id) FROM {other} o WHERE o.id < {id});
ALTER TABLE {table} ADD CONSTRAINT r{new} FOREIGN KEY (n{new}) REFERENCES {other} (id)
{|ON DELETE CASCADE ON UPDATE CASCADE|ON DELETE SET NULL|DEFERRABLE INITIALLY DEFERRED}

-- kind: foreign-key-not-valid 2
-- from: columns, others WHERE class = 'n' AND other_has_key AND NOT is_partitioned AND NOT other_is_partitioned
ALTER TABLE {table} ADD CONSTRAINT r{new} FOREIGN KEY ({column}) REFERENCES {other} (id) NOT VALID

-- kind: validate-constraint 2
-- from: constraints WHERE NOT convalidated
ALTER TABLE {table} VALIDATE CONSTRAINT {constraint}

-- kind: alter-constraint 4
-- from: constraints WHERE contype <> 'p'
ALTER TABLE {table} {DROP CONSTRAINT {constraint}|RENAME CONSTRAINT {constraint} TO c{new}}

-- kind: index 4
-- from: columns WHERE class IN ('n', 'i')
CREATE {INDEX i{new} ON {table} ({column}) {|WHERE id > 9}|INDEX ON {table} (({column} + 1))|UNIQUE INDEX i{new} ON {table} (id)}

-- kind: index-concurrently 3 alone
-- from: roots WHERE NOT is_partitioned
{CREATE INDEX CONCURRENTLY i{new} ON {table} (id)|REINDEX TABLE CONCURRENTLY {table}}

-- kind: index-concurrently 1 alone
-- from: indexes WHERE NOT is_partitioned
DROP INDEX CONCURRENTLY {index}

-- kind: alter-index 3
-- from: indexes
{DROP INDEX {index}|ALTER INDEX {index} RENAME TO i{new}|REINDEX INDEX {index}}

-- kind: rewrite 2 alone
-- from: tables
{VACUUM FULL|VACUUM|ANALYZE} {table}

-- kind: table-options 2
-- from: tables WHERE NOT is_partitioned
{ALTER TABLE {table} SET (fillfactor = 70)|COMMENT ON TABLE {table} IS 'it''s; {new}'}

-- kind: unlogged 1
-- from: roots WHERE NOT is_partitioned
ALTER TABLE {table} SET UNLOGGED; DELETE FROM {table} WHERE id % 5 = 0; ALTER TABLE {table} SET LOGGED

-- kind: unlogged 1
CREATE UNLOGGED TABLE t{new} (id int CONSTRAINT k{new} PRIMARY KEY); INSERT INTO t{new} VALUES ({id}); ALTER TABLE t{new} SET LOGGED

-- kind: inheritance 1
-- from: roots WHERE NOT is_partitioned AND NOT has_partition_constraint
-- Older majors cannot drop the key of a former partition that has inheriting tables.
CREATE TABLE t{new} (n{new} int, CONSTRAINT k{new} PRIMARY KEY (id)) INHERITS ({table})

-- kind: schema 1
CREATE SCHEMA h{new} AUTHORIZATION {role} CREATE TABLE t{new} (id int PRIMARY KEY) GRANT SELECT ON t{new} TO staff;
INSERT INTO h{new}.t{new} VALUES ({id}) {|; ALTER SCHEMA h{new} RENAME TO h{new}_renamed|; DROP SCHEMA h{new} CASCADE}

-- kind: subpartition 1
-- from: roots WHERE is_partitioned
CREATE TABLE t{new} PARTITION OF {table} FOR VALUES FROM ({new}000) TO ({new}999) PARTITION BY HASH (id);
CREATE TABLE t{new}_all PARTITION OF t{new} FOR VALUES WITH (MODULUS 1, REMAINDER 0); INSERT INTO {table} (id) VALUES ({new}000)

-- kind: create-partitioned-table 4
CREATE TABLE t{new} (id int {CONSTRAINT k{new} PRIMARY KEY|CONSTRAINT k{new} PRIMARY KEY|}, n{new} int) PARTITION BY RANGE (id);
CREATE TABLE t{new}_low PARTITION OF t{new} FOR VALUES FROM (0) TO (100);
CREATE TABLE t{new}_high PARTITION OF t{new} {FOR VALUES FROM (100) TO (400)|DEFAULT};
INSERT INTO t{new} SELECT g, g FROM generate_series(1, 299, 30) g

-- kind: create-partition 2
-- from: tables WHERE is_partitioned
CREATE TABLE t{new} PARTITION OF {table} {FOR VALUES FROM (0) TO (100)|FOR VALUES FROM (100) TO (400)|DEFAULT}

-- kind: attach-partition 4
-- from: tables WHERE is_partitioned
CREATE TABLE t{new} (LIKE {table} INCLUDING DEFAULTS INCLUDING CONSTRAINTS INCLUDING GENERATED);
INSERT INTO t{new} (id) VALUES ({new}000), ({new}001);
ALTER TABLE {table} ATTACH PARTITION t{new} FOR VALUES FROM ({new}000) TO ({new}999)

-- kind: attach-partition 3
-- from: roots, others WHERE is_partitioned AND other ~ '_(low|high)$'
ALTER TABLE {table} ATTACH PARTITION {other} {FOR VALUES FROM (0) TO (100)|FOR VALUES FROM (100) TO (400)|DEFAULT}

-- kind: detach-partition 3
-- from: partitions
ALTER TABLE {parent} DETACH PARTITION {table}

-- kind: detach-concurrently 1 alone
-- from: partitions
ALTER TABLE {parent} DETACH PARTITION {table} CONCURRENTLY

-- kind: enum 3
-- from: roots
CREATE TYPE y{new} AS ENUM ('a', 'b'); ALTER TABLE {table} ADD e{new} y{new} {|DEFAULT 'a'}

-- kind: alter-enum 4
-- from: labels
ALTER TYPE {type} {ADD VALUE 'l{new}' {|BEFORE '{label}'}|RENAME VALUE '{label}' TO 'l{new}'}

-- kind: domain 3
-- from: roots
CREATE DOMAIN y{new} AS int {|DEFAULT 3} {|CONSTRAINT c{new} CHECK (VALUE >= 0)}; ALTER TABLE {table} ADD n{new} y{new}

-- kind: volatile-domain 1
-- from: roots
CREATE DOMAIN z{new} AS {float8 DEFAULT random()|timestamptz DEFAULT now()}; ALTER TABLE {table} ADD v{new} z{new}

-- kind: alter-domain 2
-- from: types WHERE typtype = 'd'
ALTER DOMAIN {type} {SET DEFAULT {id}|DROP DEFAULT|ADD CONSTRAINT c{new} CHECK (VALUE < 100000)}

-- kind: domain-not-valid 1
-- from: types WHERE typtype = 'd'
ALTER DOMAIN {type} ADD CONSTRAINT c{new} CHECK (VALUE > 5) NOT VALID

-- kind: alter-type 2
-- from: types
{ALTER TYPE {type} RENAME TO y{new}|ALTER TYPE {type} OWNER TO {role}}

-- kind: composite-type 1
-- from: roots
CREATE TYPE y{new} AS (a int); ALTER TABLE {table} ADD c{new} y{new}; UPDATE {table} SET c{new} = ROW(id)::y{new};
ALTER TYPE y{new} ADD ATTRIBUTE b text

-- kind: sequence 2
-- from: roots
CREATE SEQUENCE q{new} {|INCREMENT 5|CACHE 10}; ALTER TABLE {table} ADD v{new} bigint DEFAULT nextval('q{new}')

-- kind: alter-sequence 2
-- from: sequences
ALTER SEQUENCE {sequence} {RESTART WITH {new}000|INCREMENT 2|RENAME TO q{new}}

-- kind: view 3
-- from: columns WHERE class <> 'i'
CREATE VIEW w{new} AS SELECT {id, {column}|*} FROM {table} WHERE id > {id}

-- kind: alter-view 3
-- from: views
{DROP VIEW {view} CASCADE|ALTER VIEW {view} RENAME TO w{new}|ALTER VIEW {view} OWNER TO {role}|DELETE FROM {view} WHERE id % 2 = 0}

-- kind: materialized-view 1
-- from: roots
CREATE MATERIALIZED VIEW m{new} AS SELECT id FROM {table}

-- kind: alter-materialized-view 1
-- from: materialized_views
{REFRESH|DROP} MATERIALIZED VIEW {view}

-- kind: function 3
CREATE FUNCTION f{new}() RETURNS int {LANGUAGE sql AS 'SELECT {id}'|LANGUAGE plpgsql STABLE AS $f$ BEGIN RETURN {id}; END $f$|RETURN {id}}

-- kind: function-default 2
-- from: roots, (SELECT function FROM functions) f
ALTER TABLE {table} ADD n{new} int DEFAULT {function}()

-- kind: writing-default 1
-- from: roots
CREATE FUNCTION f{new}() RETURNS int LANGUAGE sql AS $f$ INSERT INTO fixed.audit (operation) VALUES ('default') RETURNING 1 $f$;
ALTER TABLE {table} ADD n{new} int DEFAULT f{new}()

-- kind: alter-function 3
-- from: functions
{CREATE OR REPLACE FUNCTION {function}() RETURNS int LANGUAGE sql AS 'SELECT {id}'|ALTER FUNCTION {function} {RENAME TO f{new}|OWNER TO {role}|SECURITY DEFINER}}

-- kind: drop-object 2 alone
-- from: functions
-- PostgreSQL lets another transaction start to depend on a function or type that is being dropped. That leaves a
-- catalog which pg_dump cannot read, so these drops run alone.
DROP FUNCTION {function} CASCADE

-- kind: drop-object 2 alone
-- from: types
DROP TYPE {type} CASCADE

-- kind: drop-object 1 alone
-- from: sequences
DROP SEQUENCE {sequence} CASCADE

-- kind: trigger 3
-- from: roots
CREATE TRIGGER x{new} {AFTER INSERT OR UPDATE OR DELETE ON {table} FOR EACH {ROW|STATEMENT} EXECUTE FUNCTION fixed.audit()|BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION fixed.shift_id()}

-- kind: trigger-always 3
-- from: triggers
ALTER TABLE {table} ENABLE ALWAYS TRIGGER {trigger}

-- kind: alter-trigger 2
-- from: triggers
{DROP TRIGGER {trigger} ON {table}|ALTER TABLE {table} {ENABLE|DISABLE} TRIGGER {trigger}}

-- kind: event-trigger 1 early
CREATE EVENT TRIGGER {a|z}{new} ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION fixed.stamp_new_tables()

-- kind: policy 1
-- from: roots
ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; CREATE POLICY p{new} ON {table} {|TO {role}} USING (id > 0)

-- kind: alter-policy 1
-- from: policies
{DROP POLICY {policy} ON {table}|ALTER TABLE {table} {|NO} FORCE ROW LEVEL SECURITY}

-- kind: temporary 4
-- from: tables
CREATE TEMPORARY {TABLE tmp{new} (id int PRIMARY KEY)|TABLE tmp{new} AS SELECT id FROM {table}|VIEW tmp{new} AS SELECT 1}

-- kind: temporary 4
-- from: temporary_tables, unlocked_tables
{ALTER TABLE {temporary} ADD n{new} int|CREATE INDEX ON {temporary} (id)|DROP TABLE {temporary}|GRANT SELECT ON {temporary}, {table} TO {role}|INSERT INTO {table} (id) SELECT id FROM {temporary} ORDER BY id ON CONFLICT DO NOTHING}

-- kind: temporary-shadow 1
-- from: roots WHERE "table" ~ '^t'
CREATE TEMPORARY TABLE {table} (id int); ALTER TABLE {table} ADD n{new} int; COMMENT ON TABLE {table} IS 'temporary';
DROP TABLE {table}

-- kind: table-from-temporary 2
-- from: temporary_tables
CREATE TABLE t{new} {AS SELECT id FROM {temporary}|(LIKE {temporary})}

-- kind: drop-with-temporary 1
-- from: temporary_tables, roots
DROP TABLE {temporary}, {table} CASCADE

-- kind: loop 2
DO $loop$ BEGIN FOR i IN 1..2 LOOP
EXECUTE format('CREATE TABLE t{new}_%s (id int PRIMARY KEY); INSERT INTO t{new}_%s VALUES (%s)', i, i, i);
END LOOP; END $loop$

-- kind: loop 2
-- from: roots
DO $body$ BEGIN ALTER TABLE {table} ADD n{new} int; UPDATE {table} SET n{new} = id;
BEGIN ALTER TABLE {table} ADD CONSTRAINT c{new} CHECK (n{new} < {id}); EXCEPTION WHEN check_violation THEN NULL; END; END $body$

-- kind: settings 3
SET {search_path = {app, public|public|public, app}|timezone = '{UTC|Asia/Tokyo}'|datestyle = '{ISO, MDY|SQL, DMY}'}

-- kind: owner 5
-- from: tables
ALTER TABLE {table} OWNER TO {{role}|{role}|postgres}

-- kind: grant 4
-- from: unlocked_tables
-- GRANT waits for a transaction that has dropped the table's key, as it does without pgcapture from PostgreSQL 18 on.
{GRANT {SELECT|ALL|INSERT, UPDATE (id)} ON {table} TO {{role}|staff|PUBLIC}|REVOKE {ALL|SELECT} ON {table} FROM {{role}|PUBLIC}}

-- kind: grant 1 exclusive
GRANT SELECT ON ALL TABLES IN SCHEMA {app|public} TO {role}

-- kind: default-privileges 1
ALTER DEFAULT PRIVILEGES {|FOR ROLE {other_role}} {|IN SCHEMA app} GRANT SELECT ON TABLES TO {role}

-- kind: reassign-owned 2
REASSIGN OWNED BY {role} TO {other_role}

-- kind: drop-owned 2 alone
DROP OWNED BY {role} {|CASCADE}

-- kind: remove-role 2
REASSIGN OWNED BY {role} TO {{other_role}|postgres}; DROP OWNED BY {role}; DROP ROLE {role}; CREATE ROLE {role} IN ROLE staff
