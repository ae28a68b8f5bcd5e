//! Tests of preflight checks, planning, source management, authentication and TLS on real servers.

use std::process::Command;

use pgcapture_actors::postgres::{
    Config, Connection, PgError, Replication, Secret,
    catalog::{self, PreflightRequest, SourceRequest},
};
use pgcapture_engine::tables::coverage::{MissingReason, TableSpec, evaluate};
use pgcapture_harness::{Server, until};

use super::source::{Source, chown_to_server, with_password};
use crate::support::server::{Address as _, Sql as _, V18, connect, connect_error};

fn request(must_exist: bool) -> PreflightRequest {
    PreflightRequest {
        slot: "s".to_owned(),
        publication: "p".to_owned(),
        database: "postgres".to_owned(),
        must_exist,
        system_identifier: None,
    }
}

async fn codes(source: &mut Source, request: &PreflightRequest) -> Vec<&'static str> {
    let problems = catalog::preflight(&mut source.sql, request).await.unwrap();
    problems.iter().map(PgError::code).collect()
}

#[tokio::test]
async fn a_probe_takes_only_older_publications_for_spares() {
    let mut source = Source::start_with(&[]).await;
    for name in ["_spare2_q\"\"", "_spare1_other", "q\"\"", "_spare1_q\"\""] {
        let create = format!(
            "CREATE PUBLICATION \"{name}\"; COMMENT ON PUBLICATION \"{name}\" IS 'of {name}'"
        );
        source.run(&create).await;
    }
    let probe = catalog::probe_source(&mut source.sql, "s", "q\"");
    let probe = probe.await.unwrap();
    assert_eq!(probe.publication_comment.as_deref(), Some("of q\"\""));
    assert_eq!(probe.publication_names("q\""), r#""q""","_spare2_q""""#);
    assert!(probe.slot.is_some() && !probe.has_stand_in);
}

#[tokio::test]
async fn preflight_passes_a_good_source_and_gives_each_problem_its_code() {
    let mut source = Source::start_with(&[("max_replication_slots", "1")]).await;
    assert_eq!(codes(&mut source, &request(true)).await, [""; 0]);
    let mut other = request(true);
    other.system_identifier = Some(1);
    assert_eq!(codes(&mut source, &other).await, ["PGC-S28"]);
    let mut other = request(true);
    other.database = "elsewhere".to_owned();
    assert_eq!(codes(&mut source, &other).await, ["PGC-S16"]);
    let mut other = request(false);
    other.slot = "new".to_owned();
    assert_eq!(codes(&mut source, &other).await, ["PGC-S10"]);
    source.run("DROP PUBLICATION p").await;
    assert_eq!(codes(&mut source, &request(true)).await, ["PGC-S18"]);
    catalog::drop_slot(&mut source.sql, "s", false)
        .await
        .unwrap();
    catalog::drop_slot(&mut source.sql, "s", false)
        .await
        .unwrap();
    assert_eq!(
        codes(&mut source, &request(true)).await,
        ["PGC-S13", "PGC-S18"]
    );
    source
        .run("SELECT pg_create_logical_replication_slot('s', 'test_decoding')")
        .await;
    assert_eq!(codes(&mut source, &request(true)).await[0], "PGC-S15");
    source.run("CREATE ROLE nobody LOGIN").await;
    source.run("SET ROLE nobody").await;
    assert_eq!(codes(&mut source, &request(false)).await[0], "PGC-S08");
}

/// From this version on, the server raises `wal_level` automatically when the first logical slot is
/// created.
const RAISES_WAL_LEVEL_SINCE: u32 = 190_000;

#[tokio::test]
async fn wal_level_replica_is_reported_by_preflight_and_by_the_server() {
    let server = Server::setup()
        .setting("wal_level", "replica")
        .start()
        .await
        .unwrap();
    let mut sql = server.connect("postgres").await;
    let problems = catalog::preflight(&mut sql, &request(false)).await.unwrap();
    let created = catalog::create_slot(&server.config("postgres"), &mut sql, "s").await;
    if sql.server_version() >= RAISES_WAL_LEVEL_SINCE {
        assert!(problems.is_empty(), "{problems:?}");
        created.unwrap();
        return;
    }
    let error = created.unwrap_err();
    assert_eq!(error.code(), "PGC-S07", "{error}");
    assert_eq!(problems[0].code(), "PGC-S07");
}

#[tokio::test]
async fn missing_privileges_slots_and_walsenders_have_their_own_codes() {
    let settings = [("max_wal_senders", "1"), ("max_replication_slots", "1")];
    let mut source = Source::start_with(&settings).await;
    source.run("CREATE ROLE plain LOGIN").await;
    let plain = source.server.config_as("plain", "postgres");
    let error = connect_error(&plain, Replication::Database).await;
    assert_eq!(error.code(), "PGC-S08", "{error}");
    let error = catalog::create_slot(&source.server.config("postgres"), &mut source.sql, "second")
        .await
        .unwrap_err();
    assert_eq!(error.code(), "PGC-S10", "{error}");
    let config = source.config();
    // The rejected backend occupies the only walsender slot until it has exited.
    let first = async || {
        let connected = Connection::connect(&config, Replication::Database).await;
        connected.map_err(|error| error.to_string())
    };
    let _first = until("a free walsender", first).await.unwrap();
    let error = connect_error(&config, Replication::Database).await;
    assert_eq!(error.code(), "PGC-S11", "{error}");
}

#[tokio::test]
async fn a_plan_creates_the_publication_before_the_slot_and_skips_bad_tables() {
    let mut source = Source::start().await;
    source
        .run(
            "CREATE TABLE good (id int PRIMARY KEY); CREATE TABLE full_row (a int); \
             ALTER TABLE full_row REPLICA IDENTITY FULL; CREATE TABLE \"We\"\"ird\" (id int PRIMARY KEY); \
             CREATE SCHEMA pgcapture; CREATE TABLE pgcapture.ddl_logs (id int PRIMARY KEY); \
             CREATE TABLE secret (id int PRIMARY KEY); CREATE UNLOGGED TABLE u (id int PRIMARY KEY)",
        )
        .await;
    let request = SourceRequest {
        plugin: pgcapture_engine::decode::plugin::Plugin::Pgoutput,
        slot: "new".to_owned(),
        publication: "all".to_owned(),
        tables: vec!["public.*".to_owned(), "nowhere.*".to_owned()],
        excludes: vec!["secret".to_owned()],
    };
    let plan = source.plan(&request).await;
    assert_eq!(plan.statements.len(), 2);
    assert!(plan.statements[0].starts_with("CREATE PUBLICATION \"all\" FOR TABLE"));
    assert!(plan.statements[1].contains("pg_create_logical_replication_slot"));
    let left_out = plan.coverage.missing.iter();
    let left_out = left_out.filter(|missing| missing.reason != MissingReason::NotPublished);
    let left_out: Vec<_> = left_out.map(|it| it.table.table.as_str()).collect();
    assert_eq!(left_out, ["t", "u"]);
    assert_eq!(plan.coverage.unmatched, ["nowhere.*"]);
    for statement in &plan.statements {
        source.run(statement).await;
    }
    let held = "SELECT tablename FROM pg_publication_tables WHERE pubname = 'all' ORDER BY 1";
    let held = source.sql.column(held).await;
    assert_eq!(held, ["We\"ird", "ddl_logs", "full_row", "good"]);
    let again = source.plan(&request).await;
    assert!(again.statements.is_empty(), "{:?}", again.statements);
    source.run("CREATE TABLE late (id int PRIMARY KEY)").await;
    let later = source.plan(&request).await;
    assert_eq!(
        later.statements,
        ["ALTER PUBLICATION \"all\" ADD TABLE ONLY \"public\".\"late\""]
    );
}

/// If a publication already makes the application's updates fail, we must flag the same tables as
/// the server rejects, and the suggested fix must work.
#[tokio::test]
async fn tables_whose_updates_fail_are_found_and_fixed_on_each_major() {
    let mut source = Source::start().await;
    let made = "made int GENERATED ALWAYS AS (id + 1) STORED";
    source
        .run(&format!(
            "CREATE TABLE late (id int PRIMARY KEY DEFERRABLE); CREATE TABLE made (id int, {made}); \
             ALTER TABLE made REPLICA IDENTITY FULL; \
             CREATE TABLE keyed (id int PRIMARY KEY, {made}); \
             CREATE TABLE root (id int) PARTITION BY RANGE (id); \
             CREATE TABLE leaf PARTITION OF root FOR VALUES FROM (0) TO (9); \
             ALTER TABLE root REPLICA IDENTITY FULL; \
             INSERT INTO late VALUES (1); INSERT INTO made VALUES (1); INSERT INTO keyed VALUES (1); \
             INSERT INTO root VALUES (1); ALTER PUBLICATION p SET TABLE late, made, keyed, root; \
             ALTER PUBLICATION p SET (publish = 'insert, update')"
        ))
        .await;
    let hides_generated = source.sql.server_version() >= V18;
    let tables = [
        ("keyed", false),
        ("late", true),
        ("made", hides_generated),
        ("root", true),
    ];
    for (table, fails) in tables {
        let update = format!("UPDATE {table} SET id = 2");
        assert_eq!(
            source.sql.batch_execute(&update).await.is_err(),
            fails,
            "{table}"
        );
    }
    let (publication, all) = catalog::published_tables(&mut source.sql, "p")
        .await
        .unwrap();
    let found = evaluate(publication.as_ref(), &TableSpec::default(), &all);
    let harmed = found
        .captured
        .iter()
        .map(|it| (it.table.table.as_str(), !it.write_blocked.is_empty()));
    assert_eq!(harmed.collect::<Vec<_>>(), tables);
    for (_, help) in found.captured.iter().flat_map(|it| &it.write_blocked) {
        source.run(help.as_ref().unwrap()).await;
    }
    for (table, _) in tables {
        source.run(&format!("UPDATE {table} SET id = 3")).await;
    }
}

/// New tables have no statistics for minutes. Without statistics, a join may scan the whole catalog
/// once per table.
#[tokio::test]
async fn the_catalog_cost_per_table_does_not_grow_with_the_table_count() {
    const TABLES: i64 = 400;
    let mut source = Source::start().await;
    let make = format!(
        "DO $$BEGIN FOR i IN 1..{TABLES} LOOP \
         EXECUTE format('CREATE TABLE many_%s (id int PRIMARY KEY)', i); END LOOP; END$$"
    );
    source.run(&make).await;
    source.run("BEGIN").await;
    let (_, all) = catalog::published_tables(&mut source.sql, "p")
        .await
        .unwrap();
    assert!(all.len() as i64 > TABLES);
    let read = "SELECT sum(seq_tup_read + idx_tup_fetch)::int8 FROM pg_stat_xact_sys_tables";
    let read: i64 = source.sql.value(read).await.parse().unwrap();
    assert!(read < 200 * TABLES, "{read} rows of the catalog were read");
}

#[tokio::test]
async fn types_that_nest_a_type_without_a_binary_format_are_detected() {
    let mut source = Source::start().await;
    source
        .run(
            "CREATE TYPE pair AS (n int, who aclitem[]); CREATE DOMAIN pairs AS pair[]; \
             ALTER TABLE t ADD alone aclitem, ADD many aclitem[], ADD deep pairs, ADD other int[]",
        )
        .await;
    let found = catalog::columns_without_binary(&mut source.sql, "p")
        .await
        .unwrap();
    assert_eq!(found, ["public.t.deep pairs", "public.t.many aclitem[]"]);
}

#[tokio::test]
async fn scram_md5_and_clear_passwords_log_in_over_tls_with_every_mode() {
    let setup = Server::setup()
        .hba("hostssl postgres hashed all md5")
        .hba("hostssl postgres clear all password")
        .hba("host postgres clear all password");
    let server = with_password(setup, "it's ünïcode").await;
    let config = server.unix_config("postgres");
    let mut sql = connect(&config).await;
    let roles = "CREATE ROLE clear LOGIN PASSWORD 'pw'; SET password_encryption = md5; \
                 CREATE ROLE hashed LOGIN PASSWORD 'pw'";
    sql.run(roles).await;
    let certificate = install_certificate(&server);
    sql.run("ALTER SYSTEM SET ssl = on").await;
    sql.run("SELECT pg_reload_conf()").await;
    let password = Secret::new("it's ünïcode");
    let url = |user: &str, tail: &str| {
        let url = server
            .url("postgres")
            .replace("postgres@127.0.0.1", &format!("{user}@localhost"));
        format!("{url}?{tail}")
    };
    let root = format!("sslrootcert={certificate}");
    for mode in ["require", "verify-ca", "verify-full"] {
        let tail = format!("sslmode={mode}&{root}");
        for (user, password) in [
            ("postgres", &password),
            ("clear", &Secret::new("pw")),
            ("hashed", &Secret::new("pw")),
        ] {
            let config = Config::parse(&url(user, &tail))
                .unwrap()
                .with_password(password.clone());
            let connection = loop {
                // The server reloads its configuration asynchronously.
                match Connection::connect(&config, Replication::Off).await {
                    Err(PgError::Tls { what, .. }) if what.contains("does not support TLS") => {}
                    connection => break connection,
                }
            };
            let mut connection =
                connection.unwrap_or_else(|error| panic!("{mode} {user}: {error}"));
            let sql = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
            assert_eq!(connection.column(sql).await, ["t"]);
        }
    }
    let untrusted = Config::parse(&url("postgres", "sslmode=verify-full")).unwrap();
    let error = connect_error(&untrusted, Replication::Off).await;
    assert_eq!(error.code(), "PGC-S04", "{error}");
    let by_address = format!("{}?sslmode=verify-full&{root}", server.url("postgres"));
    let error = Connection::connect(&Config::parse(&by_address).unwrap(), Replication::Off).await;
    assert_eq!(error.unwrap_err().code(), "PGC-S04");
    let clear = url("clear", "sslmode=disable");
    let clear = Config::parse(&clear)
        .unwrap()
        .with_password(Secret::new("pw"));
    let error = connect_error(&clear, Replication::Off).await;
    assert!(matches!(error, PgError::Authentication(_)), "{error}");
}

/// Installs a certificate for `localhost` on the server and returns its path.
fn install_certificate(server: &Server) -> String {
    let data = server.data();
    let file = data.join("server.crt").display().to_string();
    let request = "req -new -x509 -nodes -days 2 -subj /CN=localhost -newkey rsa:2048 \
                   -addext subjectAltName=DNS:localhost -addext basicConstraints=critical,CA:FALSE";
    let status = Command::new("openssl")
        .args(request.split(' '))
        .arg("-keyout")
        .arg(data.join("server.key"))
        .args(["-out", &file])
        .output()
        .unwrap();
    assert!(
        status.status.success(),
        "{}",
        String::from_utf8_lossy(&status.stderr)
    );
    chown_to_server(server, "server.key");
    chown_to_server(server, "server.crt");
    file
}

#[tokio::test]
async fn the_tables_fingerprint_changes_only_when_definitions_or_owners_do() {
    let mut source = Source::start().await;
    let mut mark = catalog::tables_fingerprint(&mut source.sql).await.unwrap();
    let steps = [
        ("CREATE TABLE u (id int NOT NULL)", true),
        ("INSERT INTO u SELECT generate_series(1, 9)", false),
        ("ANALYZE u", false),
        ("CREATE TEMP TABLE x (id int PRIMARY KEY)", false),
        ("ALTER TABLE u ADD PRIMARY KEY (id)", true),
        ("ALTER TABLE u REPLICA IDENTITY FULL", true),
        ("ALTER PUBLICATION p ADD TABLE u", true),
        ("ALTER PUBLICATION p SET (publish = 'insert, update')", true),
        // This leaves the number of tables and of published tables unchanged.
        (
            "BEGIN; DROP TABLE u; CREATE TABLE u (id int PRIMARY KEY); ALTER PUBLICATION p ADD TABLE u; COMMIT",
            true,
        ),
        ("ALTER TABLE u RENAME TO v", true),
        (
            "CREATE ROLE leaver SUPERUSER; SET ROLE leaver; CREATE TEMP TABLE y ()",
            false,
        ),
        ("CREATE VIEW w AS SELECT; RESET ROLE", true),
        ("REASSIGN OWNED BY leaver TO session_user", true),
    ];
    for (statement, is_change) in steps {
        source.run(statement).await;
        let now = catalog::tables_fingerprint(&mut source.sql).await.unwrap();
        assert_eq!(now != mark, is_change, "{statement}");
        mark = now;
    }
}
