//! Reading a table never runs its owner's code with the node's privileges, although PostgreSQL
//! evaluates that code when it plans a query.

use std::collections::BTreeSet;

use pgcapture_actors::postgres::{Config, copy::Snapshot, verify::Scanner};
use pgcapture_harness::{Consumer, Harness, Node, Result, SOURCE, Server};

use crate::PROGRAM;
use crate::one_node::dumps::{finished, replica, start_dump};

const SCHEMA: &str = include_str!("planned_code.sql");

/// The places in [`SCHEMA`] whose code runs when a query on a table without partitions is planned.
const SITES: [&str; 13] = [
    "cast",
    "default",
    "domain",
    "dropped argument",
    "folded",
    "hash key",
    "hidden",
    "index",
    "inlined",
    "null",
    "parsed",
    "predicate",
    "statistics",
];

const ORDINARY_ROWS: i64 = 6;
const RISKY_ROWS: i64 = 28;

/// Returns which code ran as which role since byte `from` of the server's log, and advances `from`.
fn runs(server: &Server, from: &mut usize) -> BTreeSet<String> {
    let log = server.log();
    let lines = log[std::mem::replace(from, log.len())..].lines();
    let warnings = lines.filter_map(|it| Some(it.split_once("WARNING:  ")?.1));
    let runs = warnings.filter(|text| text.contains(" runs as "));
    runs.map(str::to_owned).collect()
}

fn as_owner(further_sites: &[&str]) -> BTreeSet<String> {
    let sites = SITES.iter().chain(further_sites);
    sites.map(|site| format!("{site} runs as app")).collect()
}

/// Reads the tables as `sink verify` does. Returns the number of rows, and the problems.
async fn scan(url: &str) -> Result<(i64, Vec<String>)> {
    let config = Config::parse(url)?;
    let mut scanner = Scanner::join(&config, &Snapshot::take(&config).await?).await?;
    let (mut row_count, mut problems) = (0, Vec::new());
    for table in scanner.tables("roots").await? {
        match scanner.lock(&table).await {
            Ok(locked) => {
                let count = scanner.scan(&locked, |rows| {
                    i64::try_from(rows.rows.len()).map(|count| row_count += count)
                });
                count.await.expect("a readable table")?;
            }
            Err(stop) => problems.push(stop.problem()?),
        }
        scanner.unlock().await?;
    }
    Ok((row_count, problems))
}

async fn check_dumps(harness: &Harness) -> Result<()> {
    let Harness { server, node, .. } = harness;
    let mut from = server.log().len();
    let standby = replica(harness).await?;
    let dump = start_dump(harness, "--table ordinary.*").await?;
    finished(harness, &dump, ORDINARY_ROWS).await?;
    let refused =
        "dump start shop --table risky.inlined # 1: PGC-E42 … risky.inlined_inlined_idx … standby
                   replica rm r1 --yes
                   replica add own --source shop --kind source --url $URL";
    node.run(refused).await?;
    assert_eq!(runs(&standby, &mut 0), BTreeSet::new());
    for options in ["--table risky.*", "--table risky.* --rate 10MiB/s"] {
        let dump = start_dump(harness, options).await?;
        finished(harness, &dump, RISKY_ROWS).await?;
    }
    assert_eq!(runs(server, &mut from), as_owner(&[]));

    // REASSIGN OWNED has the same effect on the functions of the pooled sessions.
    let reassign = "DO $$ DECLARE name regprocedure; BEGIN FOR name IN SELECT oid FROM pg_proc WHERE proname ~ '^pgcapture_read' \
         LOOP EXECUTE format('ALTER FUNCTION %s OWNER TO postgres', name); END LOOP; ASSERT FOUND; END $$";
    server.sql(reassign).await?;
    let dump = start_dump(harness, "--table risky.*").await?;
    finished(harness, &dump, RISKY_ROWS).await?;
    // A session evaluates some of the code only once.
    let again = runs(server, &mut from);
    assert!(
        !again.is_empty() && again.is_subset(&as_owner(&[])),
        "{again:?}"
    );
    node.run("replica rm own --yes").await.map(drop)
}

async fn check_replica(harness: &Harness, replica: &Server) -> Result<()> {
    let Harness { server, node, .. } = harness;
    let mut from = server.log().len();
    replica.sql("CREATE ROLE app").await?;
    let url = replica.url("postgres");
    let add = format!("replica add r2 --source shop --follow --whole-schema --url {url}");
    node.run(&add).await?;
    assert_eq!(runs(server, &mut from), as_owner(&[]), "copy");

    let mut replica_from = replica.log().len();
    let dump = start_dump(harness, "--table risky.*").await?;
    finished(harness, &dump, RISKY_ROWS).await?;
    assert_eq!(runs(replica, &mut replica_from), as_owner(&[]), "dump");

    let damage =
        "DELETE FROM risky.indexed WHERE id = 1; UPDATE risky.keyed SET id = 7 WHERE id = 2";
    replica.sql(damage).await?;
    let mut replica_from = replica.log().len();
    node.run("replica verify r2 --repair # 2 repaired").await?;
    assert_eq!(runs(server, &mut from), as_owner(&[]), "repair");
    let mut on_replica = runs(replica, &mut replica_from);
    on_replica.retain(|run| !run.ends_with(" as app"));
    assert_eq!(on_replica, BTreeSet::new(), "repair");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn planning_a_read_runs_code_only_as_its_owner_on_each_major() -> Result<()> {
    let (server, replica) = tokio::try_join!(Server::start(), Server::start())?;
    let programs = server.programs().to_string_lossy().into_owned();
    let node = Node::setup(PROGRAM).environment("PGCAPTURE_PG_BIN", &programs);
    let harness = Harness::with(server, node.start().await?)?;
    harness
        .captures(SCHEMA, "--tables risky.* --tables ordinary.*")
        .await?;
    let _consumer = Consumer::of(SOURCE).open(&[&harness.node]).await?;
    check_dumps(&harness).await?;
    check_replica(&harness, &replica).await?;

    // The source's own publication lists the partitions of a table that has no key.
    let server = &harness.server;
    let roots = "CREATE PUBLICATION roots FOR ALL TABLES WITH (publish = 'insert', publish_via_partition_root)";
    server.sql(roots).await?;
    let (url, mut from) = (server.url("postgres"), server.log().len());
    assert_eq!(scan(&url).await?, (ORDINARY_ROWS + RISKY_ROWS, Vec::new()));
    assert_eq!(runs(server, &mut from), as_owner(&["partition key"]));

    // A role that is no superuser can read as the owner only if it is a member of that role.
    let reader = "CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data";
    server.sql(reader).await?;
    let url = url.replace("postgres@", "reader@");
    let (row_count, problems) = scan(&url).await?;
    assert_eq!((row_count, problems.len()), (ORDINARY_ROWS, 15));
    assert!(
        problems[0].contains("not a member of its owner app"),
        "{problems:?}"
    );
    assert_eq!(runs(server, &mut from), BTreeSet::new());
    server.sql("GRANT app TO reader").await?;
    assert_eq!(scan(&url).await?, (ORDINARY_ROWS + RISKY_ROWS, Vec::new()));
    assert_eq!(runs(server, &mut from), as_owner(&["partition key"]));

    let left = "SELECT count(*) FROM pg_proc WHERE proname ~ '^pgcapture_read'";
    server.until(left, "0").await
}
