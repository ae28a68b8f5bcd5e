//! PostgreSQL's own regression SQL runs on a source, and a replica follows. Whatever does not fit on the way, or differs at
//! the end, must be named in the docs.
//!
//! `deploy/lib/regress.sh` fetches the SQL. `PGCAPTURE_REGRESS` names the files to run, or is `all`.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::ensure;
use pgcapture_proto::admin::v1::SourceStatus;
use pgcapture_world::{Folder, Result, Server, until_within};
use tokio::{process::Command, time::timeout};

use super::pair::Pair;

/// Files with many kinds of DDL and few rows.
const USUAL: &str = "enum typed_table select_into truncate";

/// It tries to connect to servers that are not the test's.
const NEVER: &str = "subscription";

/// Where differences are explained.
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/replica-limits.md");

/// For one file, and for the replica to catch up with all of them.
const STEP_MAX: Duration = Duration::from_secs(900);

/// Roles and tablespaces belong to a server: they are made by its administrator.
async fn prepare(replica: &Server, scripts: &[(&str, String)]) -> Result<()> {
    let words = scripts
        .iter()
        .flat_map(|(_, sql)| sql.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    let roles: BTreeSet<_> = words
        .filter(|word| word.starts_with("regress_"))
        .map(str::to_lowercase)
        .collect();
    let roles: String = roles
        .iter()
        .map(|role| format!("CREATE ROLE {role} SUPERUSER;"))
        .collect();
    let session = replica.session("postgres").await?;
    session
        .sql(&format!("{roles} SET allow_in_place_tablespaces = on"))
        .await?;
    session
        .sql("CREATE TABLESPACE regress_tblspace LOCATION ''")
        .await
        .map(drop)
}

/// Runs a file as `pg_regress` does. Many of its statements are meant to fail.
async fn run(source: &Server, script: &Path, files: &Path) -> Result<()> {
    let mut psql = Command::new(source.programs().join("psql"));
    psql.args(["-X", "-d", &source.url("postgres"), "-f"])
        .arg(script);
    psql.envs(["PG_ABS_SRCDIR", "PG_ABS_BUILDDIR", "PG_LIBDIR"].map(|name| (name, files)));
    psql.envs([
        ("PG_DLSUFFIX", ".so"),
        ("PGTZ", "America/Los_Angeles"),
        ("PGDATESTYLE", "Postgres, MDY"),
    ]);
    psql.current_dir(files)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let status = timeout(STEP_MAX, psql.kill_on_drop(true).status()).await??;
    ensure!(
        status.success(),
        "psql ended with {status} in {}",
        script.display()
    );
    Ok(())
}

/// Returns a folder where the server can read the tests' data and write their results.
async fn files(home: &Path) -> Result<Folder> {
    let folder = Folder::new(None)?;
    let mut copy = Command::new("sh");
    copy.args([
        "-c",
        "cp -r \"$0/data\" . && mkdir -m 777 results && chmod -R a+rX .",
    ])
    .arg(home);
    ensure!(
        copy.current_dir(folder.path()).status().await?.success(),
        "the data were not copied"
    );
    Ok(folder)
}

/// Returns what differs once everything is applied, unless the page names it.
async fn unexplained(pair: &Pair, page: &str) -> Result<Vec<String>> {
    pair.world
        .server
        .sql("INSERT INTO harness.done VALUES (1)")
        .await?;
    let is_done =
        "SELECT NOT EXISTS (SELECT FROM pgcapture.stale_tables WHERE is_due) FROM harness.done";
    let session = pair.replica.session("postgres").await?;
    until_within(
        "the replica to catch up",
        STEP_MAX,
        async || match session.value(is_done).await {
            Ok(done) if done == "t" => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await?;
    let mut other = [pair.other_rows().await?, pair.other_schema().await?].concat();
    other.retain(|entry| {
        let name = entry.split([';', '(']).next().unwrap_or_default();
        !name
            .split(' ')
            .any(|word| word != word.to_uppercase() && page.contains(&format!("`{word}`")))
    });
    Ok(other)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_follows_the_regression_tests_of_postgres() -> Result<()> {
    let pair = Pair::of(include_str!("regression.sql"), "--tables *.*").await?;
    let source = &pair.world.server;
    let home = env::var_os("PGCAPTURE_REGRESS_HOME")
        .map(|home| PathBuf::from(home).join(source.major().to_string()));
    let Some(home) = home.filter(|home| home.is_dir()) else {
        // Past the harness, which keeps to itself what a passing test prints.
        return Ok(writeln!(
            io::stderr(),
            "left out: there is no regression SQL of PostgreSQL {}",
            source.major()
        )?);
    };
    let wanted = env::var("PGCAPTURE_REGRESS").unwrap_or_else(|_| USUAL.to_owned());
    let schedule = fs::read_to_string(home.join("parallel_schedule"))?;
    let names = schedule
        .lines()
        .filter_map(|line| line.strip_prefix("test:"))
        .flat_map(str::split_whitespace);
    let script = |name: &str| home.join(format!("sql/{name}.sql"));
    let mut scripts = Vec::new();
    for name in names.filter(|name| *name != NEVER) {
        if name == "test_setup" || wanted.split(' ').any(|it| it == "all" || it == name) {
            scripts.push((
                name,
                String::from_utf8_lossy(&fs::read(script(name))?).into_owned(),
            ));
        }
    }
    prepare(&pair.replica, &scripts).await?;
    pair.follow("--whole-schema --on-conflict skip").await?;
    let (files, mut ends) = (files(&home).await?, Vec::new());
    for (name, _) in &scripts {
        run(source, &script(name), files.path()).await?;
        let end = source.value("SELECT pg_current_wal_insert_lsn()").await?;
        ends.push(format!("('{name}', '{end}'::pg_lsn)"));
    }
    assert_eq!(source.value("SELECT count(*) FROM tenk1").await?, "10000");
    // The node publishes some tables a moment after they were made.
    source
        .sql(
            "CREATE TABLE harness.last (id int PRIMARY KEY DEFERRABLE) PARTITION BY LIST (id); \
                CREATE TABLE harness.late PARTITION OF harness.last DEFAULT",
        )
        .await?;
    let has_last = |status: &SourceStatus| format!("{:?}", status.tables).contains("harness.late");
    pair.world
        .node
        .until_source("shop", "the last table", has_last)
        .await?;

    let page = fs::read_to_string(PAGE)?;
    let mut other = unexplained(&pair, &page).await?;
    let conflicts = format!(
        "SELECT (SELECT name FROM (VALUES {}) f (name, until) WHERE commit < until ORDER BY until LIMIT 1), message \
         FROM pgcapture.conflicts ORDER BY id",
        ends.join(", ")
    );
    for row in pair.replica.sql(&conflicts).await? {
        let [name, message] = [0, 1].map(|at| row[at].as_deref().unwrap_or_default());
        if !page.contains(&format!("`{name}.sql`")) {
            other.push(format!("{name}.sql: {message}"));
        }
    }
    ensure!(other.is_empty(), "not explained:\n{}", other.join("\n"));
    Ok(())
}
