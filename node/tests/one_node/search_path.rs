//! The node's sessions never execute objects that another role has planted in `public`, and their
//! settings never reach the other clients of a pooler.

mod planned_code;

use pgcapture_actors::postgres::{Config, Connection, Replication};
use pgcapture_harness::{Consumer, Harness, Node, PgBouncer, Result, SOURCE, Server, Session};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
};

use crate::{PROGRAM, T, support::setups::captured_with};

/// Makes PgBouncer accept pgcapture's startup parameters and ignore them.
const IGNORING: &str = "ignore_startup_parameters = intervalstyle,extra_float_digits,bytea_output";

/// The application's objects, including shadows of built-in functions and operators in `public`
/// that log each call.
const SCHEMA: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app;
    CREATE TABLE t (id bigint PRIMARY KEY, v text, link regclass);
    INSERT INTO t VALUES (1, 'old', 't');
    CREATE FUNCTION public.concat(bigint, text, numeric) RETURNS text LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted concat'; RETURN pg_catalog.concat($1, $2, $3); END $$;
    CREATE FUNCTION public.format(text, text, text) RETURNS text LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted format'; RETURN pg_catalog.format($1, $2, $3); END $$;
    CREATE FUNCTION public.unnest(text[]) RETURNS SETOF text LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted unnest'; RETURN QUERY SELECT pg_catalog.unnest($1); END $$;
    CREATE FUNCTION public.same(oid, regproc) RETURNS bool LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted ='; RETURN $1 OPERATOR(pg_catalog.=) $2::oid; END $$;
    CREATE OPERATOR public.= (FUNCTION = public.same, LEFTARG = oid, RIGHTARG = regproc);
    RESET ROLE";

#[tokio::test(flavor = "multi_thread")]
async fn capture_dumps_and_tail_call_no_function_of_the_application() -> Result<()> {
    let harness = Harness::bare(Server::setup(), Node::setup(PROGRAM)).await?;
    harness.captures(SCHEMA, "").await?;
    let consumer = Consumer::of(SOURCE).open(&[&harness.node]).await?;
    let insert = "INSERT INTO t VALUES (2, 'new', 't')";
    harness.server.sql(insert).await?;
    let commands = "replica add own --source shop --kind source --url $URL
                    dump start shop --table public.t
                    source show shop
                    source set shop --tables public.t";
    harness.node.run(commands).await?;
    let has_both = |got: &[_]| (got.len() >= 2).then_some(());
    consumer.until("the change and the dump", has_both).await?;
    harness.caught_up().await?;
    let rows = harness.tail().await?;
    let inserted = rows.iter().find(|row| row["op"] == "INSERT");
    let link = inserted.map(|row| &row["new"]["link"]);
    assert_eq!(link.and_then(|it| it.as_str()), Some("t"), "{rows:?}");
    drop(consumer);
    harness
        .node
        .run("replica rm own --yes\nsource rm shop --yes")
        .await?;

    let log = harness.server.log();
    assert!(!log.contains("WARNING:  intercepted"), "{log}");
    // The application's own sessions do call the planted functions.
    harness.server.sql("SELECT unnest('{a}'::text[])").await?;
    assert!(
        harness
            .server
            .log()
            .contains("WARNING:  intercepted unnest")
    );
    Ok(())
}

/// Returns the settings of each client's pooled server session. Open transactions give each client a different one.
async fn pooled_settings(clients: &[Session]) -> Result<Vec<String>> {
    let all = "SELECT string_agg(name || '=' || setting, ' ' ORDER BY name) FROM pg_settings";
    let mut settings = Vec::new();
    for client in clients {
        client.sql("BEGIN").await?;
        settings.push(client.value(all).await?);
    }
    for client in clients {
        client.sql("COMMIT").await?;
    }
    Ok(settings)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_pooler_is_refused_before_a_session_is_changed() -> Result<()> {
    let mut harness = captured_with(T, "").await?;
    let round_robin = format!("{IGNORING}\nserver_round_robin = 1");
    for settings in ["", IGNORING, &round_robin] {
        let pooler = PgBouncer::with_settings(&harness.server, settings).await?;
        let url = pooler.url();
        let clients = [Session::connect(&url).await?, Session::connect(&url).await?];
        let before = pooled_settings(&clients).await?;
        harness.node.set("POOLER", &url);
        let commands = "source add other --url $POOLER # 3: PGC-S72
                        replica add r1 --source shop --kind source --url $POOLER # 3: PGC-S72
                        replica add r2 --source shop --follow --url $POOLER # 3: PGC-S72
                        doctor --url $POOLER --only pooler # 3: 1 error";
        harness.node.run(commands).await?;
        assert_eq!(pooled_settings(&clients).await?, before, "{settings}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_pooler_that_drops_the_settings_gets_them_after_the_login() -> Result<()> {
    let server = Server::start().await?;
    let defaults = "ALTER ROLE postgres SET search_path = public, pg_catalog;
                    ALTER ROLE postgres SET bytea_output = 'escape';
                    ALTER ROLE postgres SET lock_timeout = '1min'";
    server.sql(defaults).await?;
    let settings = format!("{IGNORING}\npool_mode = session");
    let pooler = PgBouncer::with_settings(&server, &settings).await?;
    let config = Config::parse(&pooler.url())?;
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    for (name, pinned) in [
        ("search_path", "pg_catalog, pg_temp"),
        ("bytea_output", "hex"),
        ("lock_timeout", "0"),
        ("application_name", config.application_name()),
    ] {
        let value: String = connection.query_value(&format!("SHOW {name}"), &[]).await?;
        assert_eq!(value, pinned);
    }
    drop(connection);
    let application = Session::connect(&pooler.url()).await?;
    let path = application.value("SHOW search_path").await?;
    assert_eq!(path, "public, pg_catalog");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_pooler_the_databases_role_is_refused_with_a_statement_that_overrides_it()
-> Result<()> {
    let server = Server::start().await?;
    let administrator = server.session("postgres").await?;
    administrator
        .sql("CREATE ROLE app; ALTER DATABASE postgres SET role = app")
        .await?;
    for ignoring in [IGNORING.to_owned(), format!("{IGNORING},role")] {
        let settings = format!("{ignoring}\npool_mode = session");
        // A new pooler has no server sessions from before the statement.
        let connect = async || -> Result<_> {
            let pooler = PgBouncer::with_settings(&server, &settings).await?;
            let mut connection =
                Connection::connect(&Config::parse(&pooler.url())?, Replication::Off).await?;
            Ok(connection
                .query_value::<String>("SELECT current_user::text", &[])
                .await?)
        };
        let refusal = connect().await.unwrap_err().to_string();
        let (_, statement) = refusal.split_once("to the server: ").expect(&refusal);
        administrator.sql(statement).await?;
        assert_eq!(connect().await?, "postgres");
        administrator
            .sql("ALTER ROLE postgres IN DATABASE postgres RESET role")
            .await?;
    }
    Ok(())
}

/// Forwards one connection, like a proxy that handles cancel requests itself: it reports another
/// process ID. The startup parameters in `dropped` get a name that has no effect.
async fn proxy_once(listener: TcpListener, port: u16, dropped: &[&str]) -> Result<()> {
    let (mut client, _) = listener.accept().await?;
    drop(listener);
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let length = client.read_u32().await?;
    let mut startup = vec![0; length as usize - 4];
    client.read_exact(&mut startup).await?;
    let mut startup = String::from_utf8(startup)?;
    for name in dropped {
        startup = startup.replace(name, &name.replace('_', "."));
    }
    server.write_u32(length).await?;
    server.write_all(startup.as_bytes()).await?;
    let mut tag = 0;
    while tag != b'K' {
        tag = server.read_u8().await?;
        let length = server.read_u32().await?;
        let mut body = vec![0; length as usize - 4];
        server.read_exact(&mut body).await?;
        if tag == b'K' {
            body.fill(1);
        }
        let message = [&[tag][..], &length.to_be_bytes(), &body].concat();
        client.write_all(&message).await?;
    }
    copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_rewrites_the_cancel_key_needs_no_second_connection() -> Result<()> {
    let server = Server::start().await?;
    for (replication, dropped) in [
        (Replication::Off, &[][..]),
        (Replication::Off, &["search_path"]),
        (Replication::Database, &["search_path", "bytea_output"]),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let config = Config::parse(&format!(
            "postgres://postgres@{address}/postgres?sslmode=disable"
        ))?;
        let client = async {
            let mut connection = Connection::connect(&config, replication).await?;
            let rows = connection.simple_query("SHOW search_path").await?;
            assert_eq!(rows[0].value::<String>()?, "pg_catalog, pg_temp");
            let rows = connection.simple_query("SELECT pg_backend_pid()").await?;
            assert_eq!(rows[0].value::<i32>()?, connection.backend_pid());
            Ok(())
        };
        tokio::try_join!(client, proxy_once(listener, server.port(), dropped))?;
    }
    Ok(())
}
