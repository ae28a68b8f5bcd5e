//! The checks of `pgcapture doctor`, with their evidence and fixes.

use pgcapture_api::{
    doctor::{FindingView, ReportView, Status},
    lag::Severity,
    phrase,
    source::name_of,
};

use super::common::Request;
use crate::{
    doctor::{self, SOURCES_MAX},
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, command, empty, names},
        form::{Field, Form},
        frame::Page,
        inline::{badge, lines, muted, text},
        table::Table,
    },
};

/// Maximum number of SQL statements that are shown for a finding.
const STATEMENTS_MAX: usize = 20;

pub(super) async fn page(request: &Request) -> Result<Page, Error> {
    let (sources, source) = (
        &request.report.snapshot.sources.sources,
        request.param("source"),
    );
    let all = (sources.len() <= SOURCES_MAX).then_some("All sources");
    let select = Field::select(
        "source",
        "Sources to check",
        source,
        all,
        sources.iter().map(name_of),
    );
    let page = Page::new("/doctor", "Doctor")
        .lead("The doctor checks the databases and the nodes, and changes nothing.")
        .with(Form::get(
            "/doctor",
            "Run the checks",
            vec![select, Field::hidden("run", "1")],
        ))
        .not_live();
    if request.param("run").is_empty() {
        let next = "run them here, or with `pgcapture doctor`. They take a few seconds.";
        return Ok(page.with(Card::new(
            "Findings",
            empty("The checks have not run yet.", next),
        )));
    }
    Ok(match doctor::run(&request.visit, source).await {
        Ok(report) => page.with(verdict(&report)).with_all(findings(&report)),
        Err(error) => page
            .with(Notice::of_error(
                "The checks did not run",
                &error.diagnostic,
            ))
            .with_status(error.status),
    })
}

fn verdict(report: &ReportView) -> Notice {
    let (severity, title) = match report {
        ReportView { errors: 1.., .. } => (Severity::Error, "The checks found errors"),
        ReportView { not_run: 1.., .. } => (Severity::Warning, "Some checks did not run"),
        ReportView { warnings: 1.., .. } => (Severity::Warning, "The checks found warnings"),
        ReportView { .. } => (Severity::Ok, "The checks found no problem"),
    };
    let counts = [
        (report.errors, "error"),
        (report.warnings, "warning"),
        (report.notes, "note"),
    ];
    let counts = counts
        .map(|(count, noun)| phrase::count(count, noun))
        .join(", ");
    Notice::new(
        severity,
        title,
        &format!(
            "{counts}, {} not run, {} passed",
            report.not_run, report.passed
        ),
    )
    .verdict()
}

fn findings(report: &ReportView) -> Vec<Card> {
    let (mut open, passed): (Vec<_>, Vec<_>) = report
        .findings
        .iter()
        .partition(|it| it.status < Status::Passed);
    open.sort_by_key(|it| it.status);
    let mut blocks = open.into_iter().flat_map(finding);
    let open = blocks
        .next()
        .map(|first| blocks.fold(Card::new("Findings", first), Card::and));
    let rows = passed.iter().map(|it| {
        let result = match it.status == Status::Passed {
            true => badge(Severity::Ok, "passed"),
            false => muted("does not apply"),
        };
        [
            lines([text(&it.name), muted(&it.check)]),
            text(&it.subject),
            result,
            text(&it.evidence),
        ]
    });
    let passed = Card::new(
        "Other checks",
        Table::new(["Check", "Subject", "Result", "Evidence"], rows),
    );
    open.into_iter().chain([passed]).collect()
}

fn finding(finding: &FindingView) -> Vec<Html> {
    let severity = match finding.status {
        Status::Error => Severity::Error,
        Status::Warning | Status::NotRun => Severity::Warning,
        Status::Note | Status::Passed | Status::NotApplicable => Severity::Note,
    };
    let outcome = if finding.status == Status::NotRun {
        " did not run"
    } else {
        ""
    };
    let title = format!(
        "{}, check {} ({}){outcome}",
        phrase::capitalized(&finding.subject),
        finding.name,
        finding.check
    );
    let detail = match finding.detail.as_str() {
        "" => finding.evidence.clone(),
        detail => format!("{} ({detail})", finding.evidence),
    };
    let mut blocks = vec![
        Notice::new(severity, &title, &detail)
            .fix(&finding.code, &finding.next)
            .into(),
    ];
    if !finding.objects.is_empty() {
        blocks.push(names(finding.objects.clone()));
    }
    let mut sql: Vec<_> = finding.sql.iter().take(STATEMENTS_MAX).cloned().collect();
    if finding.sql_count > sql.len() as u64 {
        sql.push("-- `pgcapture doctor --fix-sql` prints the remaining statements".to_owned());
    }
    blocks.extend((!sql.is_empty()).then(|| command(sql.join("\n"))));
    blocks
}
