//! An upgrade either migrates everything or reports what it leaves behind, and removes its own
//! objects at the end.

use std::path::Path;

use anyhow::ensure;
use pgcapture_harness::{CommandOutput, Harness, Node, Result, Server, ServerSetup};
use tokio::process::Command;

use crate::{PROGRAM, T};

/// Keeps a switchover from being aborted on a busy machine.
pub(super) const LONG_DOWNTIME: &str = "--max-downtime 60s";

/// Lists every pgcapture object in a database or on its server.
const OURS: &str = "SELECT concat_ws(' ', (SELECT string_agg(nspname, ' ') FROM pg_namespace WHERE nspname ~ 'pgcapture'), \
     (SELECT string_agg(tgname, ' ') FROM pg_trigger WHERE tgname ~ 'pgcapture'), \
     (SELECT string_agg(evtname, ' ') FROM pg_event_trigger WHERE evtname ~ 'pgcapture'), \
     (SELECT string_agg(pubname, ' ') FROM pg_publication), (SELECT string_agg(slot_name, ' ') FROM pg_replication_slots), \
     (SELECT string_agg(roname, ' ') FROM pg_replication_origin))";

pub(super) async fn servers(old: ServerSetup, new: ServerSetup) -> Result<(Harness, Server)> {
    let (old, new) = tokio::try_join!(old.start(), new.start())?;
    let programs = old.programs().to_owned();
    with_node(old, new, &programs).await
}

/// Starts a node that uses the `pg_dump` in `programs`.
async fn with_node(old: Server, new: Server, programs: &Path) -> Result<(Harness, Server)> {
    let node = Node::setup(PROGRAM).environment("PGCAPTURE_PG_BIN", &programs.to_string_lossy());
    let mut harness = Harness::with(old, node.start().await?)?;
    harness.node.set("NEW", &new.url("postgres"));
    Ok((harness, new))
}

pub(super) fn url_as(role: &str, server: &Server) -> String {
    format!("postgres://{role}@127.0.0.1:{}/postgres", server.port())
}

pub(super) async fn dump_as(role: &str, server: &Server) -> Result<()> {
    let mut dump = Command::new(server.programs().join("pg_dump"));
    dump.arg(url_as(role, server));
    let dump = CommandOutput::of(dump).await?;
    ensure!(dump.is_success(), "{}", dump.stderr);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_options_migrate_a_complex_database_from_14_to_18_and_back() -> Result<()> {
    let (Some(old), Some(new)) = (
        Server::setup().with_major(..=14)?,
        Server::setup().with_major(18..)?,
    ) else {
        return Ok(());
    };
    let (harness, new) = servers(old, new.setting("log_statement", "all")).await?;
    let old = &harness.server;
    harness.captures(include_str!("awkward.sql"), "").await?;
    old.sql("ALTER EVENT TRIGGER forbid ENABLE ALWAYS").await?;
    let oids = "SET ROLE owner; CREATE DOMAIN relation AS regclass; ALTER TABLE system_user ADD relations relation[]";
    harness.server.sql(oids).await?;
    let options = "--to $NEW --copy-roles --copy-settings --replica-identity-full";
    let plan = format!(
        "upgrade start shop --to $NEW # 3: PGC-U03 … events_1 … --copy-settings … role app … public.posts … store OIDs … public.system_user.relations
         upgrade plan shop {options} --timeout 2m # start copies … (xid) … : public.system_user.e … use transaction IDs \
         … : public.events.tx, public.system_user.a, public.system_user.b, public.system_user.c, public.system_user.d, \
         routine public.atomic_id(), routine public.quoted_id() … pg_resetwal -e 2 … use WAL positions \
         … : public.system_user.c, public.system_user.f … pg_resetwal -l … accepted the schema … 0 errors"
    );
    harness.node.run(&plan).await?;
    assert_eq!(new.value("SELECT to_regrole('app') IS NULL").await?, "t");
    harness
        .node
        .run(&format!("upgrade start shop {options}"))
        .await?;
    let globals = "SELECT concat_ws(' ', (SELECT rolpassword FROM pg_authid WHERE rolname = 'owner'), \
         (SELECT rolconnlimit FROM pg_roles WHERE rolname = 'app'), pg_has_role('app', 'the readers', 'USAGE'), \
         (SELECT (datdba::regrole, datistemplate) FROM pg_database WHERE datname = 'postgres'), \
         has_database_privilege('app', 'postgres', 'CREATE'), has_database_privilege('app', 'postgres', 'TEMP'), \
         has_schema_privilege('app', 'public', 'CREATE'), ARRAY(SELECT s FROM pg_db_role_setting, unnest(setconfig) s \
         WHERE s !~ 'read_only' ORDER BY 1))";
    assert_eq!(new.value(globals).await?, old.value(globals).await?);

    old.sql("INSERT INTO events VALUES (0); UPDATE \"no \"\"key\"\"\" SET system_user = 'b'")
        .await?;
    let of_superuser = "SET ROLE owner; CREATE FUNCTION one() RETURNS int RETURN 1; RESET ROLE; \
         CREATE MATERIALIZED VIEW of_superuser AS SELECT one(); GRANT SELECT ON of_superuser TO owner";
    old.sql(of_superuser).await?;
    let cutover = format!(
        "upgrade cutover shop {LONG_DOWNTIME} # cutover, done … public.events.tx … pg_resetwal -e 2 … inverse … division by zero \
         … a superuser owns materialized view public.of_superuser"
    );
    harness.node.run(&cutover).await?;
    assert_eq!(new.value("TABLE shown").await?, "One");
    dump_as("owner", &new).await?;
    new.sql("UPDATE posts SET title = 'Two'; DELETE FROM events WHERE at = 0")
        .await?;
    harness
        .node
        .run(&format!("upgrade rollback shop {LONG_DOWNTIME}"))
        .await?;
    assert_eq!(old.value("SELECT slug FROM posts").await?, "two");
    dump_as("owner", old).await?;

    harness.node.run("upgrade finish shop --yes").await?;
    let identities = "SELECT string_agg(relreplident::text, '' ORDER BY relname) FROM pg_class \
                      WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace";
    for server in [old, &new] {
        assert_eq!(server.value(identities).await?, "ndfd");
    }
    old.sql("UPDATE events SET at = 2; DELETE FROM \"no \"\"key\"\"\"")
        .await?;
    assert_eq!(new.value(OURS).await?, "");
    assert_eq!(new.value("SHOW default_transaction_read_only").await?, "on");
    harness.node.run("source rm shop --yes").await?;
    assert_eq!(old.value(OURS).await?, "");
    assert!(!harness.node.log().contains("secret-"));
    assert!(!new.log().contains("secret-") && !new.log().contains("SCRAM-SHA-256$"));
    Ok(())
}

/// A switchover fails if the two databases differ in a NOT NULL constraint.
#[tokio::test(flavor = "multi_thread")]
async fn drop_not_null_has_the_same_effect_on_children_in_14_and_18() -> Result<()> {
    let (Some(old), Some(new)) = (
        Server::setup().with_major(..=14)?,
        Server::setup().with_major(18..)?,
    ) else {
        return Ok(());
    };
    let (harness, new) = servers(old, new).await?;
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a int, b int); \
                  CREATE TABLE child (a int NOT NULL, b int NOT NULL, PRIMARY KEY (id)) INHERITS (t)";
    harness.captures(schema, "").await?;
    for server in [&harness.server, &new] {
        server.sql("CREATE ROLE parent_owner").await?;
    }
    harness.node.run("upgrade start shop --to $NEW").await?;
    // Only PostgreSQL 18 accepts the last statement from a role that does not own the child.
    let on_new = "ALTER TABLE t ALTER a DROP NOT NULL, ALTER b DROP NOT NULL; ALTER TABLE t OWNER TO parent_owner; \
                  SET ROLE parent_owner; ALTER TABLE t ALTER b DROP NOT NULL";
    for (server, statements, command) in [
        (
            &harness.server,
            "ALTER TABLE t ALTER a DROP NOT NULL",
            "cutover",
        ),
        (&new, on_new, "rollback"),
    ] {
        server.sql(statements).await?;
        harness
            .node
            .run(&format!("upgrade {command} shop {LONG_DOWNTIME}"))
            .await?;
    }
    let required = "SELECT string_agg(attname, ' ' ORDER BY attnum) FROM pg_attribute \
                    WHERE attrelid = 'child'::regclass AND attnum > 0 AND attnotnull";
    for server in [&harness.server, &new] {
        assert_eq!(server.value(required).await?, "id b");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_reports_schema_differences_up_to_the_fence() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    let old = &harness.server;
    let schema = format!(
        "{T}; CREATE FOREIGN DATA WRAPPER nothing; CREATE SERVER far FOREIGN DATA WRAPPER nothing"
    );
    harness.captures(&schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;

    // The fence waits for this transaction, so the user mapping is created after all earlier
    // comparisons.
    let holder = old.session("template1").await?;
    holder
        .sql("BEGIN; ALTER DATABASE postgres SET work_mem = '5MB'")
        .await?;
    let cutover = harness
        .node
        .start(&format!("upgrade cutover shop --no-verify {LONG_DOWNTIME}"))?;
    cutover.until_output("catch up").await?;
    old.sql("CREATE USER MAPPING FOR PUBLIC SERVER far OPTIONS (password 'secret-far')")
        .await?;
    holder.sql("ROLLBACK").await?;
    let rejected = format!(
        "upgrade status shop --until done # aborted … PGC-U14 … user mapping for public server far
         upgrade cutover shop {LONG_DOWNTIME} # 1: PGC-U14 … user mapping for public server far is missing"
    );
    harness.node.run(&rejected).await?;
    old.sql("INSERT INTO t VALUES (1)").await?;
    let accepted = format!(
        "upgrade cutover shop {LONG_DOWNTIME} --accept-schema-differences # cutover, done … user mapping
         source rm shop --yes"
    );
    harness.node.run(&accepted).await?;
    for server in [old, &new] {
        assert_eq!(server.value(OURS).await?, "");
    }
    assert!(!harness.node.log().contains("secret-"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_reports_foreign_keys_that_would_act_differently() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    let schema = "CREATE TABLE users (id int PRIMARY KEY) PARTITION BY HASH (id); \
         CREATE TABLE users_1 PARTITION OF users FOR VALUES WITH (MODULUS 1, REMAINDER 0); \
         CREATE TABLE posts (id int PRIMARY KEY, owner int CONSTRAINT owner REFERENCES users ON DELETE CASCADE, \
          editor int CONSTRAINT editor REFERENCES users INITIALLY DEFERRED); \
         INSERT INTO users VALUES (1); INSERT INTO posts VALUES (1, 1, 1); \
         CREATE TABLE loose (id int PRIMARY KEY REFERENCES loose); ALTER TABLE loose DISABLE TRIGGER ALL; \
         CREATE TABLE t (id int PRIMARY KEY, n int); CREATE UNIQUE INDEX a ON t (n); CREATE UNIQUE INDEX b ON t (n)";
    harness.captures(schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    harness.server.sql("REINDEX INDEX CONCURRENTLY a").await?;
    harness
        .server
        .sql("ALTER TABLE t ADD FOREIGN KEY (id) REFERENCES t (n)")
        .await?;
    let add_again = async |key: &str, action: &str| {
        let sql = format!(
            "BEGIN READ WRITE; ALTER TABLE posts DROP CONSTRAINT {key}, \
             ADD CONSTRAINT {key} FOREIGN KEY ({key}) REFERENCES users {action}; COMMIT"
        );
        new.sql(&sql).await
    };
    add_again("owner", "ON DELETE CASCADE").await?;
    let rejected = format!(
        "upgrade cutover shop {LONG_DOWNTIME} # 1: PGC-U14 … the schemas differ: foreign key order of table public.users_1: \
         [owner on public.posts, editor on public.posts] in the source"
    );
    harness.node.run(&rejected).await?;
    add_again("editor", "INITIALLY DEFERRED").await?;
    let warned = format!(
        "upgrade cutover shop {LONG_DOWNTIME} # cutover, done … internal triggers of table public.loose: [disabled] \
         … referenced index of constraint t_id_fkey of table public.t: [public.b] in the source, [public.a]"
    );
    harness.node.run(&warned).await?;
    new.sql("SET CONSTRAINTS ALL IMMEDIATE; DELETE FROM users")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_corrects_the_order_of_foreign_keys_to_a_plain_table() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    let owner = r#"CONSTRAINT owner FOREIGN KEY (owner) REFERENCES "The users" ON DELETE CASCADE"#;
    let schema = format!(
        r#"CREATE TABLE "The users" (id int PRIMARY KEY); CREATE TABLE posts (id int PRIMARY KEY, owner int, {owner});
           ALTER TABLE posts ADD editor int REFERENCES "The users""#
    );
    harness.captures(&schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    let add_again = format!(
        "BEGIN READ WRITE; SET LOCAL pgcapture.replaying = on; SET LOCAL session_replication_role = replica; \
         ALTER TABLE posts DROP CONSTRAINT owner, ADD {owner}; COMMIT"
    );
    let cascade = r#"INSERT INTO "The users" VALUES (1); INSERT INTO posts VALUES (1, 1, 1); DELETE FROM "The users""#;
    let old = &harness.server;
    for (command, source, replica) in [("cutover", old, &new), ("rollback", &new, old)] {
        // The applier must be idle, because it could deadlock with the ALTER TABLE.
        source
            .sql(&format!("COMMENT ON TABLE posts IS '{command}'"))
            .await?;
        replica
            .until("SELECT obj_description('posts'::regclass)", command)
            .await?;
        replica.sql(&add_again).await?;
        let reader = replica.session("postgres").await?;
        reader.sql(r#"BEGIN; TABLE "The users""#).await?;
        let command = format!("upgrade {command} shop {LONG_DOWNTIME}");
        let rejected = format!("{command} # 1: PGC-U14 … foreign key order");
        let output = harness.node.run(&rejected).await?;
        let output = output.stdout + &output.stderr;
        assert!(output.contains("holds a lock"), "{output}");
        reader.sql("COMMIT").await?;
        let warned =
            format!("{command} # were reordered … owner on public.posts, posts_editor_fkey");
        harness.node.run(&warned).await?;
        replica.sql(cascade).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_lists_the_privileges_that_a_switchover_needs() -> Result<()> {
    // PostgreSQL 15 is the first version in which non-superusers may set
    // `session_replication_role`.
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (mut harness, new) = servers(setup.clone(), setup).await?;
    let keeper = "CREATE ROLE keeper LOGIN REPLICATION IN ROLE pg_signal_backend; \
         GRANT SET ON PARAMETER session_replication_role TO keeper; ALTER DATABASE postgres OWNER TO keeper; \
         CREATE EXTENSION tsm_system_rows";
    for (name, server) in [("URL", &harness.server), ("NEW", &new)] {
        server.sql(keeper).await?;
        harness.node.set(name, &url_as("keeper", server));
    }
    let old = &harness.server;
    harness
        .captures(&format!("SET ROLE keeper; {T}"), "")
        .await?;
    let hindrances = "CREATE UNLOGGED TABLE theirs (); ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; \
         CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END'; \
         CREATE EVENT TRIGGER watch ON sql_drop EXECUTE FUNCTION watch(); \
         INSERT INTO pg_seclabel VALUES ('t'::regclass, 'pg_class'::regclass, 0, 'anon', 'masked')";
    old.sql(hindrances).await?;
    let plan = "upgrade start shop --to $NEW # 3: PGC-U13 … BYPASSRLS for public.t … ownership of public.theirs … \
                create event triggers … FORCE ROW LEVEL SECURITY … security labels … anon";
    harness.node.run(plan).await?;
    let fixed =
        "DROP TABLE theirs; ALTER TABLE t NO FORCE ROW LEVEL SECURITY; DROP FUNCTION watch CASCADE";
    old.sql(fixed).await?;

    // pgcapture's role has no permission to terminate these superuser sessions.
    let (administrator, _other) = (
        old.session("postgres").await?,
        new.session("postgres").await?,
    );
    let there = format!(
        "upgrade start shop --to $NEW --partial
         upgrade cutover shop {LONG_DOWNTIME} # cutover, done … security label of anon"
    );
    harness.node.run(&there).await?;
    let rejected = administrator.sql("INSERT INTO t VALUES (1)").await;
    assert!(
        format!("{rejected:?}").contains("takes no writes"),
        "{rejected:?}"
    );
    let back = format!(
        "upgrade rollback shop {LONG_DOWNTIME}
         upgrade finish shop --yes
         source rm shop --yes"
    );
    harness.node.run(&back).await?;
    for server in [old, &new] {
        assert_eq!(server.value(OURS).await?, "");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_waits_for_the_tables_of_a_migration() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.captures(T, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    // The node publishes this table, and the replica copies it.
    let migration = "CREATE TABLE late (id int) PARTITION BY LIST (id); CREATE TABLE late_all PARTITION OF late DEFAULT; \
         INSERT INTO late VALUES (7); ALTER TABLE late ADD PRIMARY KEY (id)";
    harness.server.sql(migration).await?;
    // The reader's lock keeps the event trigger from restoring the partition's replica identity, so
    // the node must do it.
    let rekeyed = "CREATE TABLE rekeyed (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE rekeyed_all PARTITION OF rekeyed DEFAULT; ALTER TABLE rekeyed DROP CONSTRAINT rekeyed_pkey";
    harness.server.sql(rekeyed).await?;
    let reader = harness.server.session("postgres").await?;
    reader.sql("BEGIN; TABLE rekeyed_all").await?;
    harness
        .server
        .sql("ALTER TABLE rekeyed ADD PRIMARY KEY (id)")
        .await?;
    reader.sql("COMMIT").await?;
    harness
        .server
        .sql("CREATE TABLE keyless AS SELECT 1 AS id")
        .await?;
    harness
        .node
        .run("upgrade start shop --to $NEW --replica-identity-full")
        .await?;
    harness
        .node
        .run(&format!("upgrade cutover shop {LONG_DOWNTIME}"))
        .await?;
    assert_eq!(new.value("TABLE late").await?, "7");
    assert_eq!(new.value("TABLE keyless").await?, "1");

    // The new source's event triggers are active immediately after a cutover.
    new.sql("ALTER TABLE t SET UNLOGGED; INSERT INTO t VALUES (8); ALTER TABLE t SET LOGGED")
        .await?;
    harness
        .node
        .run(&format!("upgrade rollback shop {LONG_DOWNTIME}"))
        .await?;
    assert_eq!(harness.server.value("SELECT id FROM t").await?, "8");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_can_retire_a_role_with_the_name_of_the_replicas_login() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    let role = "CREATE ROLE retired SUPERUSER LOGIN";
    new.sql(role).await?;
    let schema = format!("{T}; {role}; SET ROLE retired; CREATE TABLE own (id int PRIMARY KEY)");
    harness.captures(&schema, "").await?;
    let start = format!("upgrade start shop --to {}", url_as("retired", &new));
    harness.node.run(&start).await?;
    harness
        .server
        .sql("DROP OWNED BY retired; INSERT INTO t VALUES (8)")
        .await?;
    new.until(
        "SELECT count(*) FROM t WHERE id = 8 AND to_regclass('own') IS NULL",
        "1",
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_that_only_one_version_has_are_named_and_halt_nothing() -> Result<()> {
    let (Some(old), Some(new)) = (
        Server::setup().with_major(..=14)?,
        Server::setup().with_major(18..)?,
    ) else {
        return Ok(());
    };
    let (old, new) = tokio::try_join!(old.start(), new.start())?;
    // An older pg_dump writes the UNLOGGED that PostgreSQL 18 rejects for a partitioned table.
    let programs = new.programs().to_owned();
    let (harness, new) = with_node(old, new, &programs).await?;
    let (old, node) = (&harness.server, &harness.node);
    let schema = "CREATE UNLOGGED TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE p1 PARTITION OF p DEFAULT; CREATE EXTENSION pgcrypto; \
         CREATE VIEW v AS SELECT checkpoints_timed FROM pg_stat_bgwriter; \
         CREATE VIEW kept AS SELECT pid FROM pg_stat_activity; \
         CREATE FUNCTION f() RETURNS int SET force_parallel_mode = off SET timezone = 'UTC' RETURN 1";
    harness.captures(schema, "").await?;
    node.run(
        "upgrade start shop --to $NEW # 3: force_parallel_mode … pg_stat_bgwriter.checkpoints_timed",
    )
    .await?;
    old.sql("DROP VIEW v; ALTER FUNCTION f RESET force_parallel_mode")
        .await?;
    node.run(&format!(
        "upgrade start shop --to $NEW\nupgrade cutover shop {LONG_DOWNTIME}"
    ))
    .await?;

    new.sql("GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO pg_monitor")
        .await?;
    node.run("upgrade rollback shop # 1: PGC-U14 … fips_mode")
        .await?;
    let granted = "SELECT bool_and(proacl::text ~ 'pg_monitor' IS TRUE) FROM pg_proc WHERE proname IN ('f', 'crypt')";
    assert_eq!(old.value(granted).await?, "t");
    new.sql("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM pg_monitor")
        .await?;
    node.run(&format!("upgrade rollback shop {LONG_DOWNTIME}"))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_settings_do_not_change_the_role_of_pgcaptures_login() -> Result<()> {
    let (mut harness, new) = servers(Server::setup(), Server::setup()).await?;
    let old = "CREATE ROLE own; CREATE ROLE admin; ALTER DATABASE postgres SET role = own; \
         ALTER ROLE admin IN DATABASE postgres SET role = own; ALTER ROLE admin IN DATABASE postgres SET work_mem = '5MB'";
    harness.captures(T, "").await?;
    harness.server.sql(old).await?;
    new.sql("CREATE ROLE own; CREATE ROLE admin LOGIN SUPERUSER")
        .await?;
    harness.node.set("NEW", &url_as("admin", &new));
    harness
        .node
        .run("upgrade start shop --to $NEW --copy-settings")
        .await?;
    let of_login = "SELECT setconfig FROM pg_db_role_setting WHERE setrole = 'admin'::regrole";
    assert_eq!(new.value(of_login).await?, "{work_mem=5MB}");

    let own_role = "SET ROLE NONE; ALTER ROLE admin IN DATABASE postgres SET role = none";
    harness.server.sql(own_role).await?;
    harness
        .node
        .run("upgrade start shop --to $NEW --copy-settings")
        .await?;
    assert_eq!(new.value(of_login).await?, "{work_mem=5MB,role=none}");
    Ok(())
}
