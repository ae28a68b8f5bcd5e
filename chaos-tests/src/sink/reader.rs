//! Reads a target with its independent client, one table at a time, and compares it with the source.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use pgcapture_harness::{
    Folder, Rows, Session,
    targets::{clickhouse::ClickHouse, kafka::Kafka, lake::DuckDb, webhook::Receiver},
};
use serde_json::Value;

use super::{
    columns::{self, Dialect},
    copy::{Delivery, TableCopy},
    event::Event,
    load::{JOURNAL, MARKS, STABLE},
    report::Report,
    rows::{self, Cell, Content},
    sequence::COUNTER,
    target::{PREFIX, Target},
};
use crate::checkers::findings::Findings;

/// Lists each table with its columns, of which the key is the first.
const TABLES: &str = "SELECT table_name, string_agg(column_name, ',' ORDER BY ordinal_position) \
     FROM information_schema.columns WHERE table_schema = 'public' GROUP BY 1 ORDER BY 1";

enum Reader<'a> {
    Kafka(&'a Kafka),
    ClickHouse(&'a ClickHouse),
    Parquet {
        duckdb: Box<DuckDb>,
        root: PathBuf,
        _download: Option<Folder>,
    },
    Webhook(HashMap<String, TableCopy>),
}

/// Compares every table. The writers must have stopped, and the sink must be idle.
pub(super) async fn check(source: &Session, target: &Target, report: &mut Report) -> Result<()> {
    let mut reader = Reader::open(target, &mut report.findings).await?;
    for table in source.sql(TABLES).await? {
        let [Some(table), Some(list)] = table.as_slice() else {
            anyhow::bail!("unexpected row in the list of tables: {table:?}");
        };
        if table == MARKS {
            continue;
        }
        let findings = &mut report.findings;
        let names: Vec<_> = list.split(',').map(str::to_owned).collect();
        let list = columns::select_list(&names, Dialect::Postgres);
        let wanted = source.sql(&format!("SELECT {list} FROM {table}")).await?;
        let wanted = content_of(table, &names, wanted, findings)?;
        let (found, copy) = match reader.read(table, &names, findings).await {
            Ok(read) => read,
            // A missing topic, view or column, or an event that the documentation does not describe.
            Err(error) => {
                findings.add("rows/unreadable", || format!("{table}: {error:#}"));
                continue;
            }
        };
        rows::compare(table, &wanted, &found, findings);
        if let Some(copy) = copy {
            if table == JOURNAL {
                rows::check_inserts(&wanted, &copy.inserted, findings);
            }
            if STABLE.contains(&table.as_str()) {
                copy.sequences.check(table, findings);
            }
            report.changes += copy.change_count();
            report.events += copy.event_count;
            report.repeated_changes += copy.repeat_count;
        }
        report.tables_compared += 1;
        report.rows_compared += wanted.len();
    }
    Ok(())
}

fn content_of(
    table: &str,
    names: &[String],
    found: Rows,
    findings: &mut Findings,
) -> Result<Content> {
    rows::content_of(table, columns::normalize(names, found)?, findings)
}

impl<'a> Reader<'a> {
    async fn open(target: &'a Target, findings: &mut Findings) -> Result<Self> {
        let parquet = |root, download| {
            DuckDb::start().map(|duckdb| Self::Parquet {
                duckdb: Box::new(duckdb),
                root,
                _download: download,
            })
        };
        match target {
            Target::Kafka(kafka) => Ok(Self::Kafka(kafka)),
            Target::ClickHouse(server) => Ok(Self::ClickHouse(server)),
            Target::Files(root) => parquet(root.clone(), None),
            Target::S3(server) => {
                let download = server.download(PREFIX).await?;
                parquet(download.path().to_owned(), Some(download))
            }
            Target::Webhook(receiver) => webhook_copies(receiver, findings).map(Self::Webhook),
        }
    }

    /// Returns a table's rows, and the copy that has checked its events if the target keeps events.
    async fn read(
        &mut self,
        table: &str,
        names: &[String],
        findings: &mut Findings,
    ) -> Result<(Content, Option<TableCopy>)> {
        let copy = match self {
            Self::ClickHouse(server) => {
                let described = server.query(&format!("DESCRIBE {PREFIX}.{table}")).await?;
                rows::compare_columns(table, names, &described, findings);
                let list = columns::select_list(names, Dialect::ClickHouse);
                let query = format!("SELECT {list} FROM {PREFIX}.{table}");
                let found = server.query(&query).await?;
                return Ok((content_of(table, names, found, findings)?, None));
            }
            Self::Parquet { duckdb, root, .. } => {
                let directory = root.join("public").join(table);
                let copy = parquet_copy(duckdb, table, &directory, findings).await?;
                let list = columns::select_list(names, Dialect::DuckDb);
                let found = duckdb.current_rows(&directory, "id", &list).await?;
                return Ok((content_of(table, names, found, findings)?, Some(copy)));
            }
            Self::Kafka(kafka) => {
                let mut copy = TableCopy::new(table, Delivery::ExactlyOnce);
                for record in kafka.read(&format!("{PREFIX}.public.{table}")).await? {
                    copy.add(Event::of_debezium(&record)?, findings);
                }
                copy
            }
            Self::Webhook(copies) => copies.remove(table).context("no event has arrived")?,
        };
        Ok((copy.content(names), Some(copy)))
    }
}

fn webhook_copies(
    receiver: &Receiver,
    findings: &mut Findings,
) -> Result<HashMap<String, TableCopy>> {
    let mut copies = HashMap::new();
    for request in receiver.requests()? {
        for json in request.events()? {
            let table = json.get("table").and_then(Value::as_str);
            match (table, Event::of_json(&json)) {
                (Some(table), Ok(event)) => copies
                    .entry(table.to_owned())
                    .or_insert_with(|| TableCopy::new(table, Delivery::AtLeastOnce))
                    .add(event, findings),
                _ => findings.add("rows/unreadable", || format!("{:.300}", json.to_string())),
            }
        }
    }
    Ok(copies)
}

/// Checks a table's events in the order of its Parquet files. Only the key and the column `COUNTER`
/// are read here, because the query in `docs/sink-files.md` rebuilds the full rows.
async fn parquet_copy(
    duckdb: &mut DuckDb,
    table: &str,
    directory: &Path,
    findings: &mut Findings,
) -> Result<TableCopy> {
    let query = format!(
        "SELECT _pgc_op, _pgc_version, id, {COUNTER} FROM read_parquet('{}/*.parquet', \
           union_by_name = true, filename = true, file_row_number = true) \
         WHERE _pgc_op <> 'add_column' ORDER BY filename, file_row_number",
        directory.display()
    );
    let mut copy = TableCopy::new(table, Delivery::ExactlyOnce);
    for row in duckdb.query(&query).await? {
        let field = |index: usize| {
            row.get(index)
                .and_then(Option::as_deref)
                .unwrap_or_default()
        };
        let mut event = Event::of_fields(field(0), field(1), field(2).parse().ok())?;
        event.cells = vec![(COUNTER.to_owned(), Cell::of(Some(field(3))))];
        copy.add(event, findings);
    }
    Ok(copy)
}
