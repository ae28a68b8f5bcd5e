//! Tests that the applier handles every kind of key, value and operation.

use super::pair::Pair;
use crate::support::{runtime::on_node_runtime, server::Sql as _};

#[test]
fn rows_are_found_by_every_kind_of_key() {
    on_node_runtime(async {
        let mut pair = Pair::new(
            "CREATE TABLE one (id bigint PRIMARY KEY, v text, n int DEFAULT 7); \
             CREATE TABLE \"Two Parts\" (\"Select\" text, line int, v text, PRIMARY KEY (\"Select\", line)); \
             CREATE TABLE other_key (id int PRIMARY KEY, email text NOT NULL, v text); \
             CREATE UNIQUE INDEX by_email ON other_key (email); \
             ALTER TABLE other_key REPLICA IDENTITY USING INDEX by_email; \
             CREATE TABLE whole (id int PRIMARY KEY, a text, b text); ALTER TABLE whole REPLICA IDENTITY FULL; \
             CREATE TABLE no_key (a int, doc json, p point); ALTER TABLE no_key REPLICA IDENTITY FULL; \
             CREATE TABLE counted (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, v text, \
              twice text GENERATED ALWAYS AS (v || v) STORED); \
             CREATE TABLE only_key (id int PRIMARY KEY); \
             CREATE TABLE parted (id int PRIMARY KEY, v text) PARTITION BY RANGE (id); \
             CREATE TABLE part_1 PARTITION OF parted FOR VALUES FROM (0) TO (100); \
             CREATE TABLE part_2 PARTITION OF parted FOR VALUES FROM (100) TO (200)",
        )
        .await;
        let applier = pair.apply();
        for statements in [
            "INSERT INTO one SELECT i, 'v' || i FROM generate_series(1, 50) i; \
             INSERT INTO \"Two Parts\" SELECT 'a', i, NULL FROM generate_series(1, 9) i; \
             INSERT INTO other_key SELECT i, 'm' || i FROM generate_series(1, 9) i; \
             INSERT INTO whole SELECT i, NULL, 'b' FROM generate_series(1, 9) i; \
             INSERT INTO no_key VALUES (1, '{\"a\": 1}', '(1,2)'), (1, '{\"a\": 1}', '(1,2)'), (NULL, NULL, NULL); \
             INSERT INTO counted (v) SELECT i FROM generate_series(1, 9) i; \
             INSERT INTO only_key SELECT generate_series(1, 9); \
             INSERT INTO parted SELECT i * 20, i FROM generate_series(0, 9) i",
            "UPDATE one SET v = v || '!' WHERE id % 2 = 0; UPDATE one SET n = id; UPDATE one SET id = -id WHERE id < 5; \
             UPDATE \"Two Parts\" SET v = 'x', \"Select\" = 'b' WHERE line > 4; \
             UPDATE other_key SET email = 'n' || id, v = 'w' WHERE id < 4; UPDATE other_key SET id = id + 100; \
             UPDATE whole SET a = 'now', b = NULL WHERE id % 3 = 0; UPDATE whole SET id = 20 WHERE id = 2; \
             UPDATE no_key SET p = '(3,4)' WHERE ctid = (SELECT min(ctid) FROM no_key WHERE a = 1); \
             UPDATE no_key SET a = 5 WHERE a IS NULL; \
             UPDATE counted SET v = 'z' WHERE id = 3; UPDATE counted SET id = DEFAULT WHERE id = 4; \
             UPDATE only_key SET id = id WHERE id = 1; UPDATE parted SET id = 145 WHERE id = 40",
            "DELETE FROM one WHERE id % 5 = 0; DELETE FROM \"Two Parts\" WHERE line = 5; \
             DELETE FROM other_key WHERE email = 'n1'; DELETE FROM whole WHERE id = 3; \
             DELETE FROM no_key WHERE ctid = (SELECT min(ctid) FROM no_key WHERE a = 1); \
             DELETE FROM only_key WHERE id > 3; DELETE FROM parted WHERE id = 0; DELETE FROM counted WHERE id = 5",
            // In one transaction: delete and reinsert a row, and swap unique values between two
            // rows.
            "BEGIN; DELETE FROM one WHERE id = 7; INSERT INTO one VALUES (7, 'again'); UPDATE one SET v = 'more' WHERE id = 7; \
             INSERT INTO one VALUES (1000, 'short'); DELETE FROM one WHERE id = 1000; \
             UPDATE other_key SET email = 'swap' WHERE id = 105; UPDATE other_key SET email = 'm5' WHERE id = 106; \
             UPDATE other_key SET email = 'm6' WHERE id = 105; COMMIT",
            "TRUNCATE whole, part_2 RESTART IDENTITY; INSERT INTO whole VALUES (1, 'new', NULL)",
        ] {
            pair.run(statements).await;
        }
        let status = pair.applied(&applier).await;
        assert_eq!((status.conflict_count, status.diagnostic), (0, None));
        for table in [
            "one",
            "\"Two Parts\"",
            "other_key",
            "whole",
            "no_key",
            "counted",
            "only_key",
            "part_1",
            "part_2",
        ] {
            pair.assert_same(&format!("SELECT * FROM {table}")).await;
        }
    });
}

#[test]
fn values_of_every_type_are_applied() {
    on_node_runtime(async {
        let mut pair = Pair::new(
            "CREATE TYPE mood AS ENUM ('sad', 'ok'); CREATE TYPE part AS (size int, feels mood, more mood[]); \
             CREATE DOMAIN short AS text CHECK (length(value) < 9); \
             CREATE TABLE v (id int PRIMARY KEY, m mood, ms mood[], p part, ps part[], s short, ss short[], n numeric, \
              b bytea, r int4range, t timestamptz, a int[], acl aclitem, big text, doc jsonb, x xml)",
        )
        .await;
        // Give the types different OIDs in the target.
        pair.target
            .run("CREATE TYPE mood_2 AS ENUM ('x'); ALTER TABLE v ALTER m TYPE text; DROP TYPE part CASCADE; \
                    CREATE TYPE part AS (size int, feels mood, more mood[]); ALTER TABLE v ADD p part, ADD ps part[]").await;
        let applier = pair.apply();
        pair.run(
            "INSERT INTO v SELECT i, 'sad', '{sad,NULL,ok}', ROW(i, 'ok', '{ok}')::part, ARRAY[ROW(i, NULL, NULL)::part], 'ü', \
              '{a,b}', 1.50, '\\x00ff', '[1,5)', '2030-01-01 00:00:00.000001+00', '{{1,2},{3,4}}', 'postgres=r/postgres', \
              repeat(md5(i::text), 400), '{\"a\": null}', '<a/>' FROM generate_series(1, 20) i; \
             ALTER TABLE v ALTER big SET STORAGE EXTERNAL; INSERT INTO v (id) VALUES (99); \
             UPDATE v SET big = repeat('x', 100000) WHERE id = 99; UPDATE v SET n = id, a = NULL; \
             UPDATE v SET m = 'ok', ms = ms || 'sad'::mood WHERE id % 2 = 0; UPDATE v SET id = 100 WHERE id = 99",
        )
        .await;
        pair.applied(&applier).await;
        pair.assert_same(
            "SELECT id, m, ms, p, ps, s, ss, n, b, r, t, a, acl, md5(big), doc, x::text FROM v",
        )
        .await;
    });
}
