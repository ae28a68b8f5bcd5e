//! View of the comparison between a replica and its source.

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
