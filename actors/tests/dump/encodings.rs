//! Tests of dumping text that PostgreSQL cannot convert to UTF-8, and nested types without a binary
//! format.

use pgcapture_actors::{
    dump::RangeRetryPolicy,
    postgres::dump::{Replica, ReplicaKind, ReplicaOptions},
};
use pgcapture_proto::pgcapture::{Change, field::Value};

use super::world::{Harness, read, read_remaining, table, whole};
use crate::support::server::{Address as _, Sql as _, connect};

/// Creates a separate database that publishes all tables, runs `setup` in it and returns it as a
/// dump source.
async fn replica(harness: &mut Harness, encoding: &str, setup: &str) -> Replica {
    let create = format!(
        "CREATE DATABASE odd ENCODING '{encoding}' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0"
    );
    harness.run(&[&create]).await;
    let config = harness.source.config("odd");
    let mut sql = connect(&config).await;
    sql.run("CREATE PUBLICATION p FOR ALL TABLES").await;
    sql.run(setup).await;
    let options = harness.options(ReplicaKind::Source).await;
    Replica::new(ReplicaOptions { config, ..options })
}

fn values(rows: &[Change], column: usize) -> Vec<Option<Value>> {
    let value = |row: &Change| row.new[column].value.clone();
    rows.iter().map(value).collect()
}

fn binary(bytes: impl AsRef<[u8]>) -> Option<Value> {
    Some(Value::Binary(bytes.as_ref().to_vec().into()))
}

#[tokio::test]
async fn unconvertible_text_costs_one_retry() {
    let mut harness = Harness::of(&[]).await;
    let setup = "CREATE DOMAIN label AS text; CREATE TABLE \"Größe\" (\"Maß\" label, a text[]); \
                 INSERT INTO \"Größe\" VALUES ('é', NULL), (E'\\x81', '{ö}')";
    let replica = replica(&mut harness, "WIN1252", setup).await;
    let table = table(&replica, "public.Größe").await;
    let mut reader = replica.open(whole(&table)).await.unwrap();
    let error = read_remaining(&mut reader).await.unwrap_err();
    assert_eq!(error.retry_policy(), RangeRetryPolicy::Retry, "{error}");
    let rows = read(&replica, whole(&table)).await.unwrap();
    assert_eq!((&*rows[0].table, &*rows[0].new[0].name), ("Größe", "Maß"));
    assert_eq!(values(&rows, 0), [binary("é"), binary("\u{81}")]);
    let Some(Value::Binary(array)) = &rows[1].new[1].value else {
        panic!("{rows:?}");
    };
    assert!(array.ends_with(&[&[0, 0, 0, 2], "ö".as_bytes()].concat()));
}

#[tokio::test]
async fn sql_ascii_text_is_dumped_as_raw_bytes() {
    let mut harness = Harness::of(&[]).await;
    // An array of a type without a binary format is sent as text. Here that text is not valid
    // UTF-8.
    let setup = "CREATE TABLE t (v text, who aclitem[], n int); \
                 DO $$ BEGIN EXECUTE format('CREATE ROLE %I', E'\\xe9'); END $$; \
                 INSERT INTO t VALUES (E'caf\\xe9', ARRAY[format('%I=r/postgres', E'\\xe9')]::aclitem[], 7), \
                 ('é', '{postgres=r/postgres}', 8)";
    let replica = replica(&mut harness, "SQL_ASCII", setup).await;
    let table = table(&replica, "public.t").await;
    let rows = read(&replica, whole(&table)).await.unwrap();
    assert_eq!(values(&rows, 0), [binary(b"caf\xe9"), binary("é")]);
    let whole = Some(Value::Text("{postgres=r/postgres}".to_owned()));
    let odd = values(&rows, 1).remove(0);
    assert!(
        matches!(&odd, Some(Value::Binary(text)) if text.contains(&0xe9)),
        "{odd:?}"
    );
    assert_eq!(values(&rows, 1)[1], whole);
    assert_eq!(
        values(&rows, 2),
        [binary([0, 0, 0, 7]), binary([0, 0, 0, 8])]
    );
}
