//! Fixture for replica tests: a source, a server for its logical replica, and helpers that compare
//! them.

use std::{collections::BTreeSet, env, path::Path};

use anyhow::ensure;
use pgcapture_harness::{CommandOutput, Harness, Node, Result, Server, ServerSetup, until};
use tokio::process::Command;

use crate::PROGRAM;

/// The command that adds replica `r1`.
pub(super) const ADD: &str = "replica add r1 --source shop --follow --url $REPLICA";

/// Returns a script that lists every table with its row count and a hash of its rows. It reads each table in its own
/// transaction, because a reader that holds many locks deadlocks with replayed DDL on several tables.
const ROWS_SCRIPT: &str = "SELECT string_agg(format(\
     'BEGIN; SELECT concat(%L, '' '', count(*), '' rows '', sum(hashtext(ROW(r.*)::text))) FROM ONLY %1$s r; COMMIT', \
     oid::regclass), '; ') FROM pg_class WHERE relkind = 'r' AND relpersistence = 'p' \
     AND oid >= 16384 AND relnamespace::regnamespace::text <> 'pgcapture'";

/// Lists every table with `INHERITS`, with its columns and the origin of each.
const INHERITING: &str = "SELECT attrelid::regclass || ': ' || string_agg(\
     concat_ws(' ', attname, attislocal, attinhcount, attgenerated), ', ' ORDER BY attnum) FROM pg_attribute \
     WHERE attrelid IN (SELECT oid FROM pg_inherits JOIN pg_class ON oid = inhrelid WHERE NOT relispartition) \
     AND attnum > 0 AND NOT attisdropped GROUP BY attrelid";

pub(super) struct Pair {
    pub(super) harness: Harness,
    pub(super) replica: Server,
}

impl Pair {
    /// Captures `schema`, passing `options` to `source add`. Set `PGCAPTURE_REPLICA_PG_BIN` to run
    /// the replica on a different major version from the source.
    pub(super) async fn of(schema: &str, options: &str) -> Result<Self> {
        let mut replica = Server::setup();
        if let Some(bin) = env::var_os("PGCAPTURE_REPLICA_PG_BIN") {
            replica = replica.programs(Path::new(&bin));
        }
        Self::on(Server::setup(), replica, schema, options).await
    }

    pub(super) async fn on(
        source: ServerSetup,
        replica: ServerSetup,
        schema: &str,
        options: &str,
    ) -> Result<Self> {
        let (source, replica) = tokio::try_join!(source.start(), replica.start())?;
        let node = Node::setup(PROGRAM)
            .environment("PGCAPTURE_PG_BIN", &source.programs().to_string_lossy());
        let mut harness = Harness::with(source, node.start().await?)?;
        harness.captures(schema, options).await?;
        harness.node.set("REPLICA", &replica.url("postgres"));
        Ok(Self { harness, replica })
    }

    /// Like [`Self::of`], with the replica role `writer`, which has the rights that a managed service gives. Skips the test
    /// before PostgreSQL 15, where only a superuser may set `session_replication_role`.
    pub(super) async fn managed(schema: &str, options: &str) -> Result<Option<Self>> {
        let Some(replica) = Server::setup().with_major(15..)? else {
            return Ok(None);
        };
        let mut pair = Self::on(Server::setup(), replica, schema, options).await?;
        let role = "CREATE ROLE writer LOGIN CREATEROLE; GRANT SET ON PARAMETER session_replication_role TO writer; \
             ALTER DATABASE postgres OWNER TO writer; REVOKE TEMP ON DATABASE postgres FROM public";
        pair.replica.sql(role).await?;
        let url = pair.replica.url("postgres").replace("postgres@", "writer@");
        pair.harness.node.set("REPLICA", &url);
        Ok(Some(pair))
    }

    /// Adds the replica.
    pub(super) async fn follow(&self, options: &str) -> Result<()> {
        self.harness.node.run(&format!("{ADD} {options}")).await?;
        Ok(())
    }

    /// Waits until the replica is in `state` with a diagnostic that contains `words`.
    pub(super) async fn until(&self, state: &str, words: &str) -> Result<()> {
        let status = self.harness.node.until("replica show r1", |it| {
            it["state"] == state && it["trouble"].to_string().contains(words)
        });
        status.await.map(drop)
    }

    /// Returns whether a statement locks the objects that it uses, as in PostgreSQL 15.20. Most changes of these objects wait
    /// for that lock, so they cannot overtake the statement. Call this before [`Self::follow`].
    pub(super) async fn locks_used_objects(&self) -> Result<bool> {
        let session = self.replica.session("postgres").await?;
        session
            .sql("CREATE FUNCTION probe() RETURNS int RETURN 1")
            .await?;
        session
            .sql("BEGIN; CREATE TABLE probe (id int DEFAULT probe())")
            .await?;
        let locks = "SELECT count(*) FROM pg_locks WHERE classid = 'pg_proc'::regclass";
        let locks = session.value(locks).await?;
        session.sql("ROLLBACK; DROP FUNCTION probe").await?;
        Ok(locks != "0")
    }

    pub(super) async fn until_no_warning(&self) -> Result<()> {
        let shown = self.harness.node.until("replica show r1", |it| {
            it["state"] == "following" && it["trouble"].is_null()
        });
        shown.await.map(drop)
    }

    /// Waits until the replica has applied everything committed so far and has no table left to
    /// recopy. Requires a table `done`.
    pub(super) async fn until_applied(&self) -> Result<()> {
        let mark = "INSERT INTO done SELECT count(*) FROM done RETURNING id";
        let mark = self.harness.server.value(mark).await?;
        let has_it = format!(
            "SELECT count(*) FROM done WHERE id = {mark} \
             AND NOT EXISTS (SELECT FROM pgcapture.stale_tables WHERE is_due)"
        );
        until("the replica to catch up", async || {
            match self.replica.value(&has_it).await {
                Ok(count) if count == "1" => Ok(()),
                other => Err(format!("{other:?}\n{}", self.harness.node.log_tail())),
            }
        })
        .await
    }

    /// Returns the count and hash, from each side, of every table whose rows differ.
    pub(super) async fn row_differences(&self) -> Result<Vec<String>> {
        let rows = async |server: &Server| -> Result<BTreeSet<String>> {
            let session = server.session("postgres").await?;
            let rows = session.sql(&session.value(ROWS_SCRIPT).await?).await?;
            Ok(rows.into_iter().flatten().flatten().collect())
        };
        let (here, there) = (
            rows(&self.harness.server).await?,
            rows(&self.replica).await?,
        );
        ensure!(!here.is_empty(), "the source has no table");
        Ok(here.symmetric_difference(&there).cloned().collect())
    }

    /// Waits until every table has the same rows on both sides.
    pub(super) async fn until_equal(&self) -> Result<()> {
        until("equal rows", async || match self.row_differences().await {
            Ok(other) if other.is_empty() => Ok(()),
            other => Err(format!("{other:?}\n{}", self.harness.node.log_tail())),
        })
        .await
    }

    /// Returns the tables with `INHERITS` whose columns differ in order or origin, which `pg_dump` does not show.
    /// `database` is the replica's.
    pub(super) async fn inheritance_differences(&self, database: &str) -> Result<Vec<String>> {
        let tables = async |server: &Server, database| -> Result<BTreeSet<String>> {
            let rows = server.session(database).await?.sql(INHERITING).await?;
            Ok(rows.into_iter().flatten().flatten().collect())
        };
        let here = tables(&self.harness.server, "postgres").await?;
        ensure!(!here.is_empty(), "the source has no table with INHERITS");
        let there = tables(&self.replica, database).await?;
        Ok(here.symmetric_difference(&there).cloned().collect())
    }

    /// Returns the `pg_dump` entries that only one side has. Major versions print the same schema
    /// differently, so across versions only names, kinds and owners are compared.
    pub(super) async fn schema_differences(&self) -> Result<Vec<String>> {
        let (source, replica) = (&self.harness.server, &self.replica);
        let newer = if replica.major() > source.major() {
            replica
        } else {
            source
        };
        let line_count = if replica.major() == source.major() {
            usize::MAX
        } else {
            1
        };
        let entries = async |server: &Server| -> Result<BTreeSet<String>> {
            let mut dump = Command::new(newer.programs().join("pg_dump"));
            dump.args([
                "-s",
                "-N",
                "pgcapture",
                "--no-publications",
                "-d",
                &server.url("postgres"),
            ]);
            let dump = CommandOutput::of(dump).await?;
            ensure!(dump.is_success(), "{}", dump.stderr);
            let entries = dump
                .stdout
                .split("\n-- Name: ")
                .skip(1)
                .filter(|it| !it.trim_start_matches('!').starts_with("pgcapture_"));
            Ok(entries
                .map(|entry| {
                    let lines = entry.lines().filter(|it| {
                        !it.is_empty() && !it.starts_with(['\\', '-']) && !it.starts_with("SET ")
                    });
                    lines.take(line_count).collect::<Vec<_>>().join("\n")
                })
                .collect())
        };
        let (here, there) = (entries(source).await?, entries(replica).await?);
        Ok(here.symmetric_difference(&there).cloned().collect())
    }
}
