//! Values from PostgreSQL in both of its formats, written as Parquet and read by DuckDB.

use std::{error::Error, path::Path, sync::Arc};

use bytes::Bytes;
use pgcapture_engine::sink::{cells::Cell, event::Operation, settings::Format, table::Column};
use pgcapture_harness::{Folder, Result, Server, targets::lake::DuckDb};
use tokio_postgres::{
    Client, NoTls,
    types::{FromSql, Kind, Type},
};

use super::support::{lines, local, names, open};
use crate::{
    files::Files,
    sink::{Connector as _, WriteError},
    testing::{batch, column, orders, row, table},
};

const REJECTED: &str = "rejected";

/// A PostgreSQL type, DuckDB's type, and values with DuckDB's text. An empty text means the same.
type Case = (
    &'static str,
    &'static str,
    &'static [(&'static str, &'static str)],
);

#[rustfmt::skip]
const CASES: &[Case] = &[
    ("bool", "BOOLEAN", &[("true", ""), ("false", "")]),
    ("int2", "SMALLINT", &[("-32768", ""), ("32767", "")]),
    ("int4", "INTEGER", &[("-2147483648", ""), ("2147483647", "")]),
    ("int8", "BIGINT", &[("-9223372036854775808", ""), ("9223372036854775807", "")]),
    ("oid", "BIGINT", &[("4294967295", "")]),
    ("float4", "FLOAT", &[("nan", ""), ("-inf", ""), ("-0.0", ""), ("3.4028235e+38", "")]),
    ("float8", "DOUBLE", &[("nan", ""), ("inf", ""), ("5e-324", ""), ("0.1", "")]),
    ("numeric(4,2)", "DECIMAL(4,2)", &[("-99.99", ""), ("0.00", ""), ("0.10", ""), ("NaN", REJECTED)]),
    ("numeric(18,0)", "DECIMAL(18,0)", &[("999999999999999999", ""), ("10000", "")]),
    ("numeric(19,0)", "DECIMAL(19,0)", &[("-9999999999999999999", "")]),
    ("numeric(38,10)", "DECIMAL(38,10)", &[("-9999999999999999999999999999.9999999999", ""), ("0.0000000001", "")]),
    ("numeric(39,0)", "VARCHAR", &[("999999999999999999999999999999999999999", "")]),
    ("numeric", "VARCHAR", &[("NaN", ""), ("-Infinity", ""), ("1.500", "")]),
    ("text", "VARCHAR", &[("", ""), ("𝄞é\n\\N", "")]),
    ("char(3)", "VARCHAR", &[("a", "a  ")]),
    ("bytea", "BLOB", &[("\\x00ff41", "\\x00\\xFFA"), ("", "")]),
    ("uuid", "UUID", &[("ffffffff-0000-4000-8000-0123456789ab", "")]),
    ("json", "JSON", &[("{\"a\": 1,  \"a\": \"\\u0000\"}", ""), ("null", "")]),
    ("jsonb", "JSON", &[("{\"\": [1.0, {}]}", "")]),
    ("date", "DATE", &[
        ("1969-12-31", ""), ("5874897-12-31", ""), ("4713-01-01 BC", "4713-01-01 (BC)"),
        ("infinity", REJECTED), ("-infinity", REJECTED),
    ]),
    ("time", "TIME", &[("00:00:00", ""), ("23:59:59.999999", ""), ("24:00:00", REJECTED)]),
    ("timestamp", "TIMESTAMP", &[
        ("1969-12-31 23:59:59.999999", ""), ("4713-01-01 BC", "4713-01-01 (BC) 00:00:00"),
        ("294247-01-10 04:00:54.775806", ""), ("294247-01-10 04:00:54.775807", REJECTED),
        ("294276-12-31", REJECTED), ("infinity", REJECTED), ("-infinity", REJECTED),
    ]),
    ("timestamptz", "TIMESTAMP WITH TIME ZONE", &[
        ("2030-01-31 10:00:00.5+02", "2030-01-31 08:00:00.5+00"), ("-infinity", REJECTED),
    ]),
    ("timetz", "VARCHAR", &[("24:00:00-15:59", "")]),
    ("interval", "VARCHAR", &[("1 mon -1 days +00:00:00.000001", "")]),
    ("inet", "VARCHAR", &[("::ffff:1.2.3.4/120", "")]),
    ("varbit", "VARCHAR", &[("100000001", "")]),
    ("int4range", "VARCHAR", &[("empty", ""), ("[1,)", "")]),
    ("tsvector", "VARCHAR", &[("'a':1A", "")]),
    ("int2vector", "VARCHAR", &[("1 -2", "")]),
    ("int4[]", "INTEGER[]", &[
        ("{}", "[]"), ("{NULL}", "[NULL]"), ("{1,NULL,3}", "[1, NULL, 3]"),
        ("{{1},{2}}", REJECTED), ("[0:1]={1,2}", REJECTED), ("[-1:0][2:2]={{NULL},{1}}", REJECTED),
    ]),
    ("text[]", "VARCHAR[]", &[("{\"\",\"NULL\",NULL,\"a,b\"}", "['', 'NULL', NULL, 'a,b']")]),
    ("numeric(20,2)[]", "DECIMAL(20,2)[]", &[("{-1.5,NULL}", "[-1.50, NULL]"), ("{1,NaN}", REJECTED)]),
    ("date[]", "DATE[]", &[("{2000-01-01}", "[2000-01-01]"), ("{infinity}", REJECTED)]),
    ("bool[]", "BOOLEAN[]", &[("{t,NULL,f}", "[true, NULL, false]")]),
    ("jsonb[]", "JSON[]", &[("{1,NULL}", "[1, NULL]")]),
    ("inet[]", "VARCHAR[]", &[("{10.0.0.1}", "[10.0.0.1]")]),
];

struct Raw(Bytes);

impl FromSql<'_> for Raw {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(Bytes::copy_from_slice(raw)))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

/// Returns a column of the type, and each value in binary format and in text format.
async fn sample(
    client: &Client,
    (type_name, _, values): &Case,
) -> Result<(Column, Vec<[Cell<'static>; 2]>)> {
    let sql = format!("SELECT $1::text::{type_name}, format('%s', $1::text::{type_name})");
    let statement = client.prepare(&sql).await?;
    let described = &statement.columns()[0];
    let mut column = column("v", 1, described.type_().oid());
    column.type_modifier = described.type_modifier();
    if let Kind::Array(element) = described.type_().kind() {
        (column.is_array, column.base_type_oid) = (true, element.oid());
    }
    let mut cells = Vec::new();
    for (value, _) in *values {
        let row = client.query_one(&statement, &[value]).await?;
        let (Raw(binary), Raw(text)) = (row.get(0), row.get(1));
        cells.push([
            Cell::Binary(binary.to_vec().leak()),
            Cell::Text(text.to_vec().leak()),
        ]);
    }
    Ok((column, cells))
}

/// Writes the cells and a NULL. Returns each row as DuckDB's type and text, or as `REJECTED`.
async fn round_trip(
    duckdb: &mut DuckDb,
    (root, options): (&Path, &[(&str, &str)]),
    column: &Column,
    cells: &[[Cell<'_>; 2]],
) -> Result<Vec<String>> {
    let table = Arc::new(table("t", vec![column.clone()]));
    let cells = cells.iter().flatten().chain([&Cell::Null]).zip(1..);
    let rows = cells.map(|(cell, lsn)| row(lsn, &table, Operation::Insert, vec![*cell]));
    let mut rows: Vec<_> = rows.collect();
    let mut sink = open(&local(root, Format::Parquet, options)).await?.sink;
    let mut rejected = Vec::new();
    while let Err(error) = sink.write(&batch(rows.clone())).await {
        let WriteError::Rejected { written: 0, events } = error else {
            panic!("{error:?}");
        };
        assert!(rejected.is_empty() && names(&root.join("public")).is_empty());
        for (index, reason) in events.into_iter().rev() {
            assert!(reason.contains("\"v\"") && reason.contains("string_columns"));
            rows.remove(index);
            rejected.insert(0, index);
        }
    }
    let glob = root.join("public/t/*.parquet");
    let query = format!(
        "SELECT typeof(v), v FROM '{}' ORDER BY _pgc_version",
        glob.display()
    );
    let mut rows = lines(duckdb.query(&query).await?);
    for index in rejected {
        rows.insert(index, REJECTED.to_owned());
    }
    Ok(rows)
}

async fn check_cases(client: &Client) -> Result<()> {
    let (folder, duckdb) = (Folder::new(None)?, &mut DuckDb::start()?);
    client.batch_execute("SET TimeZone = 'UTC'").await?;
    for (index, case @ (type_name, read_type, values)) in CASES.iter().enumerate() {
        let (column, cells) = sample(client, case).await?;
        let expected = values.iter().map(|(value, read)| match *read {
            REJECTED => REJECTED.to_owned(),
            "" => format!("{read_type}|{value}"),
            read => format!("{read_type}|{read}"),
        });
        let mut expected: Vec<_> = expected.flat_map(|it| [it.clone(), it]).collect();
        expected.push(format!("{read_type}|∅"));
        let root = folder.path().join(format!("typed-{index}"));
        let rows = round_trip(duckdb, (&root, &[]), &column, &cells).await?;
        assert_eq!(rows, expected, "{type_name}");

        let texts = cells.iter().flatten().filter_map(|cell| match cell {
            Cell::Text(text) => Some(format!("VARCHAR|{}", String::from_utf8_lossy(text))),
            Cell::Absent | Cell::Null | Cell::Binary(_) => None,
        });
        let mut expected: Vec<_> = texts.flat_map(|it| [it.clone(), it]).collect();
        expected.push("VARCHAR|∅".to_owned());
        let root = folder.path().join(format!("string-{index}"));
        let options = [("string_columns", "a.b.c, public.*.\"v\"")];
        let rows = round_trip(duckdb, (&root, &options), &column, &cells).await?;
        assert_eq!(rows, expected, "{type_name} as a string");
    }
    Ok(())
}

#[tokio::test]
async fn values_are_kept_or_rejected_and_strings_hold_them_all() -> Result<()> {
    if !DuckDb::available()? {
        return Ok(());
    }
    let server = Server::start().await?;
    let (client, connection) = tokio_postgres::connect(&server.url("postgres"), NoTls).await?;
    tokio::select! {
        result = check_cases(&client) => result,
        ended = connection => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn check_warns_of_keyless_tables_and_unused_string_columns() -> Result<()> {
    let folder = Folder::new(None)?;
    let options = [("string_columns", "public.orders.note, public.orders.nope")];
    let files = Files::new(local(folder.path(), Format::Parquet, &options))?;
    let mut keyless = table("log", vec![column("line", 1, 25)]);
    keyless.key.clear();
    let warnings = files.check(&[orders(), Arc::new(keyless)]).await?;
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].contains("public.log") && warnings[1].contains("orders.nope"));
    Ok(())
}
