//! Output view of the comparison between a replica and its source.

use std::io;

use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::admin::v1::{DifferingRow, VerifiedSchema, VerifiedTable, VerifyReport};
use serde::Serialize;

use crate::{
    Global,
    show::{
        output::{self, Column, View},
        plain::plain,
    },
};

/// Comparison result for all tables and the schema.
#[derive(Debug, Serialize)]
pub(crate) struct VerificationView {
    replica: String,
    pub(crate) equal: bool,
    lsn: String,
    pub(crate) summary: String,
    tables: Vec<TableView>,
    schema: Option<SchemaView>,
}

#[derive(Debug, Serialize)]
struct SchemaView {
    equal: bool,
    count: u64,
    differences: Vec<SchemaDifferenceView>,
    problem: Option<String>,
}

#[derive(Debug, Serialize)]
struct SchemaDifferenceView {
    kind: String,
    text: String,
    allowed: bool,
}

#[derive(Debug, Serialize)]
struct TableView {
    table: String,
    verdict: String,
    lsn: String,
    source_rows: u64,
    replica_rows: u64,
    missing: u64,
    extra: u64,
    changed: u64,
    rows: Vec<RowView>,
    problem: Option<String>,
}

#[derive(Debug, Serialize)]
struct RowView {
    kind: String,
    key: String,
}

impl VerificationView {
    pub(crate) fn new(replica: &str, report: VerifyReport) -> Self {
        Self {
            replica: replica.to_owned(),
            equal: report.equal,
            lsn: Lsn(report.lsn).to_string(),
            summary: report.summary,
            tables: report.tables.into_iter().map(TableView::from).collect(),
            schema: report.schema.map(SchemaView::from),
        }
    }

    /// Returns the suggested next step for a replica that differs from its source.
    pub(crate) fn advice(&self) -> String {
        let verify = format!("pgcapture replica verify {}", self.replica);
        let any = |verdict: &str| self.tables.iter().any(|table| table.verdict == verdict);
        let mut fixes = Vec::new();
        if any("uncaptured") {
            fixes.push("capture the uncaptured tables, or exclude them with `pgcapture source set NAME --exclude TABLE`");
        }
        if self.schema.as_ref().is_some_and(|schema| schema.count > 0) {
            fixes.push("change the replica's schema to match the source's");
        }
        let mut compared = self.tables.iter().filter(|it| it.verdict != "uncaptured");
        if compared.any(|table| table.problem.is_some()) {
            fixes.push("fix the problems reported for the tables");
        }
        let repair = if any("different") || any("unknown") {
            " --repair"
        } else {
            ""
        };
        match (fixes.is_empty(), repair.is_empty()) {
            (true, true) => format!("run again when no migration is running: {verify}"),
            (true, false) => {
                format!("repair the replica with the rows of the source: {verify}{repair}")
            }
            (false, _) => format!("{}; then run: {verify}{repair}", fixes.join("; ")),
        }
    }

    pub(crate) fn print(&self, global: &Global) -> io::Result<()> {
        if !global.output.is_human_readable() {
            return output::value(global, self);
        }
        output::list(global, &self.tables)?;
        for table in &self.tables {
            let lines = output::bullets(&table.details());
            if !lines.is_empty() {
                output::data(&format!("\n{}\n{lines}", plain(&table.table)))?;
            }
        }
        let details = self.schema.as_ref().map(SchemaView::details);
        let lines = output::bullets(&details.unwrap_or_default());
        if !lines.is_empty() {
            output::data(&format!("\nschema\n{lines}"))?;
        }
        Ok(())
    }
}

impl SchemaView {
    fn details(&self) -> Vec<String> {
        let listed = self.differences.iter().map(|it| {
            let label = if it.allowed {
                "allowed"
            } else {
                it.kind.as_str()
            };
            format!("{label:7}  {}", it.text)
        });
        let more = self.count.saturating_sub(self.differences.len() as u64);
        let more = (more > 0).then(|| format!("and {more} more"));
        let problem = self
            .problem
            .as_ref()
            .map(|text| format!("! not compared: {text}"));
        listed.chain(more).chain(problem).collect()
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

impl TableView {
    fn details(&self) -> Vec<String> {
        let rows = self.rows.iter();
        let rows = rows.map(|RowView { kind, key }| format!("{kind:7}  {key}"));
        let more = (self.missing + self.extra + self.changed).saturating_sub(rows.len() as u64);
        let more = (more > 0).then(|| format!("and {more} more"));
        let problem = self.problem.as_ref().map(|text| format!("! {text}"));
        rows.chain(more).chain(problem).collect()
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

impl View for TableView {
    const COLUMNS: &'static [Column] = &[
        ("TABLE", false),
        ("VERDICT", false),
        ("LSN", true),
        ("SOURCE", false),
        ("REPLICA", false),
        ("MISSING", false),
        ("EXTRA", false),
        ("CHANGED", false),
    ];

    fn cells(&self) -> Vec<String> {
        let counts = [
            self.source_rows,
            self.replica_rows,
            self.missing,
            self.extra,
            self.changed,
        ];
        let counts = counts.map(|count| match self.verdict.as_str() {
            "unknown" | "uncaptured" => "-".to_owned(),
            _ => count.to_string(),
        });
        let words = [&self.table, &self.verdict, &self.lsn].map(String::clone);
        words.into_iter().chain(counts).collect()
    }
}
