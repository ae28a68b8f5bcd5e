//! Runs PostgreSQL's own regression SQL on a source that has a logical replica. Every conflict
//! during the run, and every difference at the end, must be listed in the documentation.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::ensure;
use pgcapture_harness::{Regression, Result, Server, until_within};
use pgcapture_proto::admin::v1::SourceStatus;
use tokio::time::timeout;

use super::pair::Pair;

/// The default files, which have many kinds of DDL and few rows.
const DEFAULT_FILES: &str = "enum typed_table select_into truncate";

/// The page that documents the known differences.
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/replica-limits.md");

/// Timeout for running one file, and for the replica to catch up with all of them.
const STEP_MAX: Duration = Duration::from_secs(900);

/// The files keep changing the attributes and memberships of roles, which are not replicated, so all
/// these roles are superusers on the replica. The replica accepts that only if the source records them
/// as superusers. `privileges.rs` and `local_differences.rs` test the rights of authors.
const RECORD_AS_SUPERUSERS: &str = "CREATE FUNCTION pgcapture.as_superuser() RETURNS trigger LANGUAGE plpgsql \
      AS $$ BEGIN NEW.effects := jsonb_set(NEW.effects::jsonb, '{superuser}', 'true'); RETURN NEW; END $$; \
     CREATE TRIGGER as_superuser BEFORE INSERT ON pgcapture.ddl_logs FOR EACH ROW EXECUTE FUNCTION pgcapture.as_superuser()";

/// Creates the roles and the tablespace on the replica. They are server-wide objects, which an
/// administrator must create.
async fn prepare(replica: &Server, regression: &Regression) -> Result<()> {
    let mut sql = String::new();
    for name in &regression.names {
        sql += &String::from_utf8_lossy(&fs::read(regression.script(name))?);
    }
    let words = sql.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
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

/// Waits until everything is applied and returns the differences that the page does not list.
async fn unexplained(pair: &Pair, page: &str) -> Result<Vec<String>> {
    pair.harness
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
    let mut other = [
        pair.row_differences().await?,
        pair.schema_differences().await?,
    ]
    .concat();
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
    let pair = Pair::of(Regression::HARNESS, "--tables *.*").await?;
    let source = &pair.harness.server;
    let Some(regression) = Regression::of(source, DEFAULT_FILES).await? else {
        return Ok(());
    };
    prepare(&pair.replica, &regression).await?;
    source.sql(RECORD_AS_SUPERUSERS).await?;
    pair.follow("--whole-schema --on-conflict skip").await?;
    let mut ends = Vec::new();
    for name in &regression.names {
        let status = timeout(STEP_MAX, regression.psql(source, name).status()).await??;
        ensure!(status.success(), "psql ended with {status} in {name}");
        let end = source.value("SELECT pg_current_wal_insert_lsn()").await?;
        ends.push(format!("('{name}', '{end}'::pg_lsn)"));
    }
    assert_eq!(source.value("SELECT count(*) FROM tenk1").await?, "10000");
    // The node adds some tables to the publication shortly after they are created.
    source
        .sql(
            "CREATE TABLE harness.last (id int PRIMARY KEY DEFERRABLE) PARTITION BY LIST (id); \
                CREATE TABLE harness.late PARTITION OF harness.last DEFAULT",
        )
        .await?;
    let has_last = |status: &SourceStatus| format!("{:?}", status.tables).contains("harness.late");
    pair.harness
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
