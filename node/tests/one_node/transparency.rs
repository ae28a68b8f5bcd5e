//! pgcapture is transparent to the application: a statement that works without it also works with
//! it, and waits for no additional locks.

use pgcapture_harness::{CommandOutput, Harness, Node, Result, Server, Session, Stop};
use tokio::process::Command;

use crate::{
    PROGRAM,
    support::setups::{captured_with, with_tables},
};

/// The event triggers that `source add` installed at commit 8040bd3d.
const RELEASED_TRIGGERS: &str = include_str!("../../fixtures/released/event-triggers-8040bd3d.sql");

async fn run(server: &Server, program: &str, arguments: &[&str]) -> Result<CommandOutput> {
    let mut command = Command::new(server.programs().join(program));
    command.args(arguments);
    CommandOutput::of(command).await
}

async fn dump_as(server: &Server, role: &str) -> Result<CommandOutput> {
    let url = server.url("postgres");
    run(server, "pg_dump", &["--role", role, "-d", &url]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn triggers_of_a_release_are_updated_and_backups_work_on_each_major() -> Result<()> {
    let roles = "CREATE ROLE owner; CREATE ROLE app; CREATE ROLE guest; ALTER DATABASE postgres OWNER TO owner; \
         CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO app; GRANT app TO owner";
    let Harness { server, node, .. } = &with_tables(roles).await?;
    server.sql(RELEASED_TRIGGERS).await?;
    server.sql("ALTER TABLE t ADD before int").await?;
    assert!(!dump_as(server, "owner").await?.is_success());

    node.run("source add shop --url $URL").await?;
    server
        .until("SELECT count(*) FROM pgcapture.ddl_patterns", "1")
        .await?;
    server.sql("ALTER TABLE t ADD after int").await?;
    let recorded = "SELECT string_agg(query, '; ' ORDER BY id) FROM pgcapture.ddl_logs";
    assert_eq!(
        server.value(recorded).await?,
        "ALTER TABLE t ADD before int; ALTER TABLE t ADD after int"
    );
    assert!(
        server
            .sql(&format!("SET ROLE guest; {recorded}"))
            .await
            .is_err()
    );
    let of_app = dump_as(server, "app").await?;
    assert!(of_app.is_success(), "{}", of_app.stderr);
    let backup = dump_as(server, "owner").await?;
    assert!(backup.is_success(), "{}", backup.stderr);

    let folder = tempfile::tempdir()?;
    let file = folder.path().join("backup.sql");
    std::fs::write(&file, backup.stdout)?;
    server.sql("CREATE DATABASE restored").await?;
    let (url, file) = (server.url("restored"), file.to_string_lossy());
    let restore = ["-X", "-v", "ON_ERROR_STOP=1", "-d", &url, "-f", &file];
    let restored = run(server, "psql", &restore).await?;
    assert!(restored.is_success(), "{}", restored.stderr);
    let session = server.session("restored").await?;
    session.sql("ALTER TABLE t ADD restored int").await?;
    assert!(session.value(recorded).await?.ends_with("restored int"));
    session.sql("BEGIN; ALTER TABLE t DROP CONSTRAINT t_pkey; DELETE FROM t; ALTER TABLE t SET UNLOGGED; ROLLBACK").await?;

    let moved = format!("source rm shop --yes\nsource add shop --url {url} --tables 'public.*'");
    node.run(&moved).await?;
    let mut consumer = node.join("shop/c", &[]).await?;
    session
        .sql("CREATE TABLE later (id bigint PRIMARY KEY); INSERT INTO later VALUES (7)")
        .await?;
    while consumer.take().await?.change.unwrap_or_default().table != "later" {}
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_can_back_up_and_migrate_after_a_revoke_on_every_schema() -> Result<()> {
    let owned = "CREATE ROLE app; ALTER DATABASE postgres OWNER TO app; \
         CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO app";
    let harness = captured_with(owned, "").await?;
    let server = &harness.server;
    server
        .sql("REVOKE ALL ON SCHEMA pgcapture FROM PUBLIC")
        .await?;
    let backup = dump_as(server, "app").await?;
    assert!(backup.is_success(), "{}", backup.stderr);
    server
        .sql("SET ROLE app; ALTER TABLE t ADD late int; RESET ROLE")
        .await?;
    let latest = "SELECT query FROM pgcapture.ddl_logs ORDER BY id DESC LIMIT 1";
    assert_eq!(server.value(latest).await?, "ALTER TABLE t ADD late int");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn triggers_that_were_installed_later_are_removed_with_the_last_source() -> Result<()> {
    let publications = "CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION first FOR TABLE t; CREATE PUBLICATION second FOR TABLE t";
    let harness = with_tables(publications).await?;
    let left =
        "SELECT concat(to_regnamespace('pgcapture'), (SELECT count(*) FROM pg_event_trigger))";
    let sources = [("a", "first"), ("b", "second"), ("c", "second")];
    for (name, publication) in sources {
        let add = format!(
            "source add {name} --url $URL --publication {publication} --ddl off\nsource ddl install {name}"
        );
        harness.node.run(&add).await?;
    }
    for (name, _) in sources {
        assert_ne!(harness.server.value(left).await?, "0", "{name}");
        harness.node.run(&format!("source rm {name} --yes")).await?;
    }
    assert_eq!(harness.server.value(left).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_table_that_is_dropped_before_the_node_publishes_it_is_reported() -> Result<()>
{
    let harness = captured_with("CREATE TABLE t (id int PRIMARY KEY)", "").await?;
    let short_lived = "CREATE TABLE brief (id int) PARTITION BY RANGE (id); CREATE TABLE brief_1 PARTITION OF brief DEFAULT; \
         ALTER TABLE brief ADD PRIMARY KEY (id); INSERT INTO brief VALUES (1); DROP TABLE brief; INSERT INTO t VALUES (2)";
    harness.server.sql(short_lived).await?;
    let tail = harness.node.run("tail shop --from earliest -n 1").await?;
    assert!(
        tail.stderr
            .contains("is missing rows or values that public.brief"),
        "{}",
        tail.stderr
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_stays_writable_without_its_key_on_each_major() -> Result<()> {
    let tables = "CREATE TYPE kind AS ENUM ('a'); CREATE TABLE t (id int PRIMARY KEY, v int); \
         CREATE TABLE typed (id kind PRIMARY KEY, v int); \
         CREATE TABLE chosen (id int NOT NULL, v int); CREATE UNIQUE INDEX chosen_id ON chosen (id); \
         ALTER TABLE chosen REPLICA IDENTITY USING INDEX chosen_id; \
         CREATE TABLE computed (id int PRIMARY KEY, v int, w int GENERATED ALWAYS AS (v + 1) STORED); \
         CREATE TABLE parted (id int PRIMARY KEY, v int) PARTITION BY LIST (id); \
         CREATE TABLE parted_1 PARTITION OF parted FOR VALUES IN (1)";
    let harness = captured_with(tables, "").await?;
    let server = &harness.server;
    for statements in [
        "ALTER TABLE t DROP CONSTRAINT t_pkey; UPDATE t SET v = 1",
        "ALTER TABLE t ADD PRIMARY KEY (id); ALTER TABLE t SET UNLOGGED; ALTER TABLE t SET LOGGED",
        "CREATE PROCEDURE quick() LANGUAGE sql AS 'ALTER TABLE t SET UNLOGGED'",
        "CALL quick(); ALTER TABLE t SET LOGGED",
        "DROP TYPE kind CASCADE; DELETE FROM typed",
        "CREATE TABLE pair (a int); CREATE TABLE by_pair (k pair PRIMARY KEY, v int)",
        "DROP TABLE pair CASCADE; DELETE FROM by_pair; DROP TABLE by_pair",
        "DROP INDEX chosen_id; DELETE FROM chosen",
        "ALTER TABLE computed DROP id; UPDATE computed SET v = 1; ALTER TABLE computed ADD PRIMARY KEY (v)",
        "ALTER TABLE parted DROP CONSTRAINT parted_pkey; CREATE TABLE parted_2 PARTITION OF parted DEFAULT; \
         UPDATE parted SET v = 1; ALTER TABLE parted ADD PRIMARY KEY (id)",
    ] {
        server.sql(statements).await?;
    }
    let published =
        "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_publication_tables";
    assert_eq!(
        server.value(published).await?,
        "chosen computed ddl_logs parted t typed"
    );
    let full =
        "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class WHERE relreplident = 'f'";
    assert_eq!(server.value(full).await?, "chosen typed");
    harness.node.run("source rm shop --yes").await?;
    assert_eq!(server.value(full).await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_stay_writable_and_captured_on_each_major() -> Result<()> {
    let tables = "CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE loaded (id int NOT NULL)";
    let harness = captured_with(tables, "").await?;
    let (server, consumer) = (&harness.server, harness.consumer().await?);
    let attach = "INSERT INTO loaded VALUES (1); ALTER TABLE parted ATTACH PARTITION loaded DEFAULT; \
                  INSERT INTO parted VALUES (2)";
    server.sql(attach).await?;
    consumer.caught_up(server).await?;
    let rows = consumer.rows("parted");
    assert!(
        rows.iter().any(|row| row["id"].as_deref() == Some("2")),
        "{rows:?}"
    );
    let generated = "ALTER TABLE loaded REPLICA IDENTITY FULL; \
                     ALTER TABLE parted ADD g int GENERATED ALWAYS AS (id + 1) STORED; DELETE FROM parted";
    server.sql(generated).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_new_tables_are_captured_from_their_first_row_on_each_major() -> Result<()> {
    let tables = "CREATE TABLE keyless (id int) PARTITION BY LIST (id); CREATE SCHEMA parts; \
         CREATE TABLE split (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE hidden_1 PARTITION OF split FOR VALUES IN (1); CREATE TABLE split_2 PARTITION OF split FOR VALUES IN (2)";
    let harness = captured_with(tables, "--tables public.* --exclude public.hidden_*").await?;
    let (server, consumer) = (&harness.server, harness.consumer().await?);
    let created = "CREATE TABLE parts.keyed PARTITION OF keyless (PRIMARY KEY (id)) DEFAULT; INSERT INTO keyless VALUES (1); \
         CREATE TABLE split_3 PARTITION OF split FOR VALUES IN (3); CREATE TABLE hidden_4 PARTITION OF split DEFAULT; \
         INSERT INTO split VALUES (3), (4); \
         CREATE TABLE computed (id int, k int GENERATED ALWAYS AS (id) STORED PRIMARY KEY); INSERT INTO computed VALUES (1); \
         UPDATE computed SET id = 2";
    server.sql(created).await?;
    consumer.caught_up(server).await?;
    let counts = ["keyed", "split_3", "hidden_4", "computed"].map(|it| consumer.rows(it).len());
    // PostgreSQL 18 would reject the UPDATE, because the publication does not send the key.
    let computed = if server.major() < 18 { 2 } else { 0 };
    assert_eq!(counts, [1, 1, 0, computed]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_event_triggers_the_stream_reports_missing_earlier_rows() -> Result<()> {
    let harness = captured_with("CREATE TABLE t (id int PRIMARY KEY)", "--ddl off").await?;
    let server = &harness.server;
    server
        .sql("CREATE TABLE plans (id int PRIMARY KEY); INSERT INTO plans VALUES (1)")
        .await?;
    let published = "SELECT count(*) FROM pg_publication_tables WHERE tablename = 'plans'";
    server.until(published, "1").await?;
    server.sql("INSERT INTO plans VALUES (2)").await?;
    let tail = harness.node.run("tail shop --from earliest -n 1").await?;
    assert!(tail.stdout.contains("id=2"), "{}", tail.stdout);
    assert!(
        tail.stderr
            .contains("is missing rows or values that public.plans"),
        "{}",
        tail.stderr
    );
    Ok(())
}

/// Commits a transaction once another session has waited a while for one of its locks.
async fn commit_once_awaited(server: &Server, session: &Session) -> Result<()> {
    let waits = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) \
                 WHERE NOT granted AND waitstart < now() - '200 ms'::interval AND application_name !~ '^pgcapture'";
    server.until(waits, "1").await?;
    session.sql("COMMIT").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_succeeds_beside_a_transaction_that_drops_the_key_on_each_major() -> Result<()> {
    let harness = captured_with(
        "CREATE ROLE app; CREATE TABLE \"a, b\" (id int CONSTRAINT k PRIMARY KEY)",
        "",
    )
    .await?;
    let server = &harness.server;
    let open = server.session("postgres").await?;
    for grant in [
        "GRANT SELECT, UPDATE (id) ON TABLE \"a, b\" TO app",
        "DROP OWNED BY \"app\" CASCADE",
        "REVOKE ALL ON ALL TABLES IN SCHEMA public FROM app",
    ] {
        open.sql("BEGIN; ALTER TABLE \"a, b\" DROP CONSTRAINT k")
            .await?;
        tokio::try_join!(server.sql(grant), commit_once_awaited(server, &open))?;
        server
            .sql("ALTER TABLE \"a, b\" ADD CONSTRAINT k PRIMARY KEY (id)")
            .await?;
    }
    assert!(!server.log().contains("WARNING:"), "{}", server.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_of_a_dropped_role_keep_their_outcome() -> Result<()> {
    let Harness { server, .. } = &captured_with(
        "CREATE ROLE app; CREATE SCHEMA closed; CREATE TABLE t (id int PRIMARY KEY)",
        "",
    )
    .await?;
    let session = server.session("postgres").await?;
    session.sql("SET ROLE app").await?;
    server.sql("DROP ROLE app").await?;
    session.sql("DROP TABLE IF EXISTS absent").await?;
    let denied = format!("{:?}", session.sql("CREATE TABLE closed.t ()").await);
    assert!(denied.contains("permission denied"), "{denied}");
    assert!(!server.log().contains("WARNING:"), "{}", server.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_event_triggers_the_node_makes_a_table_writable_that_has_lost_its_key() -> Result<()>
{
    let tables = r#"CREATE TABLE "it's" (id int PRIMARY KEY); INSERT INTO "it's" VALUES (1)"#;
    let Harness { server, node, .. } = &captured_with(tables, "--ddl off").await?;
    node.run("source pause shop").await?;
    let sessions = "SELECT count(*) FROM pg_replication_slots WHERE active";
    server.until(sessions, "0").await?;
    let drop_key = r#"ALTER TABLE "it's" DROP CONSTRAINT "it's_pkey""#;
    server.sql(drop_key).await?;
    // The end of a reader changes no catalog, so only the node's own retry can alter the table.
    let reader = server.session("postgres").await?;
    reader.sql(r#"BEGIN; TABLE "it's""#).await?;
    node.run("source resume shop").await?;
    let is_warned = |it: &serde_json::Value| it["warnings"].to_string().contains("PGC-S19");
    node.until("source show shop", is_warned).await?;
    reader.sql("COMMIT").await?;
    node.until("source show shop", |it| !is_warned(it)).await?;
    server.sql(r#"UPDATE "it's" SET id = 2"#).await?;
    let event = "cluster events # has lost its key … REPLICA IDENTITY FULL";
    node.run(event).await.map(drop)
}

/// `REPLICA IDENTITY FULL` would conflict with the column list even after the table has a key again.
#[tokio::test(flavor = "multi_thread")]
async fn without_event_triggers_a_table_with_a_column_list_keeps_its_identity() -> Result<()> {
    let Some(server) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let harness = Harness::with(server.start().await?, Node::setup(PROGRAM).start().await?)?;
    let tables = "CREATE TABLE listed (id int PRIMARY KEY, n int); CREATE PUBLICATION other FOR TABLE listed (id); \
         CREATE TABLE plain (id int PRIMARY KEY)";
    harness.captures(tables, "--ddl off").await?;
    let drop_keys = "ALTER TABLE listed DROP CONSTRAINT listed_pkey; ALTER TABLE plain DROP CONSTRAINT plain_pkey";
    harness.server.sql(drop_keys).await?;
    let full = "SELECT string_agg(relname, ' ') FROM pg_class WHERE relreplident = 'f'";
    harness.server.until(full, "plain").await?;
    let rekey = "ALTER TABLE listed ADD PRIMARY KEY (id); UPDATE listed SET n = 1";
    harness.server.sql(rekey).await.map(drop)
}

/// The cast puts `t` into the session's cache, as the triggers can. The first statements leave the triggers nothing new to
/// look up or lock, which would update that cache by chance.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_sees_an_owner_that_has_changed_during_its_transaction() -> Result<()> {
    let tables = "CREATE ROLE alice; CREATE ROLE bob; CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO alice; \
         CREATE TABLE other (id int PRIMARY KEY); ALTER TABLE other OWNER TO bob";
    let Harness { server, .. } = &captured_with(tables, "").await?;
    let session = server.session("postgres").await?;
    let begin = "BEGIN; SET ROLE bob; ALTER TABLE other ADD a int; ALTER TABLE other ADD b int; \
         ALTER TABLE other ADD c int; SELECT 't'::regclass::text";
    session.sql(begin).await?;
    let reassign = "REASSIGN OWNED BY alice TO bob; DROP OWNED BY alice";
    server.sql(reassign).await?;
    session.sql("ALTER TABLE t ADD a int").await.map(drop)
}

/// The rollback changes no catalog, so only the node's own retry can publish the table.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_published_again_after_the_grant_in_its_way_rolls_back() -> Result<()> {
    let Harness { server, node, .. } =
        &captured_with("CREATE TABLE t (id int PRIMARY KEY)", "").await?;
    let open = server.session("postgres").await?;
    open.sql("BEGIN; GRANT SELECT ON ALL TABLES IN SCHEMA public TO public")
        .await?;
    server.sql("ALTER TABLE t DROP CONSTRAINT t_pkey").await?;
    node.until_source("shop", "a warning", |status| !status.warnings.is_empty())
        .await?;
    open.sql("ROLLBACK").await?;
    let published = "SELECT count(*) FROM pg_publication_tables WHERE tablename = 't'";
    server.until(published, "1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_owned_succeeds_while_the_node_changes_the_grants_of_the_role() -> Result<()> {
    let tables = "CREATE ROLE app; CREATE TABLE t (id int PRIMARY KEY); GRANT SELECT ON t TO app; CREATE ROLE backup";
    let Harness { server, node, .. } = &captured_with(tables, "").await?;
    node.run("source pause shop").await?;
    let sessions = "SELECT count(*) FROM pg_replication_slots WHERE active";
    server.until(sessions, "0").await?;
    server.sql("GRANT SELECT ON t TO backup").await?;
    let maintenance = server.session("postgres").await?;
    maintenance
        .sql("BEGIN; SELECT pgcapture.maintain('pgcapture_shop', false)")
        .await?;
    // Without the session's lock_timeout, the wait for the node would take 10 seconds.
    let impatient = server.session("postgres").await?;
    impatient
        .sql("SET lock_timeout = 1; SET statement_timeout = '9s'")
        .await?;
    impatient.sql("GRANT INSERT ON t TO app").await?;
    tokio::try_join!(
        server.sql("DROP OWNED BY app; DROP ROLE app"),
        commit_once_awaited(server, &maintenance)
    )?;
    let backup = dump_as(server, "backup").await?;
    assert!(backup.is_success(), "{}", backup.stderr);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_work_while_a_transaction_holds_the_publication_on_each_major() -> Result<()> {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE part PARTITION OF parted DEFAULT; \
         CREATE TABLE computed (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) STORED)";
    let harness = captured_with(tables, "").await?;
    let server = &harness.server;
    let open = server.session("postgres").await?;
    open.sql("BEGIN; CREATE TABLE held (id int PRIMARY KEY)")
        .await?;
    server
        .sql("ALTER TABLE parted DETACH PARTITION part")
        .await?;
    server
        .sql("ALTER TABLE computed REPLICA IDENTITY FULL; DELETE FROM computed")
        .await?;
    // The statement waits for the table's lock as it does without pgcapture, but not for the publication.
    let vacuum = server.session("postgres").await?;
    vacuum
        .sql("BEGIN; LOCK t IN SHARE UPDATE EXCLUSIVE MODE")
        .await?;
    let impatient = server
        .sql("SET lock_timeout = '200ms'; ALTER TABLE t SET UNLOGGED")
        .await;
    assert!(
        format!("{impatient:?}").contains("lock timeout"),
        "{impatient:?}"
    );
    tokio::try_join!(
        server.sql("ALTER TABLE t SET UNLOGGED"),
        commit_once_awaited(server, &vacuum)
    )?;
    let orphans = "SELECT count(*) FROM pg_depend WHERE classid = 'pg_publication_rel'::regclass \
                   AND objid NOT IN (SELECT oid FROM pg_publication_rel)";
    assert_eq!(server.value(orphans).await?, "0");
    open.sql("COMMIT").await?;
    let published =
        "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_publication_tables";
    server
        .until(published, "computed ddl_logs held part parted")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_native_subscription_to_all_tables_keeps_working() -> Result<()> {
    let table = "CREATE TABLE t (id int PRIMARY KEY)";
    let Harness { server, node, .. } = &with_tables(&format!(
        "{table}; CREATE PUBLICATION everything FOR ALL TABLES"
    ))
    .await?;
    let subscriber = Server::start().await?;
    subscriber.sql(table).await?;
    let url = server.url("postgres");
    subscriber
        .sql(&format!(
            "CREATE SUBSCRIPTION own CONNECTION '{url}' PUBLICATION everything"
        ))
        .await?;

    let added = node.run("source add shop --url $URL").await?;
    let output = added.stdout + &added.stderr;
    assert!(
        output.contains("\"everything\" is for all tables"),
        "{output}"
    );
    server
        .sql("CREATE INDEX ON t (id); INSERT INTO t VALUES (1)")
        .await?;
    subscriber.until("SELECT count(*) FROM t", "1").await?;

    let manual = include_str!("../../../docs/ddl.md");
    let tables = manual
        .split("```")
        .find_map(|block| block.strip_prefix("sql\n"));
    subscriber.sql(tables.unwrap()).await?;
    node.run("source ddl install shop").await?;
    server
        .until("SELECT count(*) FROM pgcapture.ddl_patterns", "1")
        .await?;
    server
        .sql("CREATE INDEX ON t (id); INSERT INTO t VALUES (2)")
        .await?;
    subscriber.until("SELECT count(*) FROM t", "2").await
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_a_statement_waits_for_no_table_that_it_does_not_lock_on_each_major() -> Result<()>
{
    let tables = "CREATE TABLE t (id int PRIMARY KEY DEFAULT 1 CHECK (id > 0)); CREATE INDEX i ON t (id) WHERE id > 1; \
         CREATE VIEW v AS TABLE t; CREATE TABLE u (id int PRIMARY KEY); CREATE POLICY p ON u USING (id IN (TABLE t))";
    let harness = captured_with(tables, "").await?;
    let open = harness.server.session("postgres").await?;
    open.sql("BEGIN; LOCK t").await?;
    // If recording waited for the lock, it would hit the lock timeout and the statement would not
    // be recorded.
    let statements = "SET lock_timeout = '1s'; ALTER VIEW v RENAME TO w; ALTER INDEX i RENAME TO j; ALTER TABLE u ADD n int";
    harness.server.sql(statements).await?;
    let numbers = "SELECT string_agg(statement::text, ' ' ORDER BY id) FROM pgcapture.ddl_logs";
    assert_eq!(harness.server.value(numbers).await?, "1 2 3");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_can_be_dropped_as_soon_as_it_has_lost_its_tables() -> Result<()> {
    let tables = "CREATE ROLE reader; CREATE ROLE former; CREATE ROLE app; CREATE ROLE strict_reader; \
                  CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO former; \
                  GRANT SELECT ON t TO reader, strict_reader, app";
    let harness = captured_with(tables, "").await?;
    for (role, statement) in [
        (
            "reader",
            "REVOKE SELECT ON ALL TABLES IN SCHEMA public FROM reader",
        ),
        (
            "strict_reader",
            "BEGIN ISOLATION LEVEL SERIALIZABLE; REVOKE SELECT ON t FROM strict_reader; COMMIT",
        ),
        ("former", "ALTER TABLE t OWNER TO app"),
        ("app", "DROP TABLE t"),
    ] {
        let may_read =
            format!("SELECT has_table_privilege('{role}', 'pgcapture.ddl_logs', 'SELECT')");
        assert_eq!(harness.server.value(&may_read).await?, "t");
        harness
            .server
            .sql(&format!("{statement}; DROP ROLE {role}"))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rarer_statements_work_on_each_major() -> Result<()> {
    let tables = "CREATE ROLE app; CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO app";
    let harness = captured_with(tables, "").await?;
    let server = &harness.server;
    let may_read = "SELECT has_table_privilege('app', 'pgcapture.ddl_logs', 'SELECT')";
    assert_eq!(server.value(may_read).await?, "t");
    server
        .sql("SET ROLE app; DROP OWNED BY app; RESET ROLE; DROP ROLE app")
        .await?;

    let early = server.session("postgres").await?;
    early
        .sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await?;
    server
        .sql("CREATE TABLE late (id int PRIMARY KEY, v int)")
        .await?;
    early
        .sql("ALTER TABLE late DROP CONSTRAINT late_pkey; DELETE FROM late; COMMIT")
        .await?;
    server
        .sql("CREATE TABLE before (id int PRIMARY KEY)")
        .await?;
    early
        .sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await?;
    server.sql("ALTER TABLE before RENAME TO after").await?;
    early
        .sql("ALTER TABLE after DROP CONSTRAINT before_pkey; DELETE FROM after; COMMIT")
        .await?;

    if server.major() >= 18 {
        server.sql("CREATE TABLE computed (id int PRIMARY KEY, g int GENERATED ALWAYS AS (id) VIRTUAL)").await?;
        server
            .sql("CREATE TABLE computed_child (PRIMARY KEY (id)) INHERITS (computed)")
            .await?;
        server
            .sql("ALTER TABLE computed ALTER g SET EXPRESSION AS (id * 2)")
            .await?;
        let published = "SELECT count(*) FROM pg_publication_tables WHERE tablename ~ 'computed'";
        assert_eq!(server.value(published).await?, "2");
    }
    assert!(!server.log().contains("WARNING:"), "{}", server.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_that_lose_their_backup_are_named_with_advice_that_works() -> Result<()> {
    let tables = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY); \
         CREATE ROLE of_a; CREATE ROLE of_b; CREATE ROLE of_both; GRANT SELECT ON a TO of_a, of_both; \
         GRANT SELECT ON b TO of_b, of_both; CREATE ROLE nightly LOGIN IN ROLE of_a, of_b; \
         CREATE ROLE hourly LOGIN IN ROLE of_both; CREATE ROLE analyst LOGIN IN ROLE of_a";
    let Harness { server, node, .. } = &with_tables(tables).await?;
    node.run("source add shop --url $URL # pg_dump fails for these roles: nightly")
        .await?;
    assert!(dump_as(server, "hourly").await?.is_success());
    assert!(!dump_as(server, "nightly").await?.is_success());
    let url = server.url("postgres");
    let without_ours = [
        "--role",
        "nightly",
        "--exclude-schema",
        "pgcapture",
        "-d",
        &url,
    ];
    assert!(run(server, "pg_dump", &without_ours).await?.is_success());
    server.sql("GRANT pg_read_all_data TO nightly").await?;
    assert!(dump_as(server, "nightly").await?.is_success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_identity_of_a_partitioned_table_locks_no_partition() -> Result<()> {
    let tables = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id)";
    let Harness { server, node, .. } = &captured_with(tables, "").await?;
    let open = server.session("postgres").await?;
    open.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    // The event triggers of the open transaction will inspect this partition, which is created after it began.
    server
        .sql("CREATE TABLE part PARTITION OF p DEFAULT")
        .await?;
    open.sql("ALTER TABLE p REPLICA IDENTITY NOTHING").await?;
    server
        .sql("BEGIN; LOCK part IN ACCESS SHARE MODE NOWAIT; COMMIT")
        .await?;
    open.sql("DELETE FROM p; COMMIT").await?;
    let loses_key = "CREATE TABLE q (id int PRIMARY KEY) PARTITION BY LIST (id); \
         ALTER TABLE q REPLICA IDENTITY NOTHING; ALTER TABLE q DROP CONSTRAINT q_pkey";
    server.sql(loses_key).await?;
    node.run("source rm shop --yes").await?;
    for table in ["p", "q"] {
        let identity = format!("SELECT relreplident FROM pg_class WHERE relname = '{table}'");
        assert_eq!(server.value(&identity).await?, "n", "{table}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sessions_settings_do_not_disturb_the_triggers() -> Result<()> {
    let harness = captured_with("CREATE TABLE t (id int CONSTRAINT k PRIMARY KEY)", "").await?;
    let session = harness.server.session("postgres").await?;
    session.sql("SET quote_all_identifiers = on").await?;
    if harness.server.major() < 19 {
        session.sql("SET standard_conforming_strings = off").await?;
    }
    session.sql("ALTER TABLE t DROP CONSTRAINT k").await?;
    let own = "SELECT query FROM pgcapture.ddl_logs WHERE role IS NULL AND tags <> '{NOTICE}'";
    assert_eq!(
        session.value(own).await?,
        "ALTER TABLE ONLY public.t REPLICA IDENTITY FULL"
    );
    let log = harness.server.log();
    assert!(!log.contains("WARNING:"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn set_logged_publishes_a_table_that_is_older_than_the_source() -> Result<()> {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); CREATE UNLOGGED TABLE older (id int PRIMARY KEY); \
         CREATE UNLOGGED TABLE filled (id int PRIMARY KEY); INSERT INTO filled VALUES (1)";
    let Harness { server, node, .. } = &captured_with(tables, "").await?;
    node.run("source pause shop").await?;
    server.sql("ALTER TABLE older SET LOGGED").await?;
    let published = "SELECT count(*) FROM pg_publication_tables WHERE tablename <> 't' AND schemaname = 'public'";
    assert_eq!(server.value(published).await?, "1");

    server.sql("ALTER TABLE filled SET LOGGED").await?;
    node.run("source resume shop").await?;
    server.until(published, "2").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_drop_of_the_identity_index_leaves_the_table_writable() -> Result<()> {
    let tables = "CREATE TABLE t (id int NOT NULL); CREATE UNIQUE INDEX i ON t (id); \
         ALTER TABLE t REPLICA IDENTITY USING INDEX i";
    let Harness { server, .. } = &captured_with(tables, "").await?;
    let (reader, dropper) = (
        server.session("postgres").await?,
        server.session("postgres").await?,
    );
    reader.sql("BEGIN; TABLE t").await?;
    dropper.sql("SET lock_timeout = 100").await?;
    assert!(dropper.sql("DROP INDEX CONCURRENTLY i").await.is_err());
    reader.sql("COMMIT").await?;
    server
        .until("SELECT relreplident FROM pg_class WHERE relname = 't'", "f")
        .await?;
    server.sql("DELETE FROM t").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_with_default_privileges_can_be_dropped_after_a_crash() -> Result<()> {
    let tables = "CREATE ROLE app; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app; CREATE TABLE t (id int PRIMARY KEY)";
    let mut harness = captured_with(tables, "").await?;
    let server = &mut harness.server;
    server.restart(Stop::Immediate).await?;
    let is_known = "SELECT bool_or(name = 'app') FROM pgcapture.ddl_state WHERE kind = 'reader'";
    server.until(is_known, "t").await?;
    let retire = "ALTER DEFAULT PRIVILEGES REVOKE ALL ON TABLES FROM app; REVOKE ALL ON t FROM app; DROP ROLE app";
    server.sql(retire).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_grants_do_not_grow_the_state() -> Result<()> {
    let Harness { server, .. } =
        &captured_with("CREATE ROLE app; CREATE TABLE t (id int PRIMARY KEY)", "").await?;
    let session = server.session("postgres").await?;
    session
        .sql(&format!(
            "BEGIN; {}",
            "GRANT SELECT ON t TO app; ".repeat(3)
        ))
        .await?;
    let rows = "SELECT count(*) FROM pgcapture.ddl_state WHERE name = 'app'";
    assert_eq!(session.value(rows).await?, "1");
    Ok(())
}
