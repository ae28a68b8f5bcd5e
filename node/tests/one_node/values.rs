//! Every value that a database can hold is delivered, and `tail` displays it as PostgreSQL does.

use pgcapture_harness::{Harness, Node, Result, Server};
use serde_json::json;

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread")]
async fn a_sql_ascii_database_is_captured_byte_for_byte() -> Result<()> {
    let server = Server::setup()
        .initdb("--encoding=SQL_ASCII")
        .initdb("--locale=C");
    let harness = Harness::bare(server, Node::setup(PROGRAM)).await?;
    let table = "CREATE TABLE odd (id int PRIMARY KEY, note text)";
    harness.captures(table, "").await?;
    let consumer = harness.consumer().await?;
    let insert = "INSERT INTO odd VALUES (1, 'é'), (2, E'caf\\xe9'), (3, 'after')";
    harness.server.sql(insert).await?;
    consumer.caught_up(&harness.server).await?;
    let rows = consumer.rows("odd").into_iter();
    let notes: Vec<_> = rows.filter_map(|row| row["note"].clone()).collect();
    assert_eq!(notes, ["é", "\\x636166e9", "after"]);
    Ok(())
}

/// Every kind of column type, each with a sample value.
const COLUMNS: &[(&str, &str)] = &[
    ("price", "19.99"),
    ("code", "1633837924"),
    ("born", "0044-03-15 BC"),
    ("mood", "sad"),
    ("feeling", "sad"),
    ("pair", "(1,\"a b\")"),
    (
        "nested",
        "(\"(1,\"\"a b\"\")\",\"{NULL,\"\"null\"\",\"\"x y\"\"}\",t,\"2020-01-01 10:00+02\")",
    ),
    ("span", "[1.5,2)"),
    ("int4range", "[1,5)"),
    ("tstzrange", "[2020-01-01 10:00+02,)"),
    ("int4multirange", "{[1,3),[7,9)}"),
    ("date", "9999-12-31"),
    ("date", "5874897-12-31"),
    ("date", "4713-01-01 BC"),
    ("date", "infinity"),
    ("timestamp", "12024-01-01 24:00"),
    ("timestamptz", "9999-12-31 23:59:59.999999+00"),
    ("timestamptz", "0044-03-15 10:00+00 BC"),
    ("time", "24:00"),
    ("timetz", "10:00+02"),
    ("timetz", "10:00:00.5-03:30"),
    ("interval", "1 mon -2 days 03:00"),
    ("interval", "-1 year +2 mons -00:00:00.5"),
    ("inet", "10.1.2.3/24"),
    ("inet", "10.1.2.3"),
    ("inet", "::10.1.2.3"),
    ("inet", "2001:db8::1/64"),
    ("cidr", "10.1.0.0/16"),
    ("macaddr", "08:00:2b:01:02:03"),
    ("macaddr8", "08:00:2b:01:02:03:04:05"),
    ("bit(5)", "10101"),
    ("varbit", "1"),
    ("money", "-1234567.89"),
    ("point", "(1,2.5)"),
    ("line", "{1,2,3}"),
    ("lseg", "[(1,2),(3,4)]"),
    ("box", "(3,4),(1,2)"),
    ("path", "((1,2),(3,4))"),
    ("path", "[(1,2),(3,4)]"),
    ("polygon", "((1,2),(3,4),(5,6))"),
    ("circle", "<(1e20,2),0.0001>"),
    ("pg_lsn", "16/B374D848"),
    ("tsvector", "a:1A b 'it''s'"),
    ("tsquery", "'a b' & !(c:*AB | d) <2> (e <-> f)"),
    ("jsonpath", "$.a[*] ? (@ > 1)"),
    ("uuid", "00112233-4455-6677-8899-aabbccddeeff"),
    ("bytea", "\\x00ff"),
    ("\"char\"", "x"),
    ("name", "a"),
    ("xml", "<a>b</a>"),
    ("char(5)", "ab"),
    ("regclass", "pg_class"),
    ("numeric", "12345678901234567890.000123000"),
    ("numeric", "NaN"),
    ("float4", "1234567"),
    ("float4", "0.1"),
    ("float8", "1e-7"),
    ("float8", "-Infinity"),
    ("int8", "-9223372036854775808"),
    ("bool", "t"),
    ("oid", "4000000000"),
    ("txid_snapshot", "10:20:10,14"),
    ("int2vector", "1 2 3"),
    ("hstore", "a=>1, \"b \\\"c\"=>NULL"),
    ("ltree", "Top.Science"),
    ("citext", "Ab"),
    (
        "json",
        "{\"wei\": 123456789012345678901234, \"a\": 1.10, \"a\":2}",
    ),
    ("jsonb", "{\"wei\": 123456789012345678901234, \"a\": 1.10}"),
    ("mood[]", "{sad,NULL}"),
    ("feeling[]", "{sad}"),
    ("price[]", "{1.50}"),
    ("inet[]", "{10.0.0.1/8,::1}"),
    ("int[]", "{{1,2},{NULL,4}}"),
    ("text[]", "{\"a b\",null,\"null\"}"),
];

/// Converts a date or timestamp to ISO 8601, which has a year 0.
fn iso(text: &str) -> String {
    let (moment, is_before) = match text.strip_suffix(" BC") {
        Some(moment) => (moment, true),
        None => (text, false),
    };
    let moment = moment.replacen(' ', "T", 1).replace("+00", "Z");
    match moment.split_once('-') {
        Some((year, rest)) if is_before => {
            let year: i32 = year.parse().expect("a year");
            format!("-{:04}-{rest}", year - 1)
        }
        _ => moment,
    }
}

/// Returns the expected JSON for a value that PostgreSQL prints as `text`.
fn json_of(name: &str, text: &str, as_json: &str) -> String {
    let is_finite = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
    let is_exact = match name {
        "json" | "jsonb" | "code" | "bool" | "int8" | "oid" => true,
        "float4" | "float8" => is_finite && !text.ends_with("Infinity"),
        _ => false,
    };
    match name {
        _ if is_exact && name == "bool" => as_json.to_owned(),
        _ if is_exact => text.to_owned(),
        _ if name.ends_with("[]") && name != "price[]" => as_json.replace(", ", ","),
        "price[]" => "[\"1.50\"]".to_owned(),
        "timestamp" | "timestamptz" | "date" | "born" => json!(iso(text)).to_string(),
        _ => json!(text).to_string(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_displays_values_as_postgresql_does() -> Result<()> {
    let columns = COLUMNS.iter().enumerate();
    let types = columns
        .clone()
        .map(|(at, (name, _))| format!("c{at} {name}"));
    let types: Vec<String> = types.collect();
    let schema = format!(
        "CREATE EXTENSION hstore; CREATE EXTENSION ltree; CREATE EXTENSION citext; \
         CREATE DOMAIN price AS numeric(12,2); CREATE DOMAIN code AS int; CREATE DOMAIN born AS date; \
         CREATE TYPE mood AS ENUM ('sad'); CREATE DOMAIN feeling AS mood; \
         CREATE TYPE pair AS (a int, b text); \
         CREATE TYPE nested AS (p pair, t text[], b bool, at timestamptz); \
         CREATE TYPE span AS RANGE (subtype = numeric); \
         CREATE TABLE kinds (id int PRIMARY KEY, {})",
        types.join(", ")
    );
    let Harness { server, node, .. } = &Harness::of(PROGRAM, &schema).await?;
    let values = COLUMNS
        .iter()
        .map(|(_, text)| format!("'{}'", text.replace('\'', "''")));
    let values: Vec<String> = values.collect();
    let insert = format!("INSERT INTO kinds VALUES (1, {})", values.join(", "));
    server.sql(&insert).await?;
    let line = node
        .run("tail shop/app --from earliest -n 1 -o json")
        .await?
        .stdout;
    let session = server.session("postgres").await?;
    session.sql("SET timezone = 'UTC'").await?;
    let mut wrong = Vec::new();
    for (at, (name, _)) in columns {
        let ask = async |what: &str| session.value(&format!("SELECT {what} FROM kinds")).await;
        // `format` prints a value as psql does. A cast to text would change `inet` and `char(5)`
        // values.
        let text = ask(&format!("format('%s', c{at})")).await?;
        let as_json = ask(&format!("to_json(c{at})::text")).await?;
        let wanted = format!("\"c{at}\":{}", json_of(name, &text, &as_json));
        let is_printed = |end: &str| line.contains(&format!("{wanted}{end}"));
        if !is_printed(",\"") && !is_printed("}") {
            let printed = line
                .split(&format!("\"c{at}\":"))
                .nth(1)
                .unwrap_or_default();
            let printed: String = printed.chars().take(wanted.len() + 20).collect();
            wrong.push(format!("{name}: wanted {wanted}, shown {printed}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
