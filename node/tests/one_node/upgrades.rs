//! Upgrades behave as documented: cutover and rollback under load, and every kind of obstacle or
//! interruption.

mod catalogs;
mod complete;
mod concurrent;
mod contents;
mod extension_tables;
mod fence;
mod keywords;
mod managed;
mod same_effect;
mod settings;

use pgcapture_harness::{Harness, Load, Node, Outcome, PgBouncer, Result, Server, Session, Writer};
use rustix::process::Signal;

use crate::{
    PROGRAM, T,
    support::setups::{captured_with, without_source},
};

const SCHEMA: &str = "CREATE TYPE mood AS ENUM ('good', 'bad'); \
     CREATE TABLE tickets (id serial PRIMARY KEY, mood mood DEFAULT 'good') PARTITION BY RANGE (id); \
     CREATE TABLE all_tickets PARTITION OF tickets DEFAULT; \
     CREATE VIEW newest AS SELECT max(id) FROM tickets";

const TICKET: &str = "INSERT INTO tickets DEFAULT VALUES RETURNING id";

/// Keeps a switchover from being aborted on a busy machine.
const LONG_DOWNTIME: &str = "--max-downtime 60s";

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE NOT temporary";

/// Returns a source whose upgrade has been started, and the new server.
async fn upgraded() -> Result<(Harness, Server)> {
    let (mut harness, new) = tokio::try_join!(without_source(), Server::setup().newer().start())?;
    Writer::create_tables(&harness.server).await?;
    harness.captures(SCHEMA, "").await?;
    harness.node.set("NEW", &new.url("postgres"));
    let start = "upgrade status shop # 4: PGC-U01
                 upgrade plan shop --to $NEW # 0 errors … 1 sequence
                 upgrade start shop --to $NEW # following";
    harness.node.run(start).await?;
    Ok((harness, new))
}

/// Checks that writes are rejected, even if a driver explicitly requests a read-write transaction.
async fn assert_fenced(server: &Server) {
    for write in [TICKET, "BEGIN READ WRITE; DELETE FROM all_tickets; COMMIT"] {
        let output = format!("{:#}", server.sql(write).await.expect_err(write));
        assert!(
            output.contains("read-only") || output.contains("takes no writes"),
            "{output}"
        );
    }
}

/// Holds a switchover in its fenced phase: creating a slot waits for any writing transaction on the
/// server.
async fn block_switchover(server: &Server) -> Result<Session> {
    let session = server.session("template1").await?;
    session.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    Ok(session)
}

#[tokio::test(flavor = "multi_thread")]
async fn cutover_and_rollback_under_load_keep_every_row() -> Result<()> {
    let (mut harness, new) = upgraded().await?;
    let consumer = harness.consumer().await?;
    let mut writer = Writer::start(&harness.server.url_or(&new), Load::LIGHT);
    writer.commits(20).await?;
    let rehearse = format!(
        "upgrade rollback shop # 7: PGC-U02 … nothing to roll back
         replica rm shop-upgrade --yes # 7: PGC-U02
         upgrade rehearse shop {LONG_DOWNTIME} # rehearsal, done"
    );
    harness.node.run(&rehearse).await?;
    assert_eq!(harness.server.value(TICKET).await?, "1");

    let cutover = format!("upgrade cutover shop --to $NEW {LONG_DOWNTIME}");
    let done = harness.node.json(&cutover).await?;
    assert_eq!(done["cut_over"], true, "{done}");
    assert!(done["switchover"]["downtime_seconds"].as_f64() > Some(0.0));
    assert_fenced(&harness.server).await;
    assert_eq!(harness.server.value(SLOTS).await?, "0");
    new.sql("ALTER TABLE tickets ADD note text").await?;
    assert_eq!(new.value(TICKET).await?, "2", "the sequence goes on");
    assert_eq!(new.value("TABLE newest").await?, "2");
    harness.node.kill().await?;
    writer.commits(20).await?;
    harness.node.start_again().await?;

    let rollback = format!(
        "upgrade cutover shop # 7: PGC-U02 … already
         upgrade status shop --until healthy
         upgrade rollback shop {LONG_DOWNTIME} # rollback, done"
    );
    harness.node.run(&rollback).await?;
    assert_fenced(&new).await;
    let noted = "INSERT INTO tickets (note) VALUES ('back') RETURNING id";
    assert_eq!(harness.server.value(noted).await?, "3");
    writer.commits(20).await?;
    writer.stop().await?;
    consumer.compare(&writer, &harness.server).await?;
    assert_eq!(writer.history(&harness.server).await?.undone().count(), 0);
    assert!(
        consumer
            .received()
            .iter()
            .all(|it| it.message.gap.is_none())
    );

    let finish = "replica verify shop-upgrade
                  upgrade finish shop # 7: --yes
                  upgrade finish shop --yes
                  replica show shop-upgrade # 4: PGC-";
    harness.node.run(finish).await?;
    assert_eq!(writer.history(&new).await?.undone().count(), 0);
    assert_eq!(new.value(SLOTS).await?, "0");
    let triggers = "SELECT count(*) FROM pg_trigger WHERE tgname ~ 'pgcapture'";
    assert_eq!(harness.server.value(triggers).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_cancelled_or_killed_cutover_unblocks_writers() -> Result<()> {
    let (mut harness, new) = upgraded().await?;
    let holder = block_switchover(&new).await?;
    let slow = "upgrade cutover shop --no-verify --max-downtime 3s # 1: PGC-U07";
    harness.node.run(slow).await?;
    assert_eq!(harness.server.value(TICKET).await?, "1");
    harness
        .node
        .run("upgrade plan shop --to $NEW # waits for this transaction")
        .await?;
    let as_applier = "SELECT pg_stat_clear_snapshot(); \
         SELECT set_config('application_name', application_name, false) \
         FROM pg_stat_activity WHERE application_name ~ 'applier'";
    holder.sql(as_applier).await?;
    let plan = harness.node.run("upgrade plan shop --to $NEW").await?;
    assert!(!(plan.stdout + &plan.stderr).contains("waits for this"));
    holder.sql("RESET application_name").await?;

    let cutover = format!("upgrade cutover shop --no-verify {LONG_DOWNTIME}");
    let mut cancelled = harness.node.start(&cutover)?;
    cancelled.until_output("set the sequences").await?;
    assert_fenced(&harness.server).await;
    let meanwhile = "upgrade rehearse shop # 7: in progress
                     source rm shop --yes # 7: in progress";
    harness.node.run(meanwhile).await?;
    assert_eq!(cancelled.terminate(Signal::INT).await?, Some(1));
    assert_eq!(harness.server.value(TICKET).await?, "2");

    let killed = harness.node.start(&cutover)?;
    killed.until_output("set the sequences").await?;
    harness.node.kill().await?;
    harness.node.start_again().await?;
    let ended = "upgrade status shop --until done # aborted … PGC-U08";
    harness.node.run(ended).await?;
    assert_eq!(harness.server.value(TICKET).await?, "3");
    assert_fenced(&new).await;
    assert_eq!(new.value(SLOTS).await?, "0");

    drop(holder);
    let damage = "BEGIN READ WRITE; SET LOCAL session_replication_role = replica; \
                  DELETE FROM tickets WHERE id = 1; COMMIT";
    new.sql(damage).await?;
    harness
        .node
        .run("upgrade cutover shop # 1: PGC-V … tickets")
        .await?;
    assert_eq!(harness.server.value(TICKET).await?, "4");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_pgbouncer_the_application_sees_no_error() -> Result<()> {
    let (harness, new) = upgraded().await?;
    let pooler = PgBouncer::start(&harness.server).await?;
    let mut writer = Writer::start(
        &pooler.url(),
        Load {
            lanes: 1,
            ..Load::LIGHT
        },
    );
    writer.commits(10).await?;
    let cutover = format!(
        "upgrade cutover shop {LONG_DOWNTIME} --pgbouncer {}",
        pooler.url()
    );
    let forgotten = format!(
        "{cutover}x # 3: PGC-U09 … no database
         {cutover} # 1: PGC-U09 … still points to"
    );
    harness.node.run(&forgotten).await?;
    writer.commits(10).await?;
    pooler.configure(&new)?;
    harness.node.run(&cutover).await?;
    writer.commits(10).await?;
    writer.stop().await?;
    let failed = [Outcome::Rejected, Outcome::Unknown].map(|it| writer.count(it));
    assert_eq!(failed, [0, 0]);
    assert_eq!(writer.history(&new).await?.undone().count(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_lists_unmigrated_objects_and_passwords_move_with_their_databases() -> Result<()> {
    let setup = || Server::setup().hba("host all mover 127.0.0.1/32 scram-sha-256");
    let (mut harness, new) = tokio::try_join!(
        Harness::bare(setup(), Node::setup(PROGRAM)),
        setup().start()
    )?;
    for (name, server) in [("URL", &harness.server), ("NEW", &new)] {
        let role = format!("CREATE ROLE mover LOGIN SUPERUSER PASSWORD 'secret-{name}'");
        server.sql(&role).await?;
        let url = format!(
            "postgres://mover:secret-{name}@127.0.0.1:{}/postgres",
            server.port()
        );
        harness.node.set(name, &url);
    }
    harness.captures(T, "").await?;
    new.sql("CREATE TABLE theirs (id int)").await?;
    let in_use = "upgrade start shop --to $NEW # 3: PGC-I02 … not empty";
    harness.node.run(in_use).await?;
    new.sql("DROP TABLE theirs").await?;
    let odd = "CREATE SCHEMA other; CREATE TABLE other.\"left out\" (id int); SELECT lo_create(0); \
               CREATE UNLOGGED TABLE other.cache (id int); ALTER DATABASE postgres SET work_mem = '9MB'";
    harness.server.sql(odd).await?;
    let lines = format!(
        "upgrade start shop --to $URL # 3: PGC-U12
         upgrade start shop --to $NEW # 3: PGC-U03 … other.\"left out\" … large objects … work_mem … other.cache
         upgrade start shop --to $NEW --partial
         upgrade cutover shop --to $URL # 7: the upgrade of \"shop\" targets
         upgrade cutover shop {LONG_DOWNTIME}"
    );
    harness.node.run(&lines).await?;
    new.sql("INSERT INTO t VALUES (1)").await?;
    harness.server.until("SELECT count(*) FROM t", "1").await?;
    let end = "upgrade finish shop --yes\nsource rm shop --yes";
    harness.node.run(end).await?;
    assert_eq!(new.value(SLOTS).await?, "0");
    for folder in ["secrets", "replica_secrets"] {
        assert_eq!(harness.node.data().join(folder).read_dir()?.count(), 0);
    }
    assert!(!harness.node.log().contains("secret-"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_names_values_that_would_differ_on_each_major() -> Result<()> {
    let tables = "CREATE FUNCTION tax(int) RETURNS int IMMUTABLE RETURN $1 * 2; \
         CREATE TABLE t (id int PRIMARY KEY, plain int GENERATED ALWAYS AS (abs(id)) STORED, \
         taxed int GENERATED ALWAYS AS (tax(id)) STORED)";
    let (mut harness, new) =
        tokio::try_join!(captured_with(tables, ""), Server::setup().newer().start())?;
    harness.node.set("NEW", &new.url("postgres"));
    let plan = "upgrade plan shop --to $NEW # current version of their functions: public.t.taxed";
    harness.node.run(plan).await?;
    let unlogged = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
                    CREATE UNLOGGED TABLE quick PARTITION OF p DEFAULT";
    harness.server.sql(unlogged).await?;
    let refused = "upgrade start shop --to $NEW --partial # 3: make them logged or exclude them: public.quick";
    harness.node.run(refused).await.map(drop)
}
