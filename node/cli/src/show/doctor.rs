//! The report of `pgcapture doctor` as text and as an SQL script, and its exit code.

use std::collections::BTreeSet;

use pgcapture_api::doctor::{FindingView, ReportView, Status};

use crate::{Failure, show::plain::plain};

/// The report shows this many statements of a fix. `--fix-sql` prints more.
const STATEMENTS_SHOWN_MAX: usize = 3;

/// First line of the fix script. An `ALTER TABLE` that waits for a lock blocks the application's
/// statements, so the wait is limited.
const SCRIPT_START: &str = "SET lock_timeout = '3s';\n";

/// Formats the findings, grouped by subject, and then the totals. Without `shows_all`, lists only the
/// findings that need attention.
pub(crate) fn text(report: &ReportView, shows_all: bool) -> String {
    let mut out = String::new();
    for findings in report.findings.chunk_by(|a, b| a.subject == b.subject) {
        let shown = findings
            .iter()
            .filter(|it| shows_all || it.status < Status::Passed);
        let mut shown: Vec<_> = shown.collect();
        shown.sort_by_key(|it| it.status);
        if let Some(first) = shown.first() {
            out.push_str(&format!("{}\n", plain(&first.subject)));
        }
        for group in shown.chunk_by(|a, b| have_one_cause(a, b)) {
            push_group(&mut out, group);
        }
    }
    let ReportView {
        errors,
        warnings,
        not_run,
        notes,
        passed,
        ..
    } = report;
    out.push_str(&format!(
        "{passed} passed, {notes} note(s), {warnings} warning(s), {errors} error(s), {not_run} not run\n"
    ));
    out
}

/// Whether both checks were skipped for the same reason. One failure can skip dozens, so they are shown as one entry.
fn have_one_cause(a: &FindingView, b: &FindingView) -> bool {
    [a.status, b.status] == [Status::NotRun; 2]
        && (&a.evidence, &a.detail) == (&b.evidence, &b.detail)
}

fn push_group(out: &mut String, group: &[&FindingView]) {
    let Some(finding) = group.first() else {
        return;
    };
    let (sign, prefix) = match finding.status {
        Status::Error => ('✗', ""),
        Status::Warning => ('!', ""),
        Status::NotRun => ('?', "not run: "),
        Status::Note => ('i', ""),
        Status::Passed => ('✓', ""),
        Status::NotApplicable => ('-', "not applicable: "),
    };
    let title = match group {
        [one] => format!("{} {}", one.check, one.name),
        _ => format!("{} checks", group.len()),
    };
    let code = match finding.code.as_str() {
        "" => String::new(),
        code => format!(" ({code})"),
    };
    let head = format!("{title}: {prefix}{}{code}", finding.evidence);
    out.push_str(&format!(" {sign} {}\n", plain(&head)));
    let mut line = |label: &str, text: &str| {
        if !text.is_empty() {
            out.push_str(&format!("     {label}{}\n", plain(text)));
        }
    };
    if group.len() > 1 {
        line(
            "",
            &group
                .iter()
                .map(|it| it.check.as_str())
                .collect::<Vec<_>>()
                .join(" "),
        );
    }
    line("", &objects(finding));
    line("", &finding.detail);
    let shown = finding.sql.iter().take(STATEMENTS_SHOWN_MAX);
    let more = finding.sql_count.saturating_sub(shown.len() as u64);
    shown.for_each(|statement| line("fix: ", statement));
    if more > 0 {
        line("", &format!("and {more} more statement(s); see --fix-sql"));
    }
    line("next: ", &finding.next);
}

fn objects(finding: &FindingView) -> String {
    let listed = finding.objects.join(", ");
    match finding
        .object_count
        .saturating_sub(finding.objects.len() as u64)
    {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Returns the fixes as a script, with the problems that SQL cannot fix as comments.
///
/// # Errors
///
/// Fails if several sources have fixes, because a script runs in one database.
pub(crate) fn fix_script(report: &ReportView) -> Result<String, Failure> {
    let fixable = report.findings.iter().filter(|it| !it.sql.is_empty());
    let subjects: BTreeSet<_> = fixable.map(|it| it.subject.as_str()).collect();
    if subjects.len() > 1 {
        let names = Vec::from_iter(subjects).join(", ");
        let text = format!("a script runs in one database, but there are fixes for {names}");
        return Err(Failure::usage(text).next("name one source: pgcapture doctor SOURCE --fix-sql"));
    }
    let mut out = match subjects.first() {
        None => "-- No finding has a fix in SQL.\n".to_owned(),
        Some(subject) => {
            comment(&format!(
                "Review this script, then run it in the database of {subject}."
            )) + SCRIPT_START
        }
    };
    for finding in report
        .findings
        .iter()
        .filter(|it| it.status <= Status::Warning)
    {
        let FindingView {
            check,
            subject,
            evidence,
            next,
            ..
        } = finding;
        out.push('\n');
        out.push_str(&comment(&format!("{check}, {subject}: {evidence}")));
        if !next.is_empty() {
            out.push_str(&comment(&format!("next: {next}")));
        }
        for statement in &finding.sql {
            out.push_str(&format!("{}\n", plain(statement)));
        }
        let more = finding.sql_count.saturating_sub(finding.sql.len() as u64);
        if more > 0 {
            out.push_str(&comment(&format!(
                "Run --fix-sql again for {more} more statement(s)."
            )));
        }
    }
    Ok(out)
}

/// Formats `text` as an SQL comment. Line breaks are escaped, because the text after one would run as SQL.
fn comment(text: &str) -> String {
    format!("-- {}\n", plain(text))
}

/// Fails with exit code 3 if there is an error, and with 1 if a check did not run.
pub(crate) fn verdict(report: &ReportView, is_script: bool) -> Result<(), Failure> {
    let has_sql = report.findings.iter().any(|it| !it.sql.is_empty());
    let (exit, text) = match (report.errors, report.not_run) {
        (0, 0) => return Ok(()),
        (0, count) => (1, format!("{count} check(s) could not run")),
        (count, _) => (3, format!("the checks found {count} error(s)")),
    };
    let next = match (is_script, has_sql) {
        (true, true) => "review and run the script, then run the command without --fix-sql",
        (true, false) => "run the command without --fix-sql, and follow the steps in the report",
        (false, true) => "follow the steps in the report; --fix-sql prints the SQL as a script",
        (false, false) => "follow the steps in the report, or skip a check with --ignore",
    };
    Err(Failure {
        exit,
        code: String::new(),
        text,
        next: next.to_owned(),
    })
}
