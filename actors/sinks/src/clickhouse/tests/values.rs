//! Edge values from a real PostgreSQL, in both formats and as the value of an added column.

use std::{error::Error, sync::Arc};

use anyhow::Result;
use pgcapture_engine::sink::{
    cells::Cell,
    event::Operation,
    table::{Column, Table},
};
use pgcapture_harness::{Server, Session, targets::clickhouse::ClickHouse};
use tokio_postgres::types::{FromSql, Kind, Type};

use super::fixture::{Fixture, schema, target};
use crate::{
    sink::WriteError,
    testing::{batch, column, int8, row, table},
};

/// ClickHouse prints the same text as PostgreSQL.
const SAME: &str = "=";
const REJECTED: &str = "!";

/// A type, a value, and how ClickHouse prints it.
const CASES: &[(&str, &str, &str)] = &[
    ("bool", "t", "true"),
    ("int2", "-32768", SAME),
    ("int4", "-2147483648", SAME),
    ("int8", "9223372036854775807", SAME),
    ("oid", "4294967295", SAME),
    ("float4", "NaN", "nan"),
    ("float4", "1e-45", SAME),
    ("float8", "-Infinity", "-inf"),
    ("float8", "1.7976931348623157e308", "1.7976931348623157e308"),
    ("numeric(9,2)", "-9999999.99", SAME),
    ("numeric(9,2)", "0", "0"),
    ("numeric(9,2)", "NaN", REJECTED),
    ("numeric(18,0)", "999999999999999999", SAME),
    (
        "numeric(38,37)",
        "-0.0000000000000000000000000000000000001",
        SAME,
    ),
    (
        "numeric(76,1)",
        "-999999999999999999999999999999999999999999999999999999999999999999999999999.9",
        SAME,
    ),
    ("numeric(2,-3)", "99000", SAME),
    ("numeric(2,5)", "0.00099", SAME),
    ("numeric(77,1)", "1.5", SAME),
    ("numeric", "-Infinity", SAME),
    ("numeric", "1e100", SAME),
    ("text", "\t\n\\N '𝄞", SAME),
    ("text", "", SAME),
    ("char(3)", "a", SAME),
    ("bytea", "\\x005c41", "\0\\A"),
    ("uuid", "00112233-4455-6677-8899-aabbccddeeff", SAME),
    ("date", "0001-01-01", SAME),
    ("date", "9999-12-31", SAME),
    ("date", "10000-01-01", REJECTED),
    ("date", "0001-12-31 BC", REJECTED),
    ("date", "infinity", REJECTED),
    ("timestamp", "0001-01-01 00:00:00.000001", SAME),
    ("timestamp", "1969-12-31 23:59:59.999999", SAME),
    ("timestamp", "-infinity", REJECTED),
    (
        "timestamptz",
        "9999-12-31 23:59:59.999999+00",
        "9999-12-31 23:59:59.999999",
    ),
    ("timestamptz", "infinity", REJECTED),
    ("time", "24:00", SAME),
    ("timetz", "00:00+15:59", SAME),
    ("interval", "1 mon -1 day 0.000001 sec", SAME),
    ("json", "{\"a\":  1}", SAME),
    ("jsonb", "{\"\": [1e20]}", SAME),
    ("inet", "::ffff:1.2.3.4/120", SAME),
    ("int4range", "[1,5)", SAME),
    ("mood", "é \"x\"", SAME),
    ("mood[]", "{ok,NULL}", "['ok',NULL]"),
    ("int4[]", "{}", "[]"),
    ("int4[]", "{1,NULL}", "[1,NULL]"),
    ("int4[]", "{{1,2},{3,NULL}}", REJECTED),
    ("int4[]", "[0:1]={1,2}", REJECTED),
    ("text[]", "{\"NULL\",NULL,\"\"}", "['NULL',NULL,'']"),
    ("numeric(4,2)[]", "{-1.25}", "[-1.25]"),
    ("interval[]", "{\"1 day\"}", "['1 day']"),
    ("date[]", "{2024-02-29}", "['2024-02-29']"),
    ("date[]", "{infinity}", REJECTED),
];

struct Raw(Vec<u8>);

impl FromSql<'_> for Raw {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Self(raw.to_vec()))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

struct Sample {
    /// Its `existing_rows_value` is the value's text.
    column: Column,
    binary: Cell<'static>,
    text: String,
    wanted: String,
}

async fn sample(
    session: &Session,
    (kind, value, wanted): (&str, &str, &str),
    number: u32,
) -> Result<Sample> {
    let query = format!("SELECT $v${value}$v$::{kind}");
    let statement = session.client.prepare(&query).await?;
    let described = &statement.columns()[0];
    let mut element = described.type_();
    if let Kind::Array(member) = element.kind() {
        element = member;
    }
    let text = session.value(&query).await?;
    let column = Column {
        base_type_oid: element.oid(),
        type_modifier: described.type_modifier(),
        is_array: kind.ends_with("[]"),
        enum_labels: Vec::from_iter(kind.starts_with("mood").then(|| "ok".to_owned())),
        // The row of NULLs makes these columns nullable.
        is_not_null: number.is_multiple_of(2),
        existing_rows_value: Some(text.clone()),
        ..column(&format!("v{number}"), number, described.type_().oid())
    };
    let binary = Cell::Binary(
        session
            .client
            .query_one(&statement, &[])
            .await?
            .get::<_, Raw>(0)
            .0
            .leak(),
    );
    let wanted = if wanted == SAME {
        text.clone()
    } else {
        wanted.to_owned()
    };
    Ok(Sample {
        column,
        binary,
        text,
        wanted,
    })
}

/// Writes five rows: one from before the columns were added, and then the values in binary and in
/// text format, NULLs, and unchanged values.
async fn compare(
    server: &ClickHouse,
    it: &mut Fixture<'_>,
    database: &str,
    samples: &[Sample],
) -> Result<()> {
    let mut t = table("t", vec![column("id", 1, 20)]);
    it.write([row(
        1,
        &Arc::new(t.clone()),
        Operation::Insert,
        vec![int8(1)],
    )])
    .await?;
    t.columns.extend(samples.iter().map(|it| it.column.clone()));
    it.write([schema(2, &t)]).await?;
    let t = Arc::new(t);
    let write = |lsn, id, cell: fn(&Sample) -> Cell| {
        let cells = [int8(id)].into_iter().chain(samples.iter().map(cell));
        row(lsn, &t, Operation::Update, cells.collect())
    };
    it.write([
        write(3, 2, |it| it.binary),
        write(4, 3, |it| Cell::Text(it.text.as_bytes())),
        write(5, 4, |it| it.binary),
    ])
    .await?;
    it.write([write(6, 4, |_| Cell::Absent)]).await?;
    it.write([write(7, 5, |_| Cell::Null), write(8, 4, |_| Cell::Absent)])
        .await?;
    let rows = server
        .query(&format!("SELECT * FROM {database}.t ORDER BY id"))
        .await?;
    for (index, sample) in samples.iter().enumerate() {
        let found = Vec::from_iter(rows.iter().map(|row| row[index + 1].clone()));
        let wanted = [true, true, true, true, false].map(|it| it.then(|| sample.wanted.clone()));
        assert_eq!(found, wanted, "{}", sample.text);
    }
    assert_eq!(it.requested(), "");
    Ok(())
}

/// Finds a row's unchanged value by a key that has all these columns.
async fn look_up(it: &mut Fixture<'_>, samples: &[Sample]) -> Result<()> {
    let columns = samples.iter().map(|it| it.column.clone());
    let mut t = table("keyed", columns.chain([column("large", 999, 20)]).collect());
    (t.oid, t.key) = (2, (0..samples.len()).collect());
    let t = Arc::new(t);
    for (lsn, cell) in [(10, int8(7)), (11, Cell::Absent)] {
        let cells = samples.iter().map(|it| it.binary).chain([cell]);
        it.write([row(lsn, &t, Operation::Update, cells.collect())])
            .await?;
    }
    assert_eq!(it.query("SELECT large FROM $.keyed").await?, "7");
    Ok(())
}

pub(super) async fn edge_values(server: &ClickHouse) -> Result<()> {
    let postgres = Server::start().await?;
    let session = postgres.session("postgres").await?;
    session
        .sql("SET TimeZone = UTC; CREATE TYPE mood AS ENUM ('ok', 'é \"x\"')")
        .await?;
    let (mut fitting, mut unfit) = (Vec::new(), Vec::new());
    for (case, number) in CASES.iter().zip(2..) {
        match case.2 {
            REJECTED => unfit.push(sample(&session, (case.0, case.1, SAME), number).await?),
            _ => fitting.push(sample(&session, *case, number).await?),
        }
    }
    let mut it = Fixture::open(server, "fitting").await?;
    compare(server, &mut it, "fitting", &fitting).await?;
    look_up(&mut it, &fitting).await?;
    let number = CASES.iter().take_while(|it| it.0 != "mood[]").count() + 2;
    let cast = format!("SELECT sum(has(v{number}::Array(Nullable(String)), 'ok')) FROM $.t");
    assert_eq!(it.query(&cast).await?, "4");

    for sample in &unfit {
        let t = Arc::new(Table {
            oid: 1,
            ..table("u", vec![column("id", 1, 20), sample.column.clone()])
        });
        let cells = [
            Cell::Null,
            sample.binary,
            Cell::Text(sample.text.as_bytes()),
        ];
        let events = cells.map(|cell| row(9, &t, Operation::Insert, vec![int8(1), cell]));
        let result = it.sink.write(&batch(events)).await;
        let Err(WriteError::Rejected { written: 0, events }) = result else {
            panic!("{}: {result:?}", sample.text);
        };
        assert!(matches!(&events[..], [(1, reason), (2, _)] if reason.contains("text_columns")));
    }
    let names = Vec::from_iter(
        unfit
            .iter()
            .map(|it| format!("public.t.{}", it.column.name)),
    );
    let names = names.join(",");
    let mut it = Fixture::of(server, target(server, "unfit", &[("text_columns", &names)])).await?;
    compare(server, &mut it, "unfit", &unfit).await
}
