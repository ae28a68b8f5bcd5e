//! Reads a target with its independent client, one table at a time, and compares it with the source.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use pgcapture_harness::{
    Folder, Session,
    targets::{clickhouse::ClickHouse, kafka::Kafka, lake::DuckDb, webhook::Receiver},
};
use serde_json::Value;

use super::{
    copy::{Delivery, TableCopy},
    event::Event,
    load::{JOURNAL, MARKS},
    report::Report,
    rows::{self, Content},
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
        let wanted = source.sql(&format!("SELECT {list} FROM {table}")).await?;
        let wanted = rows::content_of(table, wanted, findings)?;
        let (found, copy) = match reader.read(table, list, findings).await {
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
            report.events += copy.event_count;
            report.repeated_changes += copy.repeat_count;
        }
        report.tables_compared += 1;
        report.rows_compared += wanted.len();
    }
    Ok(())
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
        list: &str,
        findings: &mut Findings,
    ) -> Result<(Content, Option<TableCopy>)> {
        let copy = match self {
            Self::ClickHouse(server) => {
                let query = format!("SELECT {list} FROM {PREFIX}.{table}");
                let found = server.query(&query).await?;
                return Ok((rows::content_of(table, found, findings)?, None));
            }
            Self::Parquet { duckdb, root, .. } => {
                let directory = root.join("public").join(table);
                let copy = parquet_copy(duckdb, table, &directory, findings).await?;
                let found = duckdb.current_rows(&directory, "id", list).await?;
                return Ok((rows::content_of(table, found, findings)?, Some(copy)));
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
        let columns: Vec<_> = list.split(',').map(str::to_owned).collect();
        Ok((copy.content(&columns), Some(copy)))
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

/// Checks a table's events in the order of its files. The copy gets no values, because the
/// documented query rebuilds the rows.
async fn parquet_copy(
    duckdb: &mut DuckDb,
    table: &str,
    directory: &Path,
    findings: &mut Findings,
) -> Result<TableCopy> {
    let query = format!(
        "SELECT _pgc_op, _pgc_version, id FROM read_parquet('{}/*.parquet', union_by_name = true, \
           filename = true, file_row_number = true) \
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
        let event = Event::of_fields(field(0), field(1), field(2).parse().ok())?;
        copy.add(event, findings);
    }
    Ok(copy)
}
