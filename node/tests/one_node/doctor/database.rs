//! `doctor --url`, which checks a database before any node exists.

use std::fs;

use anyhow::Context as _;
use pgcapture_harness::{Node, PgBouncer, Port, Result, Server, ServerSetup, Shell, Stop};

use crate::{
    PROGRAM, T,
    support::doctor::{Report, run_fixes, until_found},
};

const URL: &str = "--url $URL";

async fn start(setup: ServerSetup) -> Result<(Server, Shell)> {
    let (server, mut shell) = (setup.start().await?, Shell::new(PROGRAM)?);
    shell.set("URL", &server.url("postgres"));
    Ok((server, shell))
}

/// A schema in which every name needs quoting. One name attempts SQL injection.
const AWKWARD: &str = "CREATE SCHEMA \"s; --\";
     CREATE TABLE \"s; --\".\"log\"\"\nDROP TABLE public.t; \\! :x \u{202e}ü\" (v text);
     CREATE TABLE \"s; --\".coded (code int NOT NULL); CREATE UNIQUE INDEX \"Code's\" ON \"s; --\".coded (code);
     CREATE PUBLICATION \"P'ub\" FOR TABLE \"s; --\".coded";

#[tokio::test(flavor = "multi_thread")]
async fn the_script_makes_an_unprepared_server_ready_for_a_source() -> Result<()> {
    let settings = [
        ("wal_level", "replica"),
        ("max_replication_slots", "0"),
        ("max_wal_senders", "2"),
    ];
    let (mut server, mut shell) = start(Server::setup().settings(&settings)).await?;
    server.sql("CREATE ROLE \"Re'ader\" LOGIN").await?;
    server.sql("CREATE DATABASE \"My-shop\"").await?;
    let tables = format!("{T}; ALTER TABLE t OWNER TO \"Re'ader\"; {AWKWARD}");
    server.session("My-shop").await?.sql(&tables).await?;
    let url = server.url("My-shop").replace("postgres@", "Re%27ader@");
    shell.set("URL", &url);

    let new = "shop --url $URL";
    Report::of(&shell, new).await?.expect(
        "D04 error replica
         D05 error Re'ader
         D08 error may not create
         D10 error max_replication_slots
         D10 warning max_wal_senders
         D19 warning 1min
         D33 not_run",
    )?;
    run_fixes(&shell, new, &server, "My-shop").await?;
    server.restart(Stop::Fast).await?;
    let passed = "D04 passed\nD05 passed\nD08 passed\nD10 passed\nD19 passed\nD33 passed";
    Report::of(&shell, new).await?.expect(passed)?;

    let existing = "shop --url $URL --publication \"P'ub\" --tables '*.*'";
    Report::of(&shell, existing).await?.expect(
        "D07 warning coded
         D12 error coded
         D12 warning DROP TABLE
         D15 warning lacks requested tables",
    )?;
    // A table can be published only once it has a replica identity.
    for _ in 0..2 {
        run_fixes(&shell, existing, &server, "My-shop").await?;
    }
    let report = Report::of(&shell, existing).await?;
    report
        .expect("D07 passed\nD08 passed\nD12 passed\nD13 warning DROP TABLE\nD15 passed 3 table")?;
    assert_eq!(report.0["ok"], true, "{report:#?}");

    let mut node = Node::start(PROGRAM).await?;
    node.set("URL", &url);
    node.run(&format!("source add {existing}")).await?;
    node.until_state("shop", "following").await.map(drop)
}

const TABLES: &str = "CREATE TYPE mood AS ENUM ('ok');
     CREATE TABLE typed (id serial PRIMARY KEY, m mood, a aclitem[], g int GENERATED ALWAYS AS (id) STORED);
     CREATE UNLOGGED TABLE cache (id int PRIMARY KEY); CREATE MATERIALIZED VIEW totals AS SELECT 1;
     CREATE TABLE parted (id int) PARTITION BY LIST (id); CREATE TABLE one PARTITION OF parted (PRIMARY KEY (id)) DEFAULT;
     CREATE TABLE toasted (id int PRIMARY KEY, v text); ALTER TABLE toasted ALTER v SET STORAGE EXTERNAL;
     CREATE TABLE huge (LIKE toasted INCLUDING ALL); ALTER TABLE huge REPLICA IDENTITY FULL;
     INSERT INTO toasted VALUES (1, repeat('x', 9000)); INSERT INTO huge VALUES (1, repeat('x', 17000000))";

#[tokio::test(flavor = "multi_thread")]
async fn tables_and_publications_are_examined_without_locking_a_table() -> Result<()> {
    let (server, shell) = start(Server::setup()).await?;
    server.sql(T).await?;
    let tables =
        "D12 passed\nD13 passed\nD14 passed\nD26 passed\nD27 passed\nD28 passed\nD30 passed";
    Report::of(&shell, URL).await?.expect(tables)?;
    let none = Report::of(&shell, "--url $URL --tables nope").await?;
    none.expect("D15 error no table\nD15 warning nope")?;

    server.sql(TABLES).await?;
    server
        .sql("CREATE PUBLICATION p FOR TABLE t WITH (publish = 'insert')")
        .await?;
    let holder = server.session("postgres").await?;
    holder
        .sql("BEGIN; LOCK t, typed, toasted, huge, parted")
        .await?;
    let found = "D09 note
         D13 warning huge
         D14 note toasted
         D26 warning huge
         D27 warning aclitem[]
         D27 note public.mood
         D28 note unlogged table
         D28 note materialized view
         D28 note 1 sequence
         D29 note parted
         D30 note typed";
    assert_eq!(until_found(&shell, URL, found).await?.0["not_run"], 0);

    holder.sql("LOCK pg_publication").await?;
    let blocked = Report::of(&shell, URL).await?;
    blocked.expect("D04 passed\nD07 not_run holds a lock\nD12 not_run holds a lock")?;
    holder.sql("ROLLBACK").await?;

    let partial = "--url $URL --publication p --only publication";
    Report::of(&shell, partial)
        .await?
        .expect("D15 warning TRUNCATE")?;
    run_fixes(&shell, partial, &server, "postgres").await?;
    Report::of(&shell, partial).await?.expect("D15 passed")?;
    if server.major() < 15 {
        return Ok(());
    }
    for (filter, is_conflict) in [
        ("WHERE (id > 0)", false),
        ("WHERE (v <> '')", true),
        ("(id)", false),
        ("(v)", true),
    ] {
        server
            .sql(&format!("ALTER PUBLICATION p SET TABLE t {filter}"))
            .await?;
        assert_eq!(
            server.sql("DELETE FROM t").await.is_err(),
            is_conflict,
            "{filter}"
        );
        let report = Report::of(&shell, partial).await?;
        report.expect("D15 note withholds")?;
        assert_eq!(report.0["errors"], u8::from(is_conflict), "{filter}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_report_stays_short_with_over_a_thousand_faulty_tables() -> Result<()> {
    let (server, shell) = start(Server::setup()).await?;
    let tables = "CREATE PUBLICATION p FOR ALL TABLES; DO $$ BEGIN FOR n IN 1..1200 LOOP \
                  EXECUTE format('CREATE TABLE t%s (v int)', n); END LOOP; END $$";
    server.sql(tables).await?;
    let arguments = "--url $URL --publication p";
    let text = shell.output(&format!("doctor {arguments}")).await?.stdout;
    assert!(
        text.contains("and 1180 more") && text.len() < 5_000,
        "{text}"
    );
    run_fixes(&shell, arguments, &server, "postgres").await?;
    Report::of(&shell, arguments)
        .await?
        .expect("D12 error \"object_count\":200,")?;
    run_fixes(&shell, arguments, &server, "postgres").await?;
    Report::of(&shell, arguments).await?.expect("D12 passed")
}

async fn write_wal(server: &Server, segments: usize) -> Result<()> {
    for _ in 0..segments {
        server
            .sql("SELECT pg_logical_emit_message(true, 'test', repeat('x', 300000))")
            .await?;
        server.sql("SELECT pg_switch_wal()").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn faulty_slots_are_found() -> Result<()> {
    let setup = Server::setup().initdb("--wal-segsize=1");
    let settings = [("min_wal_size", "2MB"), ("max_wal_size", "4MB")];
    let (server, shell) = start(setup.settings(&settings)).await?;
    server.sql(T).await?;
    server
        .sql("SELECT pg_create_logical_replication_slot('early', 'pgoutput')")
        .await?;
    let slot = |name: &str| format!("--url $URL --slot {name} --publication p");
    Report::of(&shell, &slot("early"))
        .await?
        .expect("D16 error without its publication")?;
    server.sql("CREATE PUBLICATION p FOR TABLE t").await?;
    Report::of(&shell, &slot("early"))
        .await?
        .expect("D16 warning")?;
    // A new slot inherits the catalog horizon of the existing ones.
    server
        .sql("SELECT pg_drop_replication_slot('early')")
        .await?;
    let slots = "SELECT pg_create_logical_replication_slot('late', 'pgoutput'), \
                 pg_create_physical_replication_slot('physical', true)";
    server.sql(slots).await?;
    Report::of(&shell, &slot("physical"))
        .await?
        .expect("D11 error PGC-S15")?;
    let fine = "D11 passed\nD16 passed\nD17 passed\nD18 warning unlimited\nD23 passed\nD24 passed\nD25 passed";
    Report::of(&shell, &slot("late")).await?.expect(fine)?;

    let session = server.session("postgres").await?;
    session
        .sql("SELECT pg_create_logical_replication_slot('held', 'pgoutput', true)")
        .await?;
    Report::of(&shell, &slot("held"))
        .await?
        .expect("D11 error temporary\nD11 error another client")?;
    session
        .sql("SELECT pg_drop_replication_slot('held')")
        .await?;
    session
        .sql("INSERT INTO t SELECT n FROM generate_series(10, 3000) n")
        .await?;
    session
        .sql("SET logical_decoding_work_mem = '64kB'")
        .await?;
    let decode = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('late', NULL, NULL, \
                  'proto_version', '1', 'publication_names', 'p')";
    session.sql(decode).await?;
    until_found(&shell, &slot("late"), "D25 note spilled").await?;

    write_wal(&server, 6).await?;
    Report::of(&shell, &slot("late"))
        .await?
        .expect("D24 warning physical")?;
    server
        .sql("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")
        .await?;
    server.sql("SELECT pg_reload_conf()").await?;
    until_found(
        &shell,
        &slot("late"),
        "D17 error\nD18 warning a shorter outage",
    )
    .await?;
    write_wal(&server, 1).await?;
    server.sql("CHECKPOINT").await?;
    until_found(
        &shell,
        &slot("late"),
        "D11 error PGC-S14\nD17 error PGC-S14",
    )
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn long_transactions_are_found_or_reported_as_hidden() -> Result<()> {
    let (server, mut shell) =
        start(Server::setup().setting("max_prepared_transactions", "1")).await?;
    server
        .sql(&format!("{T}; CREATE ROLE reader LOGIN REPLICATION"))
        .await?;
    let session = server.session("postgres").await?;
    session
        .sql("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'order-7'")
        .await?;
    session.sql("BEGIN; INSERT INTO t VALUES (2)").await?;
    let aged = "--url $URL --transaction-age 1ms";
    Report::of(&shell, aged)
        .await?
        .expect("D23 warning prepared transaction\nD23 warning process")?;
    shell.set(
        "READER",
        &server.url("postgres").replace("postgres@", "reader@"),
    );
    let hidden = Report::of(&shell, "--url $READER --only D23").await?;
    hidden.expect("D23 not_run GRANT pg_read_all_stats")?;
    server.sql(&suggested(&hidden, "GRANT")?).await?;
    Report::of(&shell, "--url $READER")
        .await?
        .expect("D23 passed")?;
    Ok(())
}

/// Returns the SQL at the end of the first finding's next step.
fn suggested(report: &Report, keyword: &str) -> Result<String> {
    let next = report.0["findings"][0]["next"].as_str().unwrap_or_default();
    let start = next.find(keyword).context("no SQL is suggested")?;
    Ok(next[start..].to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wildcard_among_the_synchronous_standbys_is_found() -> Result<()> {
    let settings = [
        ("synchronous_standby_names", "*"),
        ("synchronous_commit", "local"),
    ];
    let (server, shell) = start(Server::setup().settings(&settings)).await?;
    let report = Report::of(&shell, "--url $URL --only D42").await?;
    report.expect("D42 warning")?;
    for statement in suggested(&report, "ALTER")?.split_inclusive(';') {
        server.sql(statement).await?;
    }
    until_found(&shell, URL, "D42 passed").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooler_is_found() -> Result<()> {
    let (server, mut shell) = start(Server::setup()).await?;
    let pooler = PgBouncer::start(&server).await?;
    shell.set("POOLER", &pooler.url());
    let report = Report::of(&shell, "--url $POOLER").await?;
    report.expect("D01 error PGC-S72\nD33 error PGC-S72")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_check_passes_without_a_login() -> Result<()> {
    let (server, mut shell) =
        start(Server::setup().hba("host all reader all scram-sha-256")).await?;
    server
        .sql("CREATE ROLE reader LOGIN REPLICATION PASSWORD 'right'")
        .await?;
    shell.set(
        "READER",
        &server.url("postgres").replace("postgres@", "reader@"),
    );
    shell.set("WRONG", "wrong");
    fs::write(shell.file("password"), "right\r\n")?;
    let rejected = Report::of(&shell, "--url $READER --password env:WRONG").await?;
    rejected.expect("D01 error PGC-S03")?;
    assert_eq!(rejected.0["passed"], 0);
    let accepted = Report::of(&shell, "--url $READER --password file:$FOLDER/password").await?;
    accepted.expect("D01 passed\nD05 passed")?;

    let closed = Port::reserve()?;
    shell.set("CLOSED", &format!("postgres://u@{}/d", closed.address()));
    shell.set("PGCAPTURE_ENDPOINT", &closed.address());
    let lines = "doctor --url $CLOSED # 3: 1 error
         doctor --url $CLOSED --only D12 # 1: 1 check(s) could not run
         doctor --url $CLOSED --ignore connection # 1: could not run
         doctor --url $URL --only D99 # 2: replica-identity
         doctor --url $URL --only disk # 2: none of the selected checks
         doctor --url $URL --slot Bad # 2: --slot
         doctor --url $URL --password hunter2 # 2: env:NAME
         doctor --url $URL --password env:UNSET_PASSWORD # 2: UNSET_PASSWORD
         doctor --url $URL --fix-sql -o json # 2: --fix-sql
         doctor --url mysql://u@h/d # 2: PGC-S01
         doctor --url postgres://u@h:port/d # 2: PGC-S01
         doctor --tables t # 2: --url
         doctor $URL # 2: pass it with --url";
    shell.run(lines).await?;
    let no_fix = shell.run("doctor --url $URL --only D01 --fix-sql").await?;
    assert!(no_fix.stderr.contains("no finding has a fix"), "{no_fix:?}");
    let without_node = Report::of(&shell, "").await?;
    assert_eq!(without_node.0["passed"], 0);
    without_node.expect("D41 error pass --url\nD01 not_run\nD36 not_run")
}
