//! Upgrades behave as documented: cutover and rollback under load, and every kind of obstacle or
//! interruption.

mod complete;

use pgcapture_harness::{Load, Node, Outcome, PgBouncer, Result, Server, Session, World, Writer};
use rustix::process::Signal;

use crate::{PROGRAM, T, support::worlds::strangers};

const SCHEMA: &str = "CREATE TYPE mood AS ENUM ('good', 'bad'); \
     CREATE TABLE tickets (id serial PRIMARY KEY, mood mood DEFAULT 'good') PARTITION BY RANGE (id); \
     CREATE TABLE all_tickets PARTITION OF tickets DEFAULT; \
     CREATE VIEW newest AS SELECT max(id) FROM tickets";

const TICKET: &str = "INSERT INTO tickets DEFAULT VALUES RETURNING id";

/// Keeps a switchover from being aborted on a busy machine.
const PATIENT: &str = "--max-downtime 60s";

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE NOT temporary";

/// Returns a source whose upgrade has been started, and the new server.
async fn upgraded() -> Result<(World, Server)> {
    let (mut world, new) = tokio::try_join!(strangers(), Server::setup().newer().start())?;
    Writer::make_tables(&world.server).await?;
    world.captures(SCHEMA, "").await?;
    world.node.set("NEW", &new.url("postgres"));
    let start = "upgrade status shop # 4: PGC-U01
                 upgrade plan shop --to $NEW # 0 errors … 1 sequence
                 upgrade start shop --to $NEW # following";
    world.node.run(start).await?;
    Ok((world, new))
}

/// Checks that writes are rejected, even if a driver explicitly requests a read-write transaction.
async fn assert_fenced(server: &Server) {
    for write in [TICKET, "BEGIN READ WRITE; DELETE FROM all_tickets; COMMIT"] {
        let said = format!("{:#}", server.sql(write).await.expect_err(write));
        assert!(
            said.contains("read-only") || said.contains("takes no writes"),
            "{said}"
        );
    }
}

/// Holds a switchover in its fenced phase: creating a slot waits for any writing transaction on the
/// server.
async fn hold_up(server: &Server) -> Result<Session> {
    let session = server.session("template1").await?;
    session.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    Ok(session)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_moves_under_load_and_comes_back_with_every_row() -> Result<()> {
    let (mut world, new) = upgraded().await?;
    let consumer = world.consumer().await?;
    let mut writer = Writer::start(&world.server.url_or(&new), Load::LIGHT);
    writer.commits(20).await?;
    let rehearse = format!(
        "upgrade rollback shop # 7: PGC-U02 … nothing to roll back
         replica rm shop-upgrade --yes # 7: PGC-U02
         upgrade rehearse shop {PATIENT} # rehearsal, done"
    );
    world.node.run(&rehearse).await?;
    assert_eq!(world.server.value(TICKET).await?, "1");

    let cutover = format!("upgrade cutover shop --to $NEW {PATIENT}");
    let done = world.node.json(&cutover).await?;
    assert_eq!(done["cut_over"], true, "{done}");
    assert!(done["switchover"]["downtime_seconds"].as_f64() > Some(0.0));
    assert_fenced(&world.server).await;
    assert_eq!(world.server.value(SLOTS).await?, "0");
    new.sql("ALTER TABLE tickets ADD note text").await?;
    assert_eq!(new.value(TICKET).await?, "2", "the sequence goes on");
    assert_eq!(new.value("TABLE newest").await?, "2");
    world.node.kill().await?;
    writer.commits(20).await?;
    world.node.start_again().await?;

    let rollback = format!(
        "upgrade cutover shop # 7: PGC-U02 … already
         upgrade status shop --until healthy
         upgrade rollback shop {PATIENT} # rollback, done"
    );
    world.node.run(&rollback).await?;
    assert_fenced(&new).await;
    let noted = "INSERT INTO tickets (note) VALUES ('back') RETURNING id";
    assert_eq!(world.server.value(noted).await?, "3");
    writer.commits(20).await?;
    writer.stop().await?;
    consumer.compare(&writer, &world.server).await?;
    assert_eq!(writer.history(&world.server).await?.undone().count(), 0);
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
    world.node.run(finish).await?;
    assert_eq!(writer.history(&new).await?.undone().count(), 0);
    assert_eq!(new.value(SLOTS).await?, "0");
    let triggers = "SELECT count(*) FROM pg_trigger WHERE tgname ~ 'pgcapture'";
    assert_eq!(world.server.value(triggers).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_that_is_slow_cancelled_or_killed_lets_writers_in_again() -> Result<()> {
    let (mut world, new) = upgraded().await?;
    let holder = hold_up(&new).await?;
    let slow = "upgrade cutover shop --no-verify --max-downtime 3s # 1: PGC-U07";
    world.node.run(slow).await?;
    assert_eq!(world.server.value(TICKET).await?, "1");

    let cutover = format!("upgrade cutover shop --no-verify {PATIENT}");
    let mut cancelled = world.node.start(&cutover)?;
    cancelled.until_said("set the sequences").await?;
    assert_fenced(&world.server).await;
    let meanwhile = "upgrade rehearse shop # 7: in progress
                     source rm shop --yes # 7: in progress";
    world.node.run(meanwhile).await?;
    assert_eq!(cancelled.end(Signal::INT).await?, Some(1));
    assert_eq!(world.server.value(TICKET).await?, "2");

    let killed = world.node.start(&cutover)?;
    killed.until_said("set the sequences").await?;
    world.node.kill().await?;
    world.node.start_again().await?;
    let ended = "upgrade status shop --until done # aborted … PGC-U08";
    world.node.run(ended).await?;
    assert_eq!(world.server.value(TICKET).await?, "3");
    assert_fenced(&new).await;
    assert_eq!(new.value(SLOTS).await?, "0");

    drop(holder);
    let damage = "BEGIN READ WRITE; SET LOCAL session_replication_role = replica; \
                  DELETE FROM tickets WHERE id = 1; COMMIT";
    new.sql(damage).await?;
    world
        .node
        .run("upgrade cutover shop # 1: PGC-V … tickets")
        .await?;
    assert_eq!(world.server.value(TICKET).await?, "4");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_pgbouncer_the_application_sees_no_error() -> Result<()> {
    let (world, new) = upgraded().await?;
    let pooler = PgBouncer::before(&world.server).await?;
    let mut writer = Writer::start(
        &pooler.url(),
        Load {
            lanes: 1,
            ..Load::LIGHT
        },
    );
    writer.commits(10).await?;
    let cutover = format!(
        "upgrade cutover shop {PATIENT} --pgbouncer {}",
        pooler.url()
    );
    let forgotten = format!(
        "{cutover}x # 3: PGC-U09 … no database
         {cutover} # 1: PGC-U09 … still points to"
    );
    world.node.run(&forgotten).await?;
    writer.commits(10).await?;
    pooler.configure(&new)?;
    world.node.run(&cutover).await?;
    writer.commits(10).await?;
    writer.stop().await?;
    let failed = [Outcome::Refused, Outcome::Unknown].map(|it| writer.count(it));
    assert_eq!(failed, [0, 0]);
    assert_eq!(writer.history(&new).await?.undone().count(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_names_what_would_stay_behind_and_passwords_move_with_their_databases()
-> Result<()> {
    let setup = || Server::setup().hba("host all mover 127.0.0.1/32 scram-sha-256");
    let (mut world, new) =
        tokio::try_join!(World::bare(setup(), Node::setup(PROGRAM)), setup().start())?;
    for (name, server) in [("URL", &world.server), ("NEW", &new)] {
        let role = format!("CREATE ROLE mover LOGIN SUPERUSER PASSWORD 'secret-{name}'");
        server.sql(&role).await?;
        let url = format!(
            "postgres://mover:secret-{name}@127.0.0.1:{}/postgres",
            server.port()
        );
        world.node.set(name, &url);
    }
    world.captures(T, "").await?;
    new.sql("CREATE TABLE theirs (id int)").await?;
    let in_use = "upgrade start shop --to $NEW # 3: PGC-I02 … not empty";
    world.node.run(in_use).await?;
    new.sql("DROP TABLE theirs").await?;
    let odd = "CREATE SCHEMA other; CREATE TABLE other.\"left out\" (id int); SELECT lo_create(0); \
               CREATE UNLOGGED TABLE other.cache (id int); ALTER DATABASE postgres SET work_mem = '9MB'";
    world.server.sql(odd).await?;
    let lines = format!(
        "upgrade start shop --to $URL # 3: PGC-U12
         upgrade start shop --to $NEW # 3: PGC-U03 … other.\"left out\" … large objects … work_mem … other.cache
         upgrade start shop --to $NEW --partial
         upgrade cutover shop --to $URL # 7: the upgrade of \"shop\" targets
         upgrade cutover shop {PATIENT}"
    );
    world.node.run(&lines).await?;
    new.sql("INSERT INTO t VALUES (1)").await?;
    world.server.until("SELECT count(*) FROM t", "1").await?;
    let end = "upgrade finish shop --yes\nsource rm shop --yes";
    world.node.run(end).await?;
    assert_eq!(new.value(SLOTS).await?, "0");
    for folder in ["secrets", "replica_secrets"] {
        assert_eq!(world.node.data().join(folder).read_dir()?.count(), 0);
    }
    assert!(!world.node.log().contains("secret-"));
    Ok(())
}
