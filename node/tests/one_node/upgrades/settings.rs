//! Settings, privileges and sessions outside the schema that affect an upgrade.

use pgcapture_harness::{Result, Server};

use super::{
    complete::{servers, url_as},
    same_effect::{assert_equal_after, upgrading},
};
use crate::T;

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_names_differing_defaults_extra_access_and_roles_that_ignore_the_fence()
-> Result<()> {
    let settings = [
        ("datestyle", "dmy"),
        ("lock_timeout", "10min"),
        ("default_statistics_target", "200"),
    ];
    let new = Server::setup().newer().setting("random_page_cost", "1.1");
    let (harness, new) = servers(Server::setup().settings(&settings), new).await?;
    new.sql(
        "CREATE ROLE pgcapture_stand_ins; CREATE ROLE pgcapture_as_app IN ROLE pgcapture_stand_ins",
    )
    .await?;
    let extension = "CREATE ROLE app LOGIN; CREATE EXTENSION citext; CREATE TABLE member (id int PRIMARY KEY); \
                     ALTER EXTENSION citext ADD TABLE member";
    harness.captures(extension, "").await?;
    let changes =
        "CREATE INDEX mine ON member (id); ALTER ROLE app SET default_transaction_read_only = off";
    harness.server.sql(changes).await?;
    let extras = "ALTER TABLE member RENAME TO configuration; \
                  UPDATE pg_extension SET extconfig = ARRAY['configuration'::regclass] WHERE extname = 'citext'; \
                  GRANT pg_monitor TO app; ALTER DATABASE postgres SET work_mem = '9MB'";
    new.sql(&format!("{extension}; {extras}")).await?;
    let plan = "upgrade plan shop --to $NEW # 3: 1 check(s) failed";
    let report = harness.node.run(plan).await?.stdout;
    for finding in [
        "ALTER ROLE app RESET default_transaction_read_only",
        "DateStyle from ISO, DMY to ISO, MDY",
        "lock_timeout from 10min to 0",
        "will change: default_statistics_target from 200 to 100, random_page_cost from 4 to 1.1\n",
        "only in the other database: setting work_mem",
        "only on the other server: membership of app in pg_monitor",
        "must repeat in the other database: index public.mine",
    ] {
        assert!(report.contains(finding), "{finding}: {report}");
    }
    assert!(!report.contains("pgcapture_as_app"), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_names_the_missing_grants_and_options_of_a_tablespace() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    for server in [&harness.server, &new] {
        let session = server.session("postgres").await?;
        session
            .sql("CREATE ROLE app; SET allow_in_place_tablespaces = on")
            .await?;
        session.sql("CREATE TABLESPACE fast LOCATION ''").await?;
    }
    let statements =
        "ALTER TABLESPACE fast SET (random_page_cost=1.1); GRANT CREATE ON TABLESPACE fast TO app;";
    harness.captures(&format!("{statements} {T}"), "").await?;
    let plan = "upgrade plan shop --to $NEW";
    let report = harness.node.run(plan).await?.stdout;
    let advice = format!("BEGIN READ WRITE; {statements} COMMIT;");
    assert!(report.contains(&advice), "{report}");
    new.sql(&advice).await?;
    let report = harness.node.run(plan).await?.stdout;
    assert!(!report.contains("tablespace"), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_rejects_a_server_that_would_stay_read_only() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.captures(crate::T, "").await?;
    harness
        .server
        .sql("ALTER DATABASE postgres IS_TEMPLATE true")
        .await?;
    new.sql("ALTER SYSTEM SET default_transaction_read_only = on")
        .await?;
    new.sql("SELECT pg_reload_conf()").await?;
    new.until("SHOW default_transaction_read_only", "on")
        .await?;
    let plan = "upgrade plan shop --to $NEW # 3: 1 check(s) failed";
    let report = harness.node.run(plan).await?.stdout;
    for finding in ["would stay read-only", "IS_TEMPLATE"] {
        assert!(report.contains(finding), "{finding}: {report}");
    }

    new.sql(
        "BEGIN READ WRITE; ALTER DATABASE postgres SET default_transaction_read_only = off; COMMIT",
    )
    .await?;
    let report = harness.node.run(plan).await?.stdout;
    assert!(report.contains("would apply after"), "{report}");

    // A server-wide read-only setting must also be found after the new database is fenced, which hides the setting.
    new.sql("ALTER SYSTEM RESET default_transaction_read_only")
        .await?;
    new.sql("SELECT pg_reload_conf(); ALTER DATABASE postgres RESET ALL")
        .await?;
    new.until("SHOW default_transaction_read_only", "off")
        .await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    let admin = new.session("template1").await?;
    admin
        .sql("ALTER SYSTEM SET default_transaction_read_only = on")
        .await?;
    admin.sql("SELECT pg_reload_conf()").await?;
    harness
        .node
        .run("upgrade cutover shop # 1: would stay read-only")
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_partition_is_fenced_and_a_long_reader_postpones_finish() -> Result<()> {
    let (harness, _new) = servers(Server::setup(), Server::setup().newer()).await?;
    let (old, node) = (&harness.server, &harness.node);
    let schema = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); GRANT INSERT ON p TO PUBLIC; \
                  REVOKE SELECT ON pg_db_role_setting FROM PUBLIC";
    harness.captures(schema, "").await?;
    node.run("upgrade start shop --to $NEW").await?;

    // The fence waits for this transaction, after the triggers were installed.
    let holder = old.session("template1").await?;
    holder
        .sql("BEGIN; ALTER DATABASE postgres SET work_mem = '5MB'")
        .await?;
    let cutover = node.start("upgrade cutover shop --no-verify --max-downtime 60s")?;
    cutover.until_output("catch up").await?;
    old.sql("CREATE TABLE late PARTITION OF p DEFAULT").await?;
    old.sql("SET LOCAL ROLE pg_monitor; INSERT INTO p VALUES (1)")
        .await?;
    holder.sql("ROLLBACK").await?;
    node.run("upgrade status shop --until done # cutover, done")
        .await?;
    let write = old.sql("BEGIN READ WRITE; DELETE FROM late; COMMIT").await;
    assert!(
        format!("{write:?}").contains("takes no writes"),
        "{write:?}"
    );

    let reader = old.session("postgres").await?;
    reader.sql("BEGIN; TABLE late").await?;
    node.run("upgrade finish shop --yes # 7: holds a lock on public.late")
        .await?;
    reader.sql("COMMIT").await?;
    node.run("upgrade finish shop --yes").await?;
    assert_eq!(old.value("SELECT to_regnamespace('pgcapture')").await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_an_upgrade_fails_while_a_keyless_table_is_locked() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup()).await?;
    let schema = format!("{}; CREATE TABLE k (n int)", crate::T);
    harness.captures(&schema, "").await?;
    let node = &harness.node;
    node.run("upgrade start shop --to $NEW --replica-identity-full")
        .await?;
    for server in [&new, &harness.server] {
        let reader = server.session("postgres").await?;
        reader.sql("BEGIN; TABLE k").await?;
        node.run("upgrade finish shop --yes # 7: holds a lock on public.k")
            .await?;
        reader.sql("COMMIT").await?;
    }
    node.run("upgrade finish shop --yes").await?;
    assert_eq!(new.value("SELECT to_regnamespace('pgcapture')").await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_plpgsql_checks_do_not_prevent_ddl_capture_or_replay() -> Result<()> {
    let strict = || Server::setup().setting("plpgsql.extra_errors", "all");
    let (harness, new) = servers(strict(), strict().newer()).await?;
    harness.captures(crate::T, "--ddl require").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    let migration = "CREATE TABLE late (id int PRIMARY KEY); INSERT INTO late VALUES (1); ALTER TABLE late ADD n int DEFAULT 2";
    harness.server.sql(migration).await?;
    assert_equal_after("cutover", &harness, &new, "SELECT n FROM late").await
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_that_are_superusers_on_only_one_server_are_named_and_get_no_members() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup()).await?;
    let roles = "CREATE ROLE rising; CREATE ROLE web IN ROLE rising; CREATE ROLE falling SUPERUSER";
    harness.captures(&format!("{T}; {roles}"), "").await?;
    new.sql("CREATE ROLE rising SUPERUSER; CREATE ROLE falling")
        .await?;
    let port = new.port();
    let rising = format!("rising is a superuser only on the server 127.0.0.1:{port}");
    let commands = format!(
        "upgrade plan shop --to $NEW # PGC-I19 … {rising} … ALTER ROLE falling NOSUPERUSER
         upgrade start shop --to $NEW --copy-roles # 3: PGC-I19 … members would gain privileges: {rising}"
    );
    harness.node.run(&commands).await?;
    assert_eq!(new.value("SELECT to_regrole('web')").await?, "");

    // `--copy-roles` must not copy `pgcapture.replay_as_superuser`: each server's administrator decides whom to trust.
    let trusted = "CREATE ROLE dba SUPERUSER; ALTER ROLE dba SET pgcapture.replay_as_superuser = on; ALTER ROLE dba SET jit = off";
    harness.server.sql(trusted).await?;
    new.sql("ALTER ROLE rising NOSUPERUSER").await?;
    harness
        .node
        .run("upgrade start shop --to $NEW --copy-roles")
        .await?;
    let settings = "SELECT rolconfig FROM pg_roles WHERE rolname = 'dba'";
    assert_eq!(new.value(settings).await?, "{jit=off}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_rolled_back_and_finished_with_the_event_triggers_of_an_administrator()
-> Result<()> {
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (mut harness, new) = servers(setup.clone(), setup).await?;
    let keeper = "CREATE ROLE keeper LOGIN REPLICATION IN ROLE pg_signal_backend; \
         GRANT SET ON PARAMETER session_replication_role TO keeper; ALTER DATABASE postgres OWNER TO keeper";
    harness.server.sql(keeper).await?;
    new.sql(keeper).await?;
    harness.node.set("URL", &url_as("keeper", &harness.server));
    harness
        .captures(&format!("SET ROLE keeper; {T}"), "")
        .await?;
    let (old, node) = (&harness.server, &harness.node);
    old.sql(&node.run("source ddl install shop --print").await?.stdout)
        .await?;
    old.sql("GRANT CREATE ON SCHEMA pgcapture TO keeper; ALTER TABLE pgcapture.ddl_logs OWNER TO keeper")
        .await?;
    node.run("upgrade start shop --to $NEW").await?;
    let rows = "SELECT count(*) FROM t";
    assert_equal_after("cutover", &harness, &new, rows).await?;
    new.sql("SET ROLE keeper; INSERT INTO t VALUES (1); CREATE TABLE keyless (v int); RESET ROLE")
        .await?;
    // The new server's login is a superuser, whose own DDL the old server's login could not replay.
    node.run("upgrade start shop --to $NEW --replica-identity-full")
        .await?;
    assert_equal_after("rollback", &harness, &new, rows).await?;
    assert_equal_after("cutover", &harness, &new, rows).await?;

    node.run("upgrade finish shop --yes # PGC-U10 … source ddl remove shop --print")
        .await?;
    let fences = "SELECT count(*) FROM pg_trigger WHERE tgrelid = 't'::regclass";
    assert_eq!(old.value(fences).await?, "0");
    old.sql(
        "BEGIN READ WRITE; ALTER DATABASE postgres RESET default_transaction_read_only; COMMIT",
    )
    .await?;
    let session = old.session("postgres").await?;
    session
        .sql(&node.run("source ddl remove shop --print").await?.stdout)
        .await?;
    assert_eq!(old.value("SELECT to_regnamespace('pgcapture')").await?, "");
    Ok(())
}

/// From PostgreSQL 16 on, `ALTER ROLE` does not change whether existing memberships inherit.
#[tokio::test(flavor = "multi_thread")]
async fn memberships_that_inherit_on_only_one_server_are_reported() -> Result<()> {
    let Some(old) = Server::setup().with_major(..16)? else {
        return Ok(());
    };
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    let roles = "CREATE ROLE ro; CREATE ROLE gains NOINHERIT IN ROLE ro; CREATE ROLE loses IN ROLE ro; \
         CREATE ROLE same NOINHERIT IN ROLE ro";
    harness.captures(&format!("{roles}; {T}"), "").await?;
    let (plan, node) = ("upgrade plan shop --to $NEW", &harness.node);
    node.run("upgrade start shop --to $NEW --copy-roles")
        .await?;
    for server in [&harness.server, &new] {
        let alter =
            "BEGIN READ WRITE; ALTER ROLE gains INHERIT; ALTER ROLE loses NOINHERIT; COMMIT";
        server.sql(alter).await?;
    }
    let report = node.run(plan).await?.stdout;
    for (role, is_reported) in [("gains", true), ("loses", true), ("same", false)] {
        let finding = format!("INHERIT FALSE of {role} in ro");
        assert_eq!(report.contains(&finding), is_reported, "{role}: {report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn memberships_that_allow_set_role_on_only_one_server_are_reported() -> Result<()> {
    let Some(old) = Server::setup().with_major(16..)? else {
        return Ok(());
    };
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    let roles = "CREATE ROLE ro; CREATE ROLE gains; CREATE ROLE loses IN ROLE ro; CREATE ROLE same; \
         GRANT ro TO gains, same WITH SET FALSE";
    harness.captures(&format!("{roles}; {T}"), "").await?;
    let node = &harness.node;
    node.run("upgrade start shop --to $NEW --copy-roles")
        .await?;
    let alter = "BEGIN READ WRITE; GRANT ro TO gains WITH SET TRUE; GRANT ro TO loses WITH SET FALSE; COMMIT";
    new.sql(alter).await?;
    let report = node.run("upgrade plan shop --to $NEW").await?.stdout;
    for (role, is_reported) in [("gains", true), ("loses", true), ("same", false)] {
        let finding = format!("SET FALSE of {role} in ro");
        assert_eq!(report.contains(&finding), is_reported, "{role}: {report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copying_roles_resumes_a_replica_that_has_halted_at_a_new_role() -> Result<()> {
    let (harness, new) = upgrading(T).await?;
    let grant = "CREATE ROLE carol; GRANT SELECT ON t TO carol";
    harness.server.sql(grant).await?;
    let node = &harness.node;
    node.until("replica show shop-upgrade", |it| it["state"] == "halted")
        .await?;
    node.run("upgrade start shop --to $NEW --copy-roles")
        .await?;
    let may_read = "SELECT has_table_privilege('carol', 't', 'SELECT')";
    new.until(may_read, "t").await
}
