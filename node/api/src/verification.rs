//! Views of the comparison between a source and a replica or a sink's target.

use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::admin::v1::{DifferingRow, VerifiedSchema, VerifiedTable, VerifyReport};
use serde::Serialize;

/// Comparison result for all tables and the schema.
#[derive(Debug, Serialize)]
pub struct VerificationView {
    pub replica: String,
    pub equal: bool,
    pub lsn: String,
    pub summary: String,
    pub tables: Vec<TableView>,
    pub schema: Option<SchemaView>,
}

#[derive(Debug, Serialize)]
pub struct SchemaView {
    pub equal: bool,
    pub count: u64,
    pub differences: Vec<SchemaDifferenceView>,
    pub problem: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct SchemaDifferenceView {
    pub kind: String,
    pub text: String,
    pub allowed: bool,
}

#[derive(Debug, Serialize)]
pub struct TableView {
    pub table: String,
    pub verdict: String,
    pub lsn: String,
    pub source_rows: u64,
    pub replica_rows: u64,
    pub missing: u64,
    pub extra: u64,
    pub changed: u64,
    pub rows: Vec<RowView>,
    pub problem: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct RowView {
    pub kind: String,
    pub key: String,
}

/// Comparison result for the tables of a sink.
#[derive(Debug, Serialize)]
pub struct SinkVerificationView {
    pub sink: String,
    pub equal: bool,
    pub lsn: String,
    pub summary: String,
    pub tables: Vec<SinkTableView>,
}

/// A [`TableView`] whose JSON calls the other side the target.
#[derive(Debug, Serialize)]
pub struct SinkTableView(#[serde(with = "SinkTableFields")] pub TableView);

#[derive(Serialize)]
#[serde(remote = "TableView")]
struct SinkTableFields {
    table: String,
    verdict: String,
    lsn: String,
    source_rows: u64,
    #[serde(rename = "target_rows")]
    replica_rows: u64,
    missing: u64,
    extra: u64,
    changed: u64,
    rows: Vec<RowView>,
    problem: Option<String>,
}

impl SinkVerificationView {
    pub fn new(sink: &str, report: VerifyReport) -> Self {
        let tables = report.tables.into_iter().map(TableView::from);
        Self {
            sink: sink.to_owned(),
            equal: report.equal,
            lsn: Lsn(report.lsn).to_string(),
            summary: report.summary,
            tables: tables.map(SinkTableView).collect(),
        }
    }
}

impl VerificationView {
    pub fn new(replica: &str, report: VerifyReport) -> Self {
        Self {
            replica: replica.to_owned(),
            equal: report.equal,
            lsn: Lsn(report.lsn).to_string(),
            summary: report.summary,
            tables: report.tables.into_iter().map(TableView::from).collect(),
            schema: report.schema.map(SchemaView::from),
        }
    }
}

impl From<VerifiedSchema> for SchemaView {
    fn from(schema: VerifiedSchema) -> Self {
        let differences = schema
            .differences
            .into_iter()
            .map(|it| SchemaDifferenceView {
                kind: it.kind,
                text: it.text,
                allowed: it.allowed,
            });
        Self {
            equal: schema.equal,
            count: schema.count,
            differences: differences.collect(),
            problem: Some(schema.problem).filter(|problem| !problem.is_empty()),
        }
    }
}

impl From<VerifiedTable> for TableView {
    fn from(table: VerifiedTable) -> Self {
        let row = |DifferingRow { kind, key }| RowView { kind, key };
        Self {
            table: table.name,
            verdict: table.verdict,
            lsn: Lsn(table.lsn).to_string(),
            source_rows: table.source_rows,
            replica_rows: table.replica_rows,
            missing: table.missing,
            extra: table.extra,
            changed: table.changed,
            rows: table.rows.into_iter().map(row).collect(),
            problem: Some(table.problem).filter(|problem| !problem.is_empty()),
        }
    }
}

/// Progress record of `replica verify`.
#[derive(Clone, Debug, Serialize)]
pub struct VerificationProgressView {
    pub replica: String,
    pub doing: String,
    pub bytes: u64,
    pub bytes_done: u64,
}

/// Progress record of `sink verify`.
#[derive(Clone, Debug, Serialize)]
pub struct SinkVerificationProgressView {
    pub sink: String,
    pub step: String,
    pub bytes: u64,
    pub bytes_done: u64,
}
