//! Every feature with a role as restricted as those of managed services: no superuser, no access to
//! the server's files and no physical replication.
//!
//! The servers are ordinary PostgreSQL. The outcomes are compared with the table in
//! `docs/managed-postgres.md`.

use anyhow::{Context as _, ensure};
use pgcapture_harness::{Folder, Node, Result, Server, ServerSetup, Session, until};

use crate::support::sinks::{FILLED, JSON, ROWS_OF_T, allowing, compare, current_rows, events_in};

const PAGE: &str = include_str!("../../../docs/managed-postgres.md");

const WORKS: &str = "Works";

const ROLE: &str = "CREATE ROLE admin LOGIN CREATEDB CREATEROLE REPLICATION";

/// The privileges by which the two roles in the table of `docs/managed-postgres.md` differ.
const ADMINISTRATOR: &str = "GRANT pg_signal_backend TO admin; \
     GRANT SET ON PARAMETER session_replication_role TO admin";

/// The first version with `GRANT SET ON PARAMETER`.
const PARAMETER_GRANTS_SINCE: u32 = 15;

const ADD: &str = "source add shop --url $URL";

const ADD_REPLICA: &str = "replica add r1 --source shop --follow --url $REPLICA";

const LEFTOVERS: &str = "SELECT slot_name FROM pg_replication_slots WHERE NOT temporary \
     UNION ALL SELECT pubname FROM pg_publication UNION ALL SELECT evtname FROM pg_event_trigger";

/// A node and two servers, each with a database `shop` that the role `admin` owns.
struct Service {
    node: Node,
    old: Server,
    new: Server,
    lake: Folder,
}

fn url(server: &Server, database: &str) -> String {
    format!("postgres://admin@127.0.0.1:{}/{database}", server.port())
}

/// Runs statements as `admin`, and returns the first value.
async fn as_admin(server: &Server, database: &str, sql: &str) -> Result<String> {
    let session = Session::connect(&url(server, database)).await?;
    session.value(sql).await
}

impl Service {
    async fn start(setup: ServerSetup, grants: &str) -> Result<Self> {
        let setup = setup.hba("host replication all all reject");
        let (old, new) = tokio::try_join!(setup.clone().start(), setup.start())?;
        for server in [&old, &new] {
            server.sql(&format!("{ROLE}; {grants}")).await?;
            as_admin(server, "postgres", "CREATE DATABASE shop").await?;
        }
        as_admin(&new, "postgres", "CREATE DATABASE replica").await?;
        as_admin(&old, "shop", FILLED).await?;
        let lake = Folder::new(None)?;
        let programs = old.programs().to_string_lossy().into_owned();
        let node = allowing(&lake).environment("PGCAPTURE_PG_BIN", &programs);
        let mut node = node.start().await?;
        node.set("URL", &url(&old, "shop"));
        node.set("NEW", &url(&new, "shop"));
        node.set("REPLICA", &url(&new, "replica"));
        node.set("LAKE", &format!("file://{}", lake.path().display()));
        Ok(Self {
            node,
            old,
            new,
            lake,
        })
    }

    /// Runs a command, and returns its first error code if it fails. A failure must come with advice,
    /// and before anything was changed.
    async fn rejection(&self, line: &str) -> Result<Option<String>> {
        let output = self.node.output(line).await?;
        if output.is_success() {
            return Ok(None);
        }
        let text = format!("{}{}", output.stdout, output.stderr);
        let is_early = text.contains("nothing was changed") && text.contains("next: ");
        ensure!(is_early, "{line}: {text}");
        let errors = text
            .lines()
            .filter(|it| it.contains('✗') || it.starts_with("Error"));
        let mut words = errors.flat_map(|it| it.split([' ', ':']));
        let code = words.find(|it| it.starts_with("PGC-"));
        let code = code.with_context(|| format!("{line} names no error code: {text}"))?;
        Ok(Some(format!("Fails with `{code}`")))
    }

    /// Waits until the change log has a change that contains `words`.
    async fn until_captured(&self, words: &str) -> Result<()> {
        until(words, async || {
            let tail = self.node.output("tail shop --from earliest --exit-at-end");
            let tail = tail.await.map_err(|error| format!("{error:#}"))?;
            let is_captured = tail.stdout.contains(words);
            is_captured.then_some(()).ok_or(tail.stderr)
        })
        .await
    }

    /// Waits until a query returns `wanted` in a database of the new server.
    async fn until_replicated(&self, database: &str, query: &str, wanted: &str) -> Result<()> {
        until(query, async || {
            match as_admin(&self.new, database, query).await {
                Ok(value) if value == wanted => Ok(()),
                other => Err(format!("{other:?}\n{}", self.node.log_tail())),
            }
        })
        .await
    }

    async fn capture(&self) -> Result<String> {
        let add = format!("{ADD} # PGC-S84 … PGC-S35 … is being captured");
        self.node.run(&add).await?;
        as_admin(&self.old, "shop", "INSERT INTO t VALUES (1001, 'captured')").await?;
        self.until_captured("captured").await?;
        Ok(WORKS.to_owned())
    }

    /// Asks for the WAL reader, which the default `auto` would try only under load.
    async fn wal_reader(&self) -> Result<String> {
        self.node.run("source set shop --reader log").await?;
        let shown = self.node.until("source show shop", |it| {
            let reason = it["reader_reason"].as_str();
            reason.is_some_and(|reason| reason.contains("pg_hba.conf"))
        });
        let shown = shown.await?;
        as_admin(&self.old, "shop", "INSERT INTO t VALUES (1002, 'fallback')").await?;
        self.until_captured("fallback").await?;
        self.node.run("source set shop --reader auto").await?;
        let reader = shown["reader"].as_str().context("the reader's name")?;
        Ok(format!("Uses the {reader} reader"))
    }

    async fn ddl_capture(&self) -> Result<String> {
        let rejection = self.rejection("source ddl install shop").await?;
        Ok(rejection.unwrap_or_else(|| WORKS.to_owned()))
    }

    async fn dump_and_sink(&self) -> Result<String> {
        let add = format!(
            "replica add itself --source shop --kind source --url $URL
             sink add lake --source shop --to $LAKE --dump {JSON}"
        );
        self.node.run(&add).await?;
        as_admin(&self.old, "shop", "DELETE FROM t WHERE id = 1").await?;
        let wanted = self.old.session("shop").await?.sql(ROWS_OF_T).await?;
        until("the rows in the sink's files", async || {
            let events = events_in(&self.lake.path().join("public/t"));
            let events = events.map_err(|error| format!("{error:#}"))?;
            compare(&current_rows(&events, &["id", "v"]), &wanted)
        })
        .await?;
        let remove = "sink rm lake --yes
                      replica rm itself --yes";
        self.node.run(remove).await?;
        Ok(WORKS.to_owned())
    }

    async fn replica_and_verify(&self) -> Result<String> {
        if let Some(rejection) = self.rejection(ADD_REPLICA).await? {
            return Ok(rejection);
        }
        as_admin(&self.old, "shop", "UPDATE t SET v = 'applied' WHERE id = 2").await?;
        let value = "SELECT v FROM t WHERE id = 2";
        self.until_replicated("replica", value, "applied").await?;
        self.node.run("replica verify r1 # all equal").await?;
        as_admin(&self.new, "replica", "DELETE FROM t WHERE id = 3").await?;
        let different = self.node.output("replica verify r1").await?;
        ensure!(different.stderr.contains("PGC-V01"), "{}", different.stderr);
        self.node.run("replica rm r1 --yes").await?;
        Ok(WORKS.to_owned())
    }

    async fn upgrade(&self) -> Result<String> {
        if let Some(rejection) = self.rejection("upgrade plan shop --to $NEW").await? {
            let start = self.rejection("upgrade start shop --to $NEW").await?;
            assert_eq!(start.as_ref(), Some(&rejection));
            return Ok(rejection);
        }
        let cutover = "upgrade start shop --to $NEW
                       upgrade cutover shop --max-downtime 60s # cutover, done";
        self.node.run(cutover).await?;
        let write = "INSERT INTO t VALUES (1003, 'after the cutover')";
        ensure!(as_admin(&self.old, "shop", write).await.is_err());
        as_admin(&self.new, "shop", write).await?;
        self.until_captured("after the cutover").await?;
        let rollback = "upgrade rollback shop --max-downtime 60s # rollback, done
                        upgrade finish shop --yes";
        self.node.run(rollback).await?;
        let written = as_admin(&self.old, "shop", "SELECT v FROM t WHERE id = 1003").await?;
        assert_eq!(written, "after the cutover");
        Ok(WORKS.to_owned())
    }

    async fn remove(&self) -> Result<String> {
        self.node.run("source rm shop --yes").await?;
        for server in [&self.old, &self.new] {
            assert_eq!(as_admin(server, "shop", LEFTOVERS).await?, "");
        }
        Ok(WORKS.to_owned())
    }

    /// Tries every feature, in the order of the page's table.
    async fn outcomes(&self) -> Result<Vec<(&'static str, String)>> {
        Ok(vec![
            ("`source add` and capture", self.capture().await?),
            ("The WAL reader", self.wal_reader().await?),
            ("DDL capture", self.ddl_capture().await?),
            ("Dumps and sinks", self.dump_and_sink().await?),
            (
                "Logical replicas and `verify`",
                self.replica_and_verify().await?,
            ),
            ("Upgrades", self.upgrade().await?),
            ("`source rm`", self.remove().await?),
        ])
    }
}

/// Returns each feature of the page's table with its outcome in one column.
fn documented(column: usize) -> Vec<(&'static str, String)> {
    let table = PAGE.split("\n\n").find(|it| it.starts_with("| Feature |"));
    let rows = table.expect("the table of features").lines().skip(2);
    rows.map(|row| row.split('|').map(str::trim).skip(1).collect::<Vec<_>>())
        .map(|cells| (cells[0], cells[column].to_owned()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replication_role_has_the_documented_features() -> Result<()> {
    let service = Service::start(Server::setup(), "").await?;
    assert_eq!(service.outcomes().await?, documented(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_role_has_the_documented_features() -> Result<()> {
    let Some(setup) = Server::setup().with_major(PARAMETER_GRANTS_SINCE..)? else {
        return Ok(());
    };
    let service = Service::start(setup, ADMINISTRATOR).await?;
    assert_eq!(service.outcomes().await?, documented(2));
    Ok(())
}

/// PostgreSQL cannot delegate `CREATE EVENT TRIGGER`, so the role is a superuser while it installs
/// the triggers. The result is the state on a managed service: an ordinary role owns them.
#[tokio::test(flavor = "multi_thread")]
async fn event_triggers_of_an_ordinary_role_capture_ddl() -> Result<()> {
    let Some(setup) = Server::setup().with_major(PARAMETER_GRANTS_SINCE..)? else {
        return Ok(());
    };
    let service = Service::start(setup, ADMINISTRATOR).await?;
    let (node, old) = (&service.node, &service.old);
    let required = format!("{ADD} --ddl require");
    let rejection = service.rejection(&required).await?;
    assert_eq!(rejection.as_deref(), Some("Fails with `PGC-S84`"));
    old.sql("ALTER ROLE admin SUPERUSER").await?;
    node.run(&required).await?;
    // With any other locale than C, the triggers try to change a setting that needs a superuser.
    old.sql("ALTER ROLE admin NOSUPERUSER; ALTER DATABASE shop SET lc_messages = 'POSIX'")
        .await?;

    node.run(ADD_REPLICA).await?;
    let migration = "ALTER TABLE t ADD n int DEFAULT 7; \
         CREATE TABLE added (id int PRIMARY KEY); INSERT INTO added VALUES (1)";
    as_admin(old, "shop", migration).await?;
    let both = "SELECT n + added.id FROM t, added LIMIT 1";
    service.until_replicated("replica", both, "8").await?;
    let verify = "replica verify r1 # all equal
                  replica rm r1 --yes";
    node.run(verify).await?;
    // The role on the new server may not create the triggers.
    let rejection = service.rejection("upgrade plan shop --to $NEW").await?;
    assert_eq!(rejection.as_deref(), Some("Fails with `PGC-U13`"));
    service.remove().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_rds_role_stands_for_the_replication_attribute() -> Result<()> {
    let grants = "ALTER ROLE admin NOREPLICATION; CREATE ROLE rds_replication; \
         CREATE ROLE azure_pg_admin ROLE admin; CREATE ROLE cloudsqlsuperuser ROLE admin";
    let service = Service::start(Server::setup(), grants).await?;
    let lacks = format!("{ADD} # 3: PGC-S08 … role \"admin\" lacks … GRANT rds_replication");
    service.node.run(&lacks).await?;
    // The catalog check now passes. Unlike RDS, this server still rejects the replication connection.
    service.old.sql("GRANT rds_replication TO admin").await?;
    let rejected = format!("{ADD} # 3: PGC-S08 … SQLSTATE 42501");
    service.node.run(&rejected).await?;
    assert_eq!(as_admin(&service.old, "shop", LEFTOVERS).await?, "");
    Ok(())
}
