//! Schema replication: the initial schema, migrations, and values of every type.

use pgcapture_actors::postgres::{Config, Connection, Replication, sequences::copy_sequences};
use pgcapture_harness::{Result, Server};

use super::pair::{ADD, Pair};
use crate::T;

const NOTHING: [&str; 0] = [];

async fn connect(server: &Server) -> Result<Connection> {
    let config = Config::parse(&server.url("postgres"))?.with_default_search_path();
    Ok(Connection::connect(&config, Replication::Off).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_whole_schema_is_replicated_with_owners_and_sequences() -> Result<()> {
    let pair = Pair::of(include_str!("whole.sql"), "--tables shop.*").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    node.run(&format!(
        "{ADD} --whole-schema # 3: PGC-I13 … app … the reader"
    ))
    .await?;
    assert_eq!(
        replica.value("SELECT to_regnamespace('pgcapture')").await?,
        ""
    );
    replica
        .sql("CREATE ROLE app; CREATE ROLE \"the reader\"")
        .await?;
    // The replica records DDL itself, as it does around a cutover.
    replica
        .sql(&node.run("source ddl install shop --print").await?.stdout)
        .await?;
    replica
        .sql("CREATE PUBLICATION back FOR TABLE pgcapture.ddl_logs")
        .await?;
    pair.follow("--whole-schema # PGC-I18 … shop.watched.relations")
        .await?;
    assert_eq!(replica.value("TABLE shop.again").await?, "20");
    source.sql("SET ROLE app; CREATE TABLE shop.later (id serial PRIMARY KEY); INSERT INTO shop.later DEFAULT VALUES; \
                UPDATE shop.orders SET mood = 'sad'; SELECT setval('shop.tickets', -70)").await?;
    pair.until_equal().await?;
    assert_eq!(pair.schema_differences().await?, NOTHING);
    assert_eq!(
        replica
            .value("SELECT count(*) FROM pgcapture.ddl_logs")
            .await?,
        "0"
    );

    replica
        .until("SELECT last_value FROM shop.tickets", "-70")
        .await?;
    node.run("replica pause r1").await?;
    source
        .sql("SELECT setval('shop.orders_id_seq', 5, false)")
        .await?;
    assert_eq!(
        copy_sequences(&mut connect(source).await?, &mut connect(replica).await?).await?,
        3
    );
    assert_eq!(
        replica
            .value("SELECT nextval('shop.orders_id_seq')")
            .await?,
        "5"
    );
    Ok(())
}

/// Each migration is one transaction, run by a role that the replica does not have.
const MIGRATIONS: [&str; 9] = [
    // The foreign key is satisfied only if the rows are applied in this same transaction.
    "CREATE TABLE kinds (id int PRIMARY KEY); INSERT INTO kinds VALUES (1); \
     ALTER TABLE t ADD kind int DEFAULT 1 REFERENCES kinds",
    "CREATE TABLE late (id int, r float8); INSERT INTO late SELECT i, random() FROM generate_series(1, 99) i; \
     ALTER TABLE late ADD PRIMARY KEY (id); UPDATE late SET r = -r WHERE id < 9",
    "INSERT INTO kinds VALUES (2); ALTER TABLE kinds RENAME TO sorts; INSERT INTO sorts VALUES (3)",
    "ALTER TABLE t ADD at timestamptz DEFAULT now(); ALTER TABLE sorts ADD r uuid DEFAULT gen_random_uuid()",
    "DO $$ BEGIN EXECUTE 'CREATE TABLE bound AS SELECT $1 AS id' USING 7; END $$",
    "ALTER TABLE bound ADD PRIMARY KEY (id)",
    "SET TimeZone = 'Asia/Tokyo'; CREATE TABLE days (at timestamptz PRIMARY KEY) PARTITION BY RANGE (at); \
     CREATE TABLE day_1 PARTITION OF days FOR VALUES FROM ('2030-01-01') TO ('2030-01-02'); \
     INSERT INTO days VALUES ('2030-01-01')",
    "CREATE TABLE day_2 (LIKE days); INSERT INTO day_2 VALUES ('2031-01-01'); ALTER TABLE days ATTACH PARTITION day_2 DEFAULT",
    "CREATE TABLE odd (id int PRIMARY KEY DEFERRABLE); ALTER TABLE odd REPLICA IDENTITY FULL; \
     INSERT INTO odd VALUES (1), (2); UPDATE odd SET id = id + 1; \
     CREATE TABLE numbered (id int PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY); \
     INSERT INTO numbered VALUES (1); UPDATE numbered SET n = DEFAULT",
];

#[tokio::test(flavor = "multi_thread")]
async fn tables_from_migrations_are_fully_replicated_during_writes() -> Result<()> {
    let schema = format!(
        "CREATE ROLE app; GRANT ALL ON SCHEMA public TO app; SET ROLE app; {T}; INSERT INTO t VALUES (0)"
    );
    let pair = Pair::of(&schema, "--exclude public.no_*").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    for migration in MIGRATIONS {
        source.sql(&format!("SET ROLE app; {migration}")).await?;
        let session = source.session("postgres").await?;
        for _ in 0..20 {
            session
                .sql("INSERT INTO t SELECT max(id) + 1 FROM t")
                .await?;
        }
    }
    pair.until_equal().await?;
    pair.until("following", "").await?;
    source
        .sql("CREATE TABLE no_a (id int PRIMARY KEY); CREATE TABLE nova (id int PRIMARY KEY)")
        .await?;
    let published =
        "SELECT string_agg(tablename, ' ') FROM pg_publication_tables WHERE tablename ~ '^no'";
    assert_eq!(source.value(published).await?, "nova");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_event_triggers_a_schema_change_is_detected_and_never_guessed() -> Result<()> {
    let pair = Pair::of(T, "--ddl off").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    node.run(ADD).await?;
    let rename = "ALTER TABLE t RENAME v TO w";
    source.sql("INSERT INTO t VALUES (1)").await?;
    source
        .sql(&format!("{rename}; INSERT INTO t VALUES (2)"))
        .await?;
    node.until_logged("column v was removed, column w was added")
        .await?;
    pair.until("halted", "PGC-A09").await?;
    pair.replica.sql(rename).await?;
    node.run("replica resume r1").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_values_of_every_type_are_copied_applied_and_matched() -> Result<()> {
    let pair = Pair::of(pgcapture_harness::EDGE_VALUES, "").await?;
    let source = &pair.harness.server;
    // Types internal to indexes and the planner accept no input.
    let untried = "SELECT string_agg(typname, ' ') FROM pg_type WHERE typtype IN ('b', 'r', 'm') AND typarray <> 0 \
                   AND typname !~ '^(gtsvector|ghstore|intbig_gkey|ltree_gist|moods_multirange)$' \
                   AND oid NOT IN (SELECT type::regtype FROM edges)";
    assert_eq!(source.value(untried).await?, "");
    pair.follow("").await?;
    pair.until_equal().await?;
    for statements in [
        "INSERT INTO %1$I SELECT i, v, a FROM %1$I, generate_series(1, 2) i; \
         UPDATE %1$I SET round = 3 WHERE round = 0; DELETE FROM %1$I WHERE round = 1",
        "ALTER TABLE %1$I ADD id text; UPDATE %1$I SET id = ctid",
        "ALTER TABLE %1$I ADD PRIMARY KEY (id), REPLICA IDENTITY DEFAULT",
        "UPDATE %1$I SET round = -round",
    ] {
        source
            .sql(&format!("CALL for_each('{statements}')"))
            .await?;
        pair.until_equal().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_may_have_partitions_and_triggers_of_its_own() -> Result<()> {
    let schema = format!(
        "{T}; CREATE TABLE lines (id int PRIMARY KEY, t bigint REFERENCES t INITIALLY DEFERRED)"
    );
    let pair = Pair::of(&schema, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.harness.node.run(ADD).await?;
    replica.sql("DROP TABLE lines; CREATE TABLE lines (id int PRIMARY KEY, t bigint REFERENCES t) PARTITION BY LIST (id); \
         CREATE TABLE line_1 PARTITION OF lines FOR VALUES IN (1); CREATE TABLE others PARTITION OF lines DEFAULT; \
         CREATE FUNCTION sign() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.v := NEW.v || TG_NAME; RETURN NEW; END'; \
         CREATE TRIGGER a BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION sign(); \
         CREATE TRIGGER o BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION sign(); \
         CREATE TRIGGER r BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION sign(); \
         ALTER TABLE t ENABLE ALWAYS TRIGGER a, ENABLE REPLICA TRIGGER r").await?;
    source.sql("INSERT INTO lines VALUES (1, 7); INSERT INTO t VALUES (7, ''); UPDATE lines SET id = 2").await?;
    replica
        .until("SELECT v || others.id FROM t, others", "ar2")
        .await?;
    source.sql("TRUNCATE t CASCADE").await?;
    replica.until("SELECT count(*) FROM lines", "0").await?;
    pair.harness.node.run("replica recopy r1 lines").await?;
    pair.until("halted", "partitioned only on the replica")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn legacy_settings_of_either_database_change_no_literal_and_no_value() -> Result<()> {
    // A table with an array of enums is copied in text form.
    let schema = r"CREATE TYPE mood AS ENUM ('ok');
        CREATE TABLE t (id int PRIMARY KEY, moods mood[], path text DEFAULT 'C:\it''s\' CHECK (path ~ '^\w'),
            list text[] DEFAULT '{NULL}', fragment xml DEFAULT 'a<b/>', bytes bytea DEFAULT '\x01',
            day text DEFAULT '12/31/2024' CHECK (day::date > '2000-01-01'));
        COMMENT ON TABLE t IS 'a\b'; INSERT INTO t VALUES (1);
        ALTER DATABASE postgres SET standard_conforming_strings = off";
    let Some(setup) = Server::setup().with_major(..=18)? else {
        return Ok(());
    };
    let pair = Pair::on(setup.clone(), setup, schema, "").await?;
    let legacy = "ALTER DATABASE postgres SET array_nulls = off; ALTER DATABASE postgres SET xmloption = document";
    pair.replica.sql(legacy).await?;
    pair.follow("--whole-schema").await?;
    pair.harness.server.sql("INSERT INTO t VALUES (2)").await?;
    pair.harness.node.run("replica verify r1").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn names_that_the_archive_prints_ambiguously_are_copied() -> Result<()> {
    let schema = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE \"two\nlines\" PARTITION OF p DEFAULT; INSERT INTO p VALUES (1); \
         CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'; \
         CREATE EVENT TRIGGER pgcapture_audit ON sql_drop EXECUTE FUNCTION audit()";
    let pair = Pair::of(schema, "").await?;
    pair.follow("").await?;
    assert_eq!(pair.replica.value("TABLE p").await?, "1");
    pair.harness.node.run("replica rm r1 --yes").await?;
    pair.replica.sql("DROP TABLE p").await?;
    pair.follow("--whole-schema").await?;
    let triggers =
        "SELECT string_agg(evtname, ' ') FROM pg_event_trigger WHERE evtname !~ '_guard$'";
    assert_eq!(pair.replica.value(triggers).await?, "pgcapture_audit");
    Ok(())
}
