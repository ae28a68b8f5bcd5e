//! Tests that connecting works as in other PostgreSQL clients: certificates created as in the
//! PostgreSQL manual, password files, choosing among several hosts, and per-role settings.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use pgcapture_actors::postgres::{Config, Connection, PgError, Replication, catalog};
use pgcapture_harness::{Server, Stop};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
};

use super::source::chown_to_server;
use crate::support::server::{Address as _, Sql as _, connect};

fn certificate(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/postgres/certificates");
    folder.join(name)
}

/// Copies a certificate or key fixture into the server's data directory.
fn install_fixture(server: &Server, from: &str, to: &str) {
    fs::copy(certificate(from), server.data().join(to)).unwrap();
    chown_to_server(server, to);
}

/// Starts a server that requires TLS, except for the role `plain`.
async fn server_with_tls() -> Server {
    let mut server = Server::setup()
        .hba("hostssl all signed all cert map=signed")
        .hba("hostssl all all all trust")
        .hba("hostnossl all plain all trust")
        .hba("host all all all reject")
        .start()
        .await
        .unwrap();
    let map = server.data().join("pg_ident.conf");
    fs::write(map, "signed postgres signed\n").unwrap();
    install_fixture(&server, "server.key", "server.key");
    install_fixture(&server, "root.crt", "root.crt");
    let unix = server.unix_config("postgres");
    let mut sql = connect(&unix).await;
    let statements = [
        "CREATE ROLE signed LOGIN",
        "CREATE ROLE plain LOGIN",
        "ALTER SYSTEM SET ssl = on",
        "ALTER SYSTEM SET ssl_ca_file = 'root.crt'",
    ];
    for statement in statements {
        sql.run(statement).await;
    }
    drop(sql);
    present(&mut server, "server.crt").await;
    server
}

/// Restarts the server with another certificate.
async fn present(server: &mut Server, certificate: &str) {
    server.stop(Stop::Fast).await.unwrap();
    install_fixture(server, certificate, "server.crt");
    server.start_again().await.unwrap();
}

/// Connects with the host name `db.example.com` and returns the TLS version, or `clear`.
async fn log_in(server: &Server, more: &str) -> Result<String, PgError> {
    let port = server.port();
    let address = format!(
        "host=db.example.com hostaddr=127.0.0.1 port={port} user=postgres dbname=postgres {more}"
    );
    let config = Config::parse(&address).unwrap();
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    let sql = "SELECT coalesce(version, 'clear') FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    connection.query_value(sql, &[]).await
}

#[tokio::test]
async fn a_dropped_connection_is_neither_counted_as_abandoned_nor_logged() {
    let server = server_with_tls().await;
    let mut sql = connect(&server.unix_config("postgres")).await;
    sql.run("CREATE DATABASE closing").await;
    let log_start = server.log().len();
    for more in ["sslmode=require", "sslmode=disable user=plain"] {
        let more = format!("dbname=closing {more}");
        log_in(&server, &more).await.unwrap();
    }
    let open = "SELECT count(*) FROM pg_stat_activity WHERE datname = 'closing'";
    sql.until(open, "0").await;
    let ended = "SELECT sessions || ' ' || sessions_abandoned FROM pg_stat_database WHERE datname = 'closing'";
    sql.until(ended, "2 0").await;
    let log = &server.log()[log_start..];
    assert!(!log.contains("could not receive data"), "{log}");
}

#[tokio::test]
async fn certificates_created_as_in_the_postgres_manual_are_accepted_and_verified() {
    let mut server = server_with_tls().await;
    for (presented, root, is_trusted) in [
        ("server.crt", "root.crt", true),
        ("server.crt", "old.crt", false),
        ("server.crt", "alone.crt", false),
        ("below.crt", "root.crt", true),
        ("below.crt", "old.crt", false),
        ("forged.crt", "root.crt", false),
        ("of_old.crt", "old.crt", true),
        ("of_old.crt", "root.crt", false),
        ("alone.crt", "alone.crt", true),
        ("alone.crt", "root.crt", false),
    ] {
        present(&mut server, presented).await;
        let root = certificate(root);
        for mode in ["verify-ca", "verify-full"] {
            for version in ["TLSv1.2", "TLSv1.3"] {
                let root = root.display();
                let more =
                    format!("sslmode={mode} sslrootcert={root} ssl_max_protocol_version={version}");
                let found = log_in(&server, &more).await;
                let is_right = match &found {
                    Ok(versions) => is_trusted && versions == version,
                    Err(error) => !is_trusted && error.code() == "PGC-S04",
                };
                assert!(is_right, "{presented}, {more}: {found:?}");
            }
        }
        // The connection is encrypted even without certificate verification.
        assert_eq!(log_in(&server, "sslmode=require").await.unwrap(), "TLSv1.3");
    }
    present(&mut server, "server.crt").await;
    let root = certificate("root.crt");
    let elsewhere = format!(
        "host=other.example.com sslrootcert={} sslmode=",
        root.display()
    );
    log_in(&server, &format!("{elsewhere}verify-ca"))
        .await
        .unwrap();
    let error = log_in(&server, &format!("{elsewhere}verify-full")).await;
    assert_eq!(error.unwrap_err().code(), "PGC-S04");
    // No system CA has signed the server's certificate.
    let error = log_in(&server, "sslrootcert=system").await.unwrap_err();
    assert_eq!(error.code(), "PGC-S04", "{error}");
}

#[tokio::test]
async fn a_client_logs_in_by_its_own_certificate() {
    let server = server_with_tls().await;
    let folder = tempfile::tempdir().unwrap();
    let copy = |name: &str, rights| {
        let file = folder.path().join(name);
        fs::copy(certificate(name), &file).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(rights)).unwrap();
        file.display().to_string()
    };
    let own = |key: &str, more: &str| {
        let chain = certificate("client.crt");
        format!(
            "user=signed sslmode=require sslcert={} sslkey={key} {more}",
            chain.display()
        )
    };
    let (open, locked) = (copy("client.key", 0o600), copy("client_locked.key", 0o600));
    log_in(&server, &own(&open, "")).await.unwrap();
    log_in(&server, &own(&locked, "sslpassword=geheim"))
        .await
        .unwrap();
    for (more, reason) in [
        (
            own(&locked, "sslpassword=falsch"),
            "does not decrypt the key",
        ),
        (own(&locked, ""), "set sslpassword"),
        (own(&open, "sslcertmode=disable"), "certificate"),
        ("user=signed sslmode=require".to_owned(), "certificate"),
    ] {
        let error = log_in(&server, &more).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{more}: {error}");
        assert!(!error.contains("falsch"), "{error}");
    }
    let shared = copy("client.key", 0o644);
    let error = log_in(&server, &own(&shared, "")).await.unwrap_err();
    assert!(error.to_string().contains("chmod 600"), "{error}");
}

#[tokio::test]
async fn sslmode_allow_and_prefer_fall_back_to_the_other_transport() {
    let server = server_with_tls().await;
    for (more, expected) in [
        ("sslmode=allow", Ok("TLSv1.3")),
        ("sslmode=prefer", Ok("TLSv1.3")),
        ("sslmode=disable", Err("PGC-S03")),
        ("user=plain sslmode=allow", Ok("clear")),
        ("user=plain sslmode=disable", Ok("clear")),
    ] {
        let found = log_in(&server, more).await;
        let found = found.as_deref().map_err(PgError::code);
        assert_eq!(found, expected, "{more}");
    }
}

#[tokio::test]
async fn authentication_follows_the_connection_string_options() {
    let server = super::source::with_password(Server::setup(), "pass:word").await;
    let error = log_in(&server, "password=wrong").await.unwrap_err();
    assert_eq!(error.code(), "PGC-S03", "{error}");
    let error = log_in(&server, "").await.unwrap_err();
    assert!(matches!(error, PgError::NoPassword { .. }), "{error}");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pgpass");
    let port = server.port();
    let line = format!("other:*:*:*:no\ndb.example.com:{port}:*:postgres:pass\\:word\n");
    fs::write(&file, line).unwrap();
    let passfile = format!("passfile={}", file.display());
    let rights = |mode| fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
    rights(0o600);
    log_in(&server, &passfile).await.unwrap();
    rights(0o640);
    let error = log_in(&server, &passfile).await.unwrap_err().to_string();
    assert!(error.contains("chmod 600"), "{error}");
    let with_password = |more: &str| format!("password=pass:word {more}");
    for more in [
        "require_auth=scram-sha-256",
        "require_auth=!password",
        "channel_binding=disable",
    ] {
        log_in(&server, &with_password(more)).await.unwrap();
    }
    for more in [
        "require_auth=md5,none",
        "require_auth=!scram-sha-256",
        "channel_binding=require",
    ] {
        let error = log_in(&server, &with_password(more)).await.unwrap_err();
        assert_eq!(error.code(), "PGC-S03", "{more}: {error}");
    }
}

#[tokio::test]
async fn the_matching_server_is_selected_from_multiple_hosts() {
    let primary = Server::start().await.unwrap();
    let standby = primary.standby().await.unwrap();
    // This listener accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ports = [
        silent.local_addr().unwrap().port(),
        standby.port(),
        primary.port(),
    ];
    let [silent_port, standby_port, primary_port] = ports.map(|port| port.to_string());
    let all = format!("{silent_port},{standby_port},{primary_port}");
    let only = |port: &str| format!("{silent_port},{port}");
    let cases = [
        (all.clone(), "any", Ok(&standby_port)),
        (all.clone(), "primary", Ok(&primary_port)),
        (all.clone(), "read-write", Ok(&primary_port)),
        (all.clone(), "standby", Ok(&standby_port)),
        (
            format!("{primary_port},{standby_port}"),
            "read-only",
            Ok(&standby_port),
        ),
        (
            format!("{primary_port},{standby_port}"),
            "prefer-standby",
            Ok(&standby_port),
        ),
        (only(&primary_port), "prefer-standby", Ok(&primary_port)),
        (only(&standby_port), "primary", Err("is a standby")),
        (only(&primary_port), "standby", Err("is not a standby")),
    ];
    // Run the cases concurrently, because most wait for the unresponsive host. The connect timeout
    // also applies to the other hosts.
    let attempts = cases.map(|(ports, wanted, found)| async move { let hosts = vec!["127.0.0.1"; ports.split(',').count()].join(",");
        let address = format!(
            "host={hosts} port={ports} user=postgres connect_timeout=4 target_session_attrs={wanted}"
        );
        let config = Config::parse(&address).unwrap();
        match (Connection::connect(&config, Replication::Off).await, found) {
            (Ok(mut connection), Ok(port)) => {
                let rows = connection.run("SHOW port").await;
                assert_eq!(rows, [[Some(port.clone())]], "{address}");
            }
            (Err(error), Err(reason)) => {
                assert!(error.to_string().contains(reason), "{address}: {error}");
                assert_eq!(error.retry_policy(), pgcapture_actors::postgres::RetryPolicy::Retry);
            } (found, _) => panic!("{address}: {found:?}"), } });
    join_all(attempts).await;
}

#[tokio::test]
async fn a_role_is_assumed_only_if_the_login_or_the_address_sets_it_on_each_major() {
    let server = Server::start().await.unwrap();
    let config = server.config("postgres");
    let mut sql = connect(&config).await;
    sql.run("CREATE ROLE app; CREATE ROLE chosen; ALTER DATABASE postgres SET role = app")
        .await;
    let user = async |config: &Config, protocol| {
        let mut connection = Connection::connect(config, protocol).await.unwrap();
        let rows = connection.run("RESET ROLE; SELECT current_user").await;
        rows[0][0].clone().unwrap()
    };
    assert_eq!(user(&config, Replication::Off).await, "postgres");
    assert_eq!(user(&config, Replication::Database).await, "postgres");
    for name in ["role", "ROLE"] {
        let address = format!("{}?options=-c%20{name}%3Dchosen", server.url("postgres"));
        assert_eq!(
            user(&Config::parse(&address).unwrap(), Replication::Off).await,
            "chosen"
        );
    }
    let address = format!(
        "{}?options=-c%20other.role%3Dchosen",
        server.url("postgres")
    );
    assert_eq!(
        user(&Config::parse(&address).unwrap(), Replication::Off).await,
        "postgres"
    );
    sql.run("ALTER ROLE postgres SET role = chosen").await;
    assert_eq!(user(&config, Replication::Off).await, "chosen");
    // PostgreSQL skips an invalid setting, and keeps the database's.
    sql.run("DROP ROLE chosen").await;
    assert_eq!(user(&config, Replication::Off).await, "postgres");
}

#[tokio::test]
async fn role_level_settings_are_overridden_on_each_major() {
    let server = Server::start().await.unwrap();
    let config = server.config("postgres");
    let mut sql = connect(&config).await;
    let settings = [
        ("statement_timeout", "'20ms'", "0"),
        ("lock_timeout", "'1ms'", "0"),
        ("idle_in_transaction_session_timeout", "'1ms'", "0"),
        ("idle_session_timeout", "'1ms'", "0"),
        ("transaction_timeout", "'1ms'", "0"),
        ("default_transaction_read_only", "on", "off"),
        (
            "default_transaction_isolation",
            "serializable",
            "read committed",
        ),
        ("search_path", "elsewhere", "pg_catalog, pg_temp"),
        ("datestyle", "'German'", "ISO, MDY"),
        ("intervalstyle", "iso_8601", "postgres"),
        ("extra_float_digits", "0", "3"),
        ("bytea_output", "escape", "hex"),
        ("row_security", "off", "on"),
        ("quote_all_identifiers", "on", "off"),
        ("exit_on_error", "on", "off"),
        ("gin_fuzzy_search_limit", "100", "0"),
        ("standard_conforming_strings", "off", "on"),
    ];
    let is_known = |name: &str| name != "transaction_timeout" || sql.server_version() >= 170_000;
    let settings: Vec<_> = settings
        .into_iter()
        .filter(|(name, ..)| is_known(name))
        .collect();
    for (name, value, _) in &settings {
        // PostgreSQL 19 does not allow turning off `standard_conforming_strings`.
        let set = sql
            .batch_execute(&format!("ALTER ROLE postgres SET {name} = {value}"))
            .await;
        assert!(
            set.is_ok() || *name == "standard_conforming_strings",
            "{set:?}"
        );
    }
    for protocol in [Replication::Off, Replication::Database] {
        let mut connection = Connection::connect(&config, protocol).await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
        for (name, _, expected) in &settings {
            let rows = connection.run(&format!("SHOW {name}")).await;
            assert_eq!(rows, [[Some((*expected).to_owned())]], "{name}");
        }
        let slow = "CREATE TABLE IF NOT EXISTS public.t (); SELECT pg_sleep(0.1)";
        connection.run(slow).await;
    }
    catalog::try_replication(&config).await.unwrap();
    if sql.server_version() >= 170_000 {
        // This makes `transaction_timeout` end every login that does not override it.
        let slow_login = "CREATE FUNCTION public.wait() RETURNS event_trigger LANGUAGE plpgsql \
                          AS 'BEGIN PERFORM pg_sleep(0.05); END'; \
                          CREATE EVENT TRIGGER wait ON login EXECUTE FUNCTION public.wait()";
        sql.batch_execute(slow_login).await.unwrap();
        let timeout = connect(&config)
            .await
            .value("SHOW transaction_timeout")
            .await;
        assert_eq!(timeout, "0");
    }
}

/// A proxy that behaves like a connection pooler: it rejects any startup message that has a
/// parameter in `unknown`.
async fn run_pooler(listener: TcpListener, port: u16, unknown: &[&str]) {
    while let Ok((mut client, _)) = listener.accept().await {
        let length = client.read_u32().await.unwrap();
        let mut message = vec![0; length as usize - 4];
        client.read_exact(&mut message).await.unwrap();
        let words = message.split(|byte| *byte == 0);
        let rejected = words.map(String::from_utf8_lossy);
        let rejected = rejected
            .into_iter()
            .find(|word| unknown.contains(&word.as_ref()));
        if let Some(word) = rejected {
            let text = format!("SFATAL\0C08P01\0Munsupported startup parameter: {word}\0\0");
            client.write_u8(b'E').await.unwrap();
            client.write_u32(text.len() as u32 + 4).await.unwrap();
            client.write_all(text.as_bytes()).await.unwrap();
            continue;
        }
        let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        server.write_u32(length).await.unwrap();
        server.write_all(&message).await.unwrap();
        // Serving one connection at a time is enough here.
        drop(copy_bidirectional(&mut client, &mut server).await);
    }
}

#[tokio::test]
async fn the_search_path_is_pinned_despite_url_options_or_a_pooler() {
    let server = Server::start().await.unwrap();
    let prepare = "ALTER ROLE postgres SET search_path = public, pg_catalog; \
                   CREATE FUNCTION public.upper(text) RETURNS text LANGUAGE sql AS $$SELECT 'replaced'$$";
    server.sql(prepare).await.unwrap();
    for unknown in [&[][..], &["search_path"]] {
        for options in ["", "&options=-c%20search_path%3Dpublic,pg_catalog"] {
            for protocol in [Replication::Off, Replication::Database] {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let port = listener.local_addr().unwrap().port();
                let url = format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable");
                let config = Config::parse(&format!("{url}{options}")).unwrap();
                let called = async {
                    let mut connection = Connection::connect(&config, protocol).await.unwrap();
                    connection.value("SELECT upper('a')").await
                };
                let called = tokio::select! {
                    called = called => called,
                    () = run_pooler(listener, server.port(), unknown) => panic!("no server is listening"),
                };
                assert_eq!(called, "A", "{unknown:?} {options} {protocol:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_pooler_is_detected_before_anything_is_created() {
    let server = Server::start().await.unwrap();
    for (unknown, problem) in [
        (&["idle_session_timeout"][..], None),
        (&["idle_session_timeout", "replication"], Some("PGC-S72")),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let url = format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable");
        let config = Config::parse(&url).unwrap();
        let attempt = async {
            let connection = Connection::connect(&config, Replication::Off).await;
            drop(connection.unwrap());
            catalog::try_replication(&config).await
        };
        let attempt = tokio::select! {
            attempt = attempt => attempt,
            () = run_pooler(listener, server.port(), unknown) => panic!("no server is listening"),
        };
        assert_eq!(
            attempt.as_ref().err().map(PgError::code),
            problem,
            "{attempt:?}"
        );
    }
}
