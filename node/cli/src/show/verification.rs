//! Table and advice for the comparison between a source and a replica or a sink's target.

use std::io;

use pgcapture_api::verification::{
    RowView, SchemaView, SinkTableView, SinkVerificationView, TableView, VerificationView,
};

use crate::{
    Global,
    show::{
        output::{self, Column, View},
        plain::plain,
    },
};

/// Returns the suggested next step for a replica that differs from its source.
pub(crate) fn advice(view: &VerificationView) -> String {
    let verify = format!("pgcapture replica verify {}", view.replica);
    let any = |verdict: &str| view.tables.iter().any(|table| table.verdict == verdict);
    let mut fixes = Vec::new();
    if any("uncaptured") {
        fixes.push(
            "capture the uncaptured tables (in an upgrade, `upgrade start --replica-identity-full` adds those without a \
             key), or exclude them with `pgcapture source set NAME --exclude TABLE` (an upgrade then needs \
             `upgrade start --partial`)",
        );
    }
    if view.schema.as_ref().is_some_and(|schema| schema.count > 0) {
        fixes.push("change the replica's schema to match the source's");
    }
    let mut compared = view.tables.iter().filter(|it| it.verdict != "uncaptured");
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

pub(crate) fn print(view: &VerificationView, global: &Global) -> io::Result<()> {
    if !global.output.is_human_readable() {
        return output::value(global, view);
    }
    output::list(global, &view.tables)?;
    view.tables.iter().try_for_each(print_details)?;
    let details = view.schema.as_ref().map(schema_details);
    let lines = output::bullets(&details.unwrap_or_default());
    if !lines.is_empty() {
        output::data(&format!("\nschema\n{lines}"))?;
    }
    Ok(())
}

pub(crate) fn print_sink(view: &SinkVerificationView, global: &Global) -> io::Result<()> {
    if !global.output.is_human_readable() {
        return output::value(global, view);
    }
    output::list(global, &view.tables)?;
    view.tables.iter().try_for_each(|it| print_details(&it.0))
}

/// Returns the suggested next step for a sink whose target differs from its source.
pub(crate) fn sink_advice(view: &SinkVerificationView) -> String {
    let name = &view.sink;
    match view.tables.iter().any(|it| it.0.verdict == "different") {
        true => format!("repair the target, and then verify again: pgcapture sink resync {name}"),
        false => format!(
            "fix the problems reported for the tables; then run: pgcapture sink verify {name}"
        ),
    }
}

fn print_details(table: &TableView) -> io::Result<()> {
    let lines = output::bullets(&table_details(table));
    if lines.is_empty() {
        return Ok(());
    }
    output::data(&format!("\n{}\n{lines}", plain(&table.table)))
}

fn schema_details(schema: &SchemaView) -> Vec<String> {
    let listed = schema.differences.iter().map(|it| {
        let label = if it.allowed {
            "allowed"
        } else {
            it.kind.as_str()
        };
        format!("{label:7}  {}", it.text)
    });
    let more = schema.count.saturating_sub(schema.differences.len() as u64);
    let more = (more > 0).then(|| format!("and {more} more"));
    let problem = schema
        .problem
        .as_ref()
        .map(|text| format!("! not compared: {text}"));
    listed.chain(more).chain(problem).collect()
}

fn table_details(table: &TableView) -> Vec<String> {
    let rows = table.rows.iter();
    let rows = rows.map(|RowView { kind, key }| format!("{kind:7}  {key}"));
    let more = (table.missing + table.extra + table.changed).saturating_sub(rows.len() as u64);
    let more = (more > 0).then(|| format!("and {more} more"));
    let problem = table.problem.as_ref().map(|text| format!("! {text}"));
    rows.chain(more).chain(problem).collect()
}

const fn columns(other_side: &'static str) -> [Column; 8] {
    [
        ("TABLE", false),
        ("VERDICT", false),
        ("LSN", true),
        ("SOURCE", false),
        (other_side, false),
        ("MISSING", false),
        ("EXTRA", false),
        ("CHANGED", false),
    ]
}

impl View for SinkTableView {
    const COLUMNS: &'static [Column] = &columns("TARGET");

    fn cells(&self) -> Vec<String> {
        self.0.cells()
    }
}

impl View for TableView {
    const COLUMNS: &'static [Column] = &columns("REPLICA");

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
