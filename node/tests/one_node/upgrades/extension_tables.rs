//! The tables and sequences of an extension, which `CREATE EXTENSION` creates with their constraints and triggers.

use std::fs;

use pgcapture_harness::{Harness, Result, Server};

use super::{
    LONG_DOWNTIME,
    complete::{servers, url_as},
    same_effect::assert_equal_after,
};

/// The setting `test.broken` makes the copy of `parents` fail.
const SCRIPT: &str = "
    CREATE TABLE parents (id serial PRIMARY KEY CHECK (current_setting('test.broken', true) IS NULL));
    CREATE TABLE children (parent int REFERENCES parents, n int);
    CREATE FUNCTION increment() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.n := NEW.n + 1; RETURN NEW; END';
    CREATE TRIGGER increment BEFORE INSERT ON children FOR EACH ROW EXECUTE FUNCTION increment();
    SELECT pg_extension_config_dump('parents', ''); SELECT pg_extension_config_dump('children', '');";

const FILLED: &str = "CREATE EXTENSION family; INSERT INTO parents DEFAULT VALUES; INSERT INTO children VALUES (1, 0)";

/// Starts two servers that offer the trusted extension `family`.
async fn offering(script: &str) -> Result<Option<(Harness, Server)>> {
    // Older servers find extensions only in their installation directory.
    let setup = || Server::setup().with_major(18..);
    let (Some(old), Some(new)) = (setup()?, setup()?) else {
        return Ok(None);
    };
    let (harness, new) = servers(old, new).await?;
    for server in [&harness.server, &new] {
        let share = server.data().join("share");
        let folder = share.join("extension");
        fs::create_dir_all(&folder)?;
        fs::write(
            folder.join("family.control"),
            "default_version = '1'\ntrusted = true\n",
        )?;
        fs::write(folder.join("family--1.sql"), script)?;
        let path = format!(
            "ALTER ROLE ALL SET extension_control_path = '{}:$system'",
            share.display()
        );
        server.sql(&path).await?;
    }
    Ok(Some((harness, new)))
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_copied_unchanged_and_stay_writable_and_alterations_are_named() -> Result<()> {
    let Some((harness, new)) = offering(SCRIPT).await? else {
        return Ok(());
    };
    harness.captures(FILLED, "").await?;
    let options = "shop --to $NEW --replica-identity-full";
    let report = harness
        .node
        .run(&format!("upgrade plan {options}"))
        .await?
        .stdout;
    assert!(!report.contains("PGC-U11"), "{report}");

    let alterations = "ALTER TABLE parents ENABLE ROW LEVEL SECURITY, OWNER TO pg_monitor; \
         ALTER SEQUENCE parents_id_seq INCREMENT 10; ALTER TABLE children ALTER n SET DEFAULT 5, ALTER n SET NOT NULL, \
         OWNER TO pg_monitor";
    harness.server.sql(alterations).await?;
    let commands = format!(
        "upgrade plan {options} # default value for column n … children.n integer NOT NULL … owner pg_monitor of parents … \
         row security of parents … parents_id_seq INCREMENT 10
         upgrade start {options}
         upgrade rehearse shop {LONG_DOWNTIME} # row security of parents"
    );
    harness.node.run(&commands).await?;
    assert_equal_after("cutover", &harness, &new, "SELECT n FROM children").await?;
    new.sql("UPDATE children SET n = 7").await?;
    assert_equal_after("rollback", &harness, &new, "SELECT n FROM children").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_copy_does_not_conflict_with_the_extension_that_it_has_created() -> Result<()> {
    let Some((mut harness, new)) = offering(SCRIPT).await? else {
        return Ok(());
    };
    harness.captures(FILLED, "").await?;
    for (name, option) in [("whole", "--whole-schema"), ("part", "")] {
        new.sql(&format!("CREATE DATABASE {name}")).await?;
        new.sql(&format!("ALTER DATABASE {name} SET test.broken = on"))
            .await?;
        harness.node.set("NEW", &new.url(name));
        let (node, show) = (&harness.node, format!("replica show {name}"));
        node.run(&format!(
            "replica add {name} --source shop --follow --url $NEW --detach {option}"
        ))
        .await?;
        let status = node
            .until(&show, |it| {
                it["trouble"].to_string().contains("parents_check")
            })
            .await?;
        assert!(!status.to_string().contains("Failing row"), "{status}");
        // A new table keeps the initial copy from resuming. The copy must start over and drop the extension.
        harness
            .server
            .sql(&format!("CREATE TABLE {name} (id int PRIMARY KEY)"))
            .await?;
        new.sql(&format!("ALTER DATABASE {name} RESET ALL")).await?;
        node.until(&show, |it| it["state"] == "following").await?;
        node.run(&format!(
            "replica verify {name} --tables parents # all equal"
        ))
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sequence_that_the_role_could_not_set_fails_the_plan() -> Result<()> {
    let Some((mut harness, new)) = offering("CREATE SEQUENCE numbers").await? else {
        return Ok(());
    };
    let keeper = "CREATE ROLE keeper LOGIN REPLICATION IN ROLE pg_signal_backend; \
         GRANT SET ON PARAMETER session_replication_role TO keeper; ALTER DATABASE postgres OWNER TO keeper";
    for (name, server) in [("URL", &harness.server), ("NEW", &new)] {
        server.sql(keeper).await?;
        harness.node.set(name, &url_as("keeper", server));
    }
    let install = "CREATE EXTENSION family; GRANT ALL ON numbers TO keeper";
    let table = "SET ROLE keeper; CREATE TABLE t (id int PRIMARY KEY DEFAULT nextval('numbers')); INSERT INTO t DEFAULT VALUES";
    harness.captures(&format!("{install}; {table}"), "").await?;
    harness
        .node
        .run("upgrade start shop --to $NEW # 3: PGC-U13 … could not set … numbers")
        .await?;
    new.sql(install).await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    assert_equal_after("cutover", &harness, &new, "SELECT last_value FROM numbers").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tables_of_an_extension_are_copied_before_the_rows_that_need_them() -> Result<()> {
    let script = "CREATE TABLE units (id int PRIMARY KEY); SELECT pg_extension_config_dump('units', ''); \
         CREATE FUNCTION is_unit(int) RETURNS bool LANGUAGE sql AS 'SELECT EXISTS (SELECT FROM public.units WHERE id = $1)'";
    let Some((harness, new)) = offering(script).await? else {
        return Ok(());
    };
    let schema = "CREATE EXTENSION family; INSERT INTO units SELECT generate_series(1, 50000); \
         CREATE TABLE t (id int PRIMARY KEY CHECK (is_unit(id))); INSERT INTO t VALUES (1)";
    harness.captures(schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    assert_equal_after("cutover", &harness, &new, "TABLE t").await
}
