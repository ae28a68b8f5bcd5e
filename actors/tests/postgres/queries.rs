//! Tests typed queries: bound parameters, strict reading of columns, and sharing one session between
//! tokio-postgres and our own client.

use pgcapture_actors::postgres::{Connection, PgError, Replication, Row};
use pgcapture_engine::lsn::Lsn;
use pgcapture_harness::Server;

use crate::support::server::{Address as _, Sql as _};

async fn session() -> (Server, Connection) {
    let server = Server::setup().start().await.unwrap();
    let connection = server.connect("postgres").await;
    (server, connection)
}

fn message<T: std::fmt::Debug>(result: Result<T, PgError>) -> String {
    result.unwrap_err().to_string()
}

#[tokio::test]
async fn parameters_arrive_unchanged_and_both_formats_read_alike() {
    let (_server, mut sql) = session().await;
    let text = "it's \\ \"quoted\"; $2 -- é";
    let names = vec!["a,b".to_owned(), String::new(), "NULL".to_owned()];
    let statement = "SELECT $1 AS text, $2 AS names, $3 AS oid, $4 AS lsn, $5 AS absent, $6 AS number, $7 AS flag";
    let (lsn, absent) = (Lsn(u64::MAX - 1), None::<i32>);
    let row = sql
        .query_one(
            statement,
            &[&text, &names, &u32::MAX, &lsn, &absent, &i64::MIN, &true],
        )
        .await
        .unwrap();
    assert_eq!(row.get::<String>("text").unwrap(), text);
    assert_eq!(row.get::<Vec<String>>("names").unwrap(), names);
    assert_eq!(row.get::<u32>("oid").unwrap(), u32::MAX);
    assert_eq!(row.get::<Lsn>("lsn").unwrap(), lsn);
    assert_eq!(row.get::<Option<i32>>("absent").unwrap(), None);
    assert_eq!(row.get::<i64>("number").unwrap(), i64::MIN);
    assert!(row.get::<bool>("flag").unwrap());

    let statement = "SELECT 'r'::\"char\" AS kind, ''::\"char\" AS empty, 'n'::name AS name, \
        (-3)::int2 AS small, '4000000000'::xid AS xid, '5000000000'::xid8 AS xid8, 0.5::float4 AS half, \
        '\\x00ff'::bytea AS bytes, '1/A'::pg_lsn AS lsn, false AS flag";
    let check = |row: &Row| {
        let texts = ["kind", "empty", "name"].map(|name| row.get::<String>(name).unwrap());
        assert_eq!(texts, ["r", "", "n"]);
        let numbers = ["small", "xid", "xid8"].map(|name| row.get::<i64>(name).unwrap());
        assert_eq!(numbers, [-3, 4_000_000_000, 5_000_000_000]);
        assert_eq!(row.get::<f64>("half").unwrap().to_string(), "0.5");
        assert_eq!(row.get::<Vec<u8>>("bytes").unwrap(), [0, 255]);
        assert_eq!(row.get::<Lsn>("lsn").unwrap(), Lsn((1 << 32) + 10));
        assert!(!row.get::<bool>("flag").unwrap());
    };
    check(&sql.query_one(statement, &[]).await.unwrap());
    check(&sql.simple_query(statement).await.unwrap()[0]);
}

#[tokio::test]
async fn a_wrong_name_type_or_row_count_is_an_error_and_not_a_default() {
    let (_server, mut sql) = session().await;
    let statement =
        "SELECT 'secret' AS text, NULL::bool AS absent, -1 AS number, 1 AS twice, 2 AS twice";
    let binary = sql.query_one(statement, &[]).await.unwrap();
    let text = sql.simple_query(statement).await.unwrap().remove(0);
    for row in [binary, text] {
        assert!(message(row.get::<String>("txet")).contains("no column \"txet\""));
        assert!(message(row.get::<bool>("absent")).contains("NULL in column \"absent\""));
        assert!(message(row.get::<u32>("number")).contains("cannot be read as u32"));
        assert!(message(row.get::<i32>("twice")).contains("several columns"));
        assert!(message(row.value::<String>()).contains("5 columns"));
        let mismatch = message(row.get::<Option<bool>>("text"));
        assert!(
            mismatch.contains("\"text\"") && !mismatch.contains("secret"),
            "{mismatch}"
        );
    }
    let series = "SELECT generate_series(1, $1)";
    assert!(message(sql.query_one(series, &[&0_i32]).await).contains("no rows"));
    assert!(message(sql.query_opt(series, &[&2_i32]).await).contains("2 rows"));
    assert!(sql.query_opt(series, &[&0_i32]).await.unwrap().is_none());
}

#[tokio::test]
async fn the_session_stays_usable_after_a_failed_statement() {
    let (_server, mut sql) = session().await;
    sql.run("CREATE TYPE mood AS ENUM ('fine')").await;
    let late_failure = "SELECT 1 / (50000 - n) FROM generate_series(1, 50000) n";
    let user_type = "SELECT 'fine'::mood FROM generate_series(1, 50000)";
    for (statement, sqlstate) in [
        ("SELEC 1", Some("42601")),
        (late_failure, Some("22012")),
        ("SELECT '\0'", None),
        (user_type, None),
    ] {
        let error = sql.query(statement, &[]).await.unwrap_err();
        let found = error.server_error().map(|it| it.sqlstate.as_str());
        assert_eq!(found, sqlstate, "{statement}: {error}");
        assert_eq!(sql.query_value::<i32>("SELECT 7", &[]).await.unwrap(), 7);
        assert_eq!(sql.value("SELECT 8").await, "8");
    }
    assert_eq!(
        sql.value("SELECT count(*) FROM pg_prepared_statements")
            .await,
        "0"
    );
}

#[tokio::test]
async fn both_clients_share_a_transaction_with_large_values_and_notices() {
    let (_server, mut sql) = session().await;
    sql.run(
        "BEGIN; CREATE TABLE t (body text); CREATE FUNCTION noisy(n int) RETURNS int \
         LANGUAGE plpgsql AS $$ BEGIN RAISE NOTICE 'row %', n; RETURN n; END $$",
    )
    .await;
    let large = "x".repeat(3 << 20);
    sql.execute("INSERT INTO t VALUES ($1)", &[&large])
        .await
        .unwrap();
    assert_eq!(
        sql.value("SELECT length(body) FROM t").await,
        large.len().to_string()
    );
    let read: String = sql.query_value("SELECT body FROM t", &[]).await.unwrap();
    assert!(read == large, "{} bytes were read", read.len());
    let noisy = "SELECT noisy(n) FROM generate_series(1, 20000) n";
    let numbers: Vec<i32> = sql.query_column(noisy, &[]).await.unwrap();
    assert!(numbers.into_iter().eq(1..=20_000));
    sql.run("ROLLBACK").await;
    let is_dropped = sql.query_value::<bool>("SELECT to_regclass($1) IS NULL", &[&"t"]);
    assert!(is_dropped.await.unwrap());
}

#[tokio::test]
async fn a_terminated_session_and_a_walsender_give_errors() {
    let (server, mut sql) = session().await;
    let config = server.config("postgres");
    let walsender = Connection::connect(&config, Replication::Database).await;
    let error = walsender.unwrap().query("SELECT 1", &[]).await.unwrap_err();
    assert!(
        error.server_error().is_some() || matches!(error, PgError::Closed),
        "{error}"
    );
    let terminate = "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)";
    let error = sql.execute(terminate, &[]).await.unwrap_err();
    assert!(matches!(error, PgError::Closed | PgError::Io(_)), "{error}");
}
