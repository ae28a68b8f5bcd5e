//! `bench apply`: changes from the slot through the durable log into a replica, beside PostgreSQL's own subscription.
//!
//! Each load is written while nobody reads; then one after the other catches up. Our time begins before the agent and
//! the applier connect. The subscription's begins when its first row is there: the wait for its worker says nothing
//! about its speed.

use std::{path::Path, sync::Arc, time::Instant};

use anyhow::bail;
use clap::Args;
use pgcapture_actors::{
    agent::AgentLimits,
    apply::{Applier, ApplyOptions},
    postgres::{Config, apply::position::Position},
};
use pgcapture_world::Session;

use super::{
    database::RUN_SLOT,
    node_side::{NodeSide, STREAM, trouble},
    progress::Progress,
    replica::{SUBSCRIPTION, Servers, ServersArgs, until_true},
    report::Report,
};

/// `$N` is the number of rows.
const TABLES: &str = "CREATE TABLE account (id int PRIMARY KEY, balance int, filler text); \
     CREATE TABLE history (id bigint PRIMARY KEY, account int, delta int, at timestamptz, note text); \
     CREATE TABLE marker (id serial PRIMARY KEY); \
     INSERT INTO account SELECT i, 0, repeat('f', 80) FROM generate_series(0, $N - 1) i; ANALYZE account";

const ALL: &str =
    "SELECT sum(hashtext(t::text)) FROM account t; SELECT sum(hashtext(t::text)) FROM history t";

/// A name, the changes of a transaction, and transaction number `i`. Together they leave `history` empty.
const LOADS: [(&str, u32, &str); 7] = [
    (
        "insert_1000",
        1_000,
        "INSERT INTO history SELECT i * 1000 + g, g, i, now(), 'a note of some length' FROM generate_series(0, 999) g",
    ),
    (
        "update_1000",
        1_000,
        "UPDATE account SET balance = balance + 1 WHERE id BETWEEN i * 1000 AND i * 1000 + 999",
    ),
    (
        "delete_1000",
        1_000,
        "DELETE FROM history WHERE id BETWEEN i * 1000 AND i * 1000 + 999",
    ),
    (
        "insert_1",
        1,
        "INSERT INTO history VALUES (i, i, i, now(), 'a note of some length')",
    ),
    (
        "update_1",
        1,
        "UPDATE account SET balance = balance + 1 WHERE id = i::bigint * 7919 % $N",
    ),
    (
        "mixed_3",
        3,
        "UPDATE account SET balance = i WHERE id = i::bigint * 7919 % $N; DELETE FROM history WHERE id = i; \
         INSERT INTO history VALUES (i, i, -i, now(), 'another note')",
    ),
    ("delete_1", 1, "DELETE FROM history WHERE id = i"),
];

/// Arguments of `bench apply`.
#[derive(Args, Debug)]
pub(super) struct ApplyArgs {
    /// Changes of each load.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1_000..=100_000_000))]
    rows: u32,
    #[command(flatten)]
    servers: ServersArgs,
}

pub(super) async fn run(
    args: &ApplyArgs,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    progress.step("starting PostgreSQL");
    let sized = |sql: &str| sql.replace("$N", &args.rows.to_string());
    let servers = Servers::start(&args.servers, &sized(TABLES)).await?;
    let (ours, theirs) = (
        servers.database("ours").await?,
        servers.database("theirs").await?,
    );
    for replica in [&ours, &theirs] {
        replica.sql(&sized(TABLES)).await?;
    }
    let source = servers.source.session("postgres").await?;
    source
        .sql(&format!(
            "SELECT pg_create_logical_replication_slot('{RUN_SLOT}', 'pgoutput')"
        ))
        .await?;
    servers
        .subscribe(&theirs, "enabled = false, copy_data = false")
        .await?;
    let side = NodeSide::open(data)?;
    let mut rates = LOADS.map(|_| (Vec::new(), Vec::new()));
    for round in 1..=args.servers.runs {
        for ((name, size, sql), rates) in LOADS.iter().zip(&mut rates) {
            progress.step(format!("round {round} of {}: {name}", args.servers.runs));
            let count = args.rows / size;
            let has_begun = mark(&source).await?;
            source
                .sql(&sized(&format!(
                    "DO $$ BEGIN FOR i IN 0..{count} - 1 LOOP {sql}; COMMIT; END LOOP; END $$"
                )))
                .await?;
            let has_all = mark(&source).await?;
            let changes = f64::from(count * size);
            rates
                .0
                .push(changes / apply(&servers, &side, &ours, &has_all).await?);
            rates
                .1
                .push(changes / subscribe(&theirs, &has_begun, &has_all).await?);
            servers.compare(&ours, ALL).await?;
        }
    }
    side.close().await;
    let mut report = servers
        .report("apply", args.rows)
        .await?
        .runs(args.servers.runs);
    for ((name, ..), (ours, theirs)) in LOADS.iter().zip(&rates) {
        report = report.comparison(name, ours, SUBSCRIPTION, theirs);
    }
    Ok(report)
}

/// Writes a row, and returns the question whether a replica has it.
async fn mark(source: &Session) -> anyhow::Result<String> {
    let id = source
        .value("INSERT INTO marker DEFAULT VALUES RETURNING id")
        .await?;
    Ok(format!("SELECT true FROM marker WHERE id = {id}"))
}

/// Returns the seconds that we take.
async fn apply(
    servers: &Servers,
    side: &NodeSide,
    replica: &Session,
    has_all: &str,
) -> anyhow::Result<f64> {
    until_true(
        &servers.source.session("postgres").await?,
        "SELECT NOT bool_or(active) FROM pg_replication_slots",
    )
    .await?;
    let target = Config::parse(&servers.target.url("ours"))?;
    let mut options = ApplyOptions::new(Arc::clone(&side.log), target, STREAM);
    options.start = Some(Position::default());
    let began = Instant::now();
    let agent = side.capture(
        Config::parse(&servers.source.url("postgres"))?,
        AgentLimits::default(),
    );
    let mut applier = Applier::start(options);
    tokio::select! {
        done = until_true(replica, has_all) => done?,
        error = trouble(&agent) => return Err(error),
        ended = applier.join() => {
            ended??;
            bail!("the applier has ended");
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    agent.drain().await;
    Ok(seconds)
}

/// Returns the seconds that the subscription takes.
async fn subscribe(replica: &Session, has_begun: &str, has_all: &str) -> anyhow::Result<f64> {
    replica.sql("ALTER SUBSCRIPTION native ENABLE").await?;
    until_true(replica, has_begun).await?;
    let began = Instant::now();
    until_true(replica, has_all).await?;
    let seconds = began.elapsed().as_secs_f64();
    replica.sql("ALTER SUBSCRIPTION native DISABLE").await?;
    until_true(replica, "SELECT count(pid) = 0 FROM pg_stat_subscription").await?;
    Ok(seconds)
}
