//! Upgrades in which pgcapture's role is not a superuser, as on a managed service.

use pgcapture_harness::{Harness, Result, Server};

use super::complete::{LONG_DOWNTIME, dump_as, servers, url_as};

const ROLES: &str = "CREATE ROLE own; CREATE ROLE app; CREATE ROLE other; CREATE ROLE backup LOGIN; \
     CREATE ROLE keeper LOGIN REPLICATION IN ROLE pg_signal_backend, own, app; \
     GRANT SET ON PARAMETER session_replication_role TO keeper; ALTER DATABASE postgres OWNER TO keeper; \
     GRANT CREATE ON DATABASE postgres TO own";

const SCHEMA: &str = "CREATE SCHEMA s AUTHORIZATION own; SET ROLE own; CREATE TABLE s.t (id int PRIMARY KEY); RESET ROLE";

/// Captures `schema` without DDL. Before PostgreSQL 15, only a superuser may set `session_replication_role`.
async fn managed(schema: &str) -> Result<Option<(Harness, Server)>> {
    let Some(old) = Server::setup().with_major(15..)? else {
        return Ok(None);
    };
    let (mut harness, new) = servers(old, Server::setup().newer()).await?;
    for (name, server) in [("URL", &harness.server), ("NEW", &new)] {
        server.sql(ROLES).await?;
        harness.node.set(name, &url_as("keeper", server));
    }
    let schema = format!("{SCHEMA}; {schema}");
    harness
        .captures(&schema, "--tables '*.*' --ddl off")
        .await?;
    Ok(Some((harness, new)))
}

#[tokio::test(flavor = "multi_thread")]
async fn owners_and_grantors_are_restored_and_backups_keep_working() -> Result<()> {
    let schema = "ALTER SCHEMA public OWNER TO postgres; GRANT ALL ON SCHEMA public TO public; \
         GRANT USAGE ON SCHEMA s TO app, backup; \
         CREATE TABLE s.keyless (id int, v int); ALTER TABLE s.keyless OWNER TO app; \
         CREATE STATISTICS s.x ON id, v FROM s.keyless; ALTER STATISTICS s.x OWNER TO app; \
         GRANT SELECT ON s.keyless TO backup; GRANT SELECT ON s.t TO app WITH GRANT OPTION; \
         SET ROLE app; GRANT SELECT ON s.t TO backup; SET ROLE own; CREATE EXTENSION ltree SCHEMA s";
    let Some((harness, new)) = managed(schema).await? else {
        return Ok(());
    };
    new.sql("ALTER SCHEMA public OWNER TO postgres; GRANT ALL ON SCHEMA public TO public")
        .await?;
    let commands = format!(
        "upgrade plan shop --to $NEW --replica-identity-full # ltree of role own … accepted the schema
         upgrade start shop --to $NEW --replica-identity-full
         upgrade cutover shop {LONG_DOWNTIME} # cutover, done"
    );
    harness.node.run(&commands).await?;
    let rights = "SELECT concat(has_schema_privilege('app', 's', 'CREATE'), ' ', relacl::text ~ 'backup=r/app') \
         FROM pg_class WHERE oid = 's.t'::regclass";
    assert_eq!(new.value(rights).await?, "f t");
    dump_as("backup", &new).await?;
    let rollback = format!("upgrade rollback shop {LONG_DOWNTIME}");
    harness.node.run(&rollback).await?;
    dump_as("backup", &harness.server).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_extension_and_a_role_that_was_created_by_hand_are_accepted() -> Result<()>
{
    let prepare = "CREATE SCHEMA ext; COMMENT ON SCHEMA ext IS 'shared'; CREATE EXTENSION pg_buffercache SCHEMA ext; ALTER ROLE keeper CREATEROLE; \
         SET ROLE keeper; CREATE ROLE manual; RESET ROLE";
    let grant = "GRANT SELECT ON ext.pg_buffercache TO backup";
    let schema = format!(
        "{prepare}; GRANT manual TO keeper WITH ADMIN OPTION; CREATE SCHEMA m AUTHORIZATION manual"
    );
    let Some((harness, new)) = managed(&schema).await? else {
        return Ok(());
    };
    // pgcapture's role needs some privilege on an object. Otherwise its GRANT on that object fails with an error.
    let readable = "GRANT USAGE ON SCHEMA ext TO PUBLIC; GRANT pg_monitor TO keeper";
    new.sql(&format!("{prepare}; {readable}")).await?;
    harness.server.sql(&format!("{readable}; {grant}")).await?;
    let plan = "upgrade plan shop --to $NEW --copy-roles --timeout 2m # 3: 1 check(s) failed";
    let report = harness.node.run(plan).await?.stdout;
    assert!(
        report.contains("would differ: grants of relation ext.pg_buffercache"),
        "{report}"
    );

    new.sql(grant).await?;
    let commands = format!(
        "upgrade start shop --to $NEW --copy-roles
         upgrade cutover shop {LONG_DOWNTIME} # no password on the other server: backup"
    );
    harness.node.run(&commands).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_names_the_privileges_that_an_owner_has_revoked_from_itself() -> Result<()> {
    let schema = "REVOKE UPDATE, TRUNCATE, TRIGGER ON s.t FROM own";
    let Some((harness, _new)) = managed(schema).await? else {
        return Ok(());
    };
    let (old, node) = (&harness.server, &harness.node);
    let plan = "upgrade plan shop --to $NEW # 3: 1 check(s) failed";
    // No role has TRUNCATE on the table, so the applier does not need that privilege.
    let report = node.run(plan).await?.stdout;
    assert!(
        report.contains("lacks in the source: TRIGGER and UPDATE on s.t"),
        "{report}"
    );
    old.sql("GRANT ALL ON s.t TO other; GRANT other TO keeper")
        .await?;
    let report = node.run(plan).await?.stdout;
    assert!(
        report.contains("in the new database: TRIGGER and TRUNCATE and UPDATE on s.t"),
        "{report}"
    );
    old.sql("GRANT ALL ON s.t TO own").await?;
    node.run("upgrade plan shop --to $NEW").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_role_is_copied_if_the_copy_would_still_lack_a_membership() -> Result<()> {
    let creator = "ALTER ROLE keeper CREATEROLE";
    let schema =
        format!("{creator}; CREATE ROLE reporting; CREATE SCHEMA empty AUTHORIZATION reporting");
    let Some((harness, new)) = managed(&schema).await? else {
        return Ok(());
    };
    new.sql(creator).await?;
    let start = "upgrade start shop --to $NEW --copy-roles # 3: a member of reporting … nothing was changed";
    harness.node.run(start).await?;
    assert_eq!(new.value("SELECT to_regrole('reporting')").await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_names_a_role_whose_ddl_cannot_be_replayed() -> Result<()> {
    let deploy = "CREATE ROLE deploy LOGIN IN ROLE own";
    let Some((harness, new)) = managed(&format!("{deploy}; GRANT deploy TO keeper")).await? else {
        return Ok(());
    };
    new.sql(deploy).await?;
    let plan = "upgrade plan shop --to $NEW # role on both servers: deploy";
    harness.node.run(plan).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_needs_no_temp_for_authors_and_ignores_default_privileges() -> Result<()> {
    let Some(old) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (mut harness, new) = servers(old, Server::setup().newer()).await?;
    harness.server.sql(ROLES).await?;
    let hardening = "REVOKE TEMP ON DATABASE postgres FROM PUBLIC; ALTER DEFAULT PRIVILEGES FOR ROLE keeper GRANT ALL ON TABLES TO other; \
         ALTER DEFAULT PRIVILEGES FOR ROLE keeper GRANT ALL ON SCHEMAS TO other";
    new.sql(&format!("{ROLES}; {hardening}")).await?;
    harness.captures(SCHEMA, "--tables '*.*'").await?;
    harness.node.set("NEW", &url_as("keeper", &new));
    let add = "replica add r1 --source shop --follow --whole-schema --url $NEW";
    harness.node.run(add).await?;
    let migration =
        "SET ROLE own; ALTER TABLE s.t ADD v int; INSERT INTO s.t VALUES (1, 2); RESET ROLE";
    harness.server.sql(migration).await?;
    new.until("SELECT t::text FROM s.t t", "(1,2)").await?;
    let rights = "SELECT concat(has_database_privilege('own', 'postgres', 'TEMP'), bool_or(has_table_privilege('other', oid, 'INSERT'))) \
         FROM pg_class WHERE relnamespace = 'pgcapture'::regnamespace AND relkind = 'r'";
    assert_eq!(new.value(rights).await?, "ff");
    let may_create = "SELECT has_schema_privilege('other', 'pgcapture', 'CREATE')::text";
    assert_eq!(new.value(may_create).await?, "false");

    // Release 0.2 left the grants from default privileges. An administrator's grant to another role must stay.
    harness.node.run("replica pause r1").await?;
    new.sql("GRANT ALL ON pgcapture.sources TO other, own; GRANT ALL ON SCHEMA pgcapture TO other")
        .await?;
    harness.node.run("replica resume r1").await?;
    new.until(may_create, "false").await?;
    assert_eq!(new.value(rights).await?, "ff");
    let kept = "SELECT concat(has_table_privilege('other', 'pgcapture.sources', 'SELECT'), \
         has_table_privilege('own', 'pgcapture.sources', 'INSERT'))";
    assert_eq!(new.value(kept).await?, "tt");
    let logged = "pgcapture: REVOKE CREATE ON SCHEMA pgcapture FROM other";
    assert_eq!(new.log().matches(logged).count(), 2, "{}", new.log());
    Ok(())
}
