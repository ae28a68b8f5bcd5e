//! View of the results of `pgcapture doctor`, and the support bundle that contains it.

pub mod bundle;
pub mod gather;

use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    codes,
    doctor::{checks, finding::Finding},
};
use pgcapture_proto::admin::v1::{self as api, FindingStatus};
use schemars::JsonSchema;
use serde::Serialize;

use crate::health::HealthView;

/// Maximum number of health problems that are listed. The rest are only counted.
const HEALTH_FINDINGS_MAX: usize = 50;

/// Ordered by the attention that a finding needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Error,
    Warning,
    NotRun,
    Note,
    Passed,
    NotApplicable,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FindingView {
    pub check: String,
    pub name: String,
    /// `source NAME`, `node NAME` or `cluster`.
    pub subject: String,
    pub status: Status,
    pub code: String,
    pub evidence: String,
    /// Text from another component, which may quote data.
    pub detail: String,
    pub objects: Vec<String>,
    pub object_count: u64,
    pub next: String,
    pub sql: Vec<String>,
    pub sql_count: u64,
}

impl FindingView {
    pub fn new(subject: &str, finding: api::Finding) -> Self {
        Self {
            status: match finding.status() {
                FindingStatus::Passed => Status::Passed,
                FindingStatus::Note => Status::Note,
                FindingStatus::Warning => Status::Warning,
                FindingStatus::Error => Status::Error,
                FindingStatus::NotApplicable => Status::NotApplicable,
                // A status from a newer release must not count as passed.
                FindingStatus::NotRun | FindingStatus::Unspecified => Status::NotRun,
            },
            check: finding.check,
            name: finding.name,
            subject: subject.to_owned(),
            code: finding.code,
            evidence: finding.evidence,
            detail: finding.detail,
            objects: finding.objects,
            object_count: finding.object_count,
            next: finding.next,
            sql: finding.sql,
            sql_count: finding.sql_count,
        }
    }
}

/// The findings, and their number by status.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ReportView {
    /// Whether there is no error, and every check ran.
    pub ok: bool,
    pub errors: usize,
    pub warnings: usize,
    pub not_run: usize,
    pub notes: usize,
    pub passed: usize,
    pub not_applicable: usize,
    pub findings: Vec<FindingView>,
}

impl ReportView {
    pub fn new(mut findings: Vec<FindingView>) -> Self {
        findings.sort_by(|a, b| (&a.subject, &a.check).cmp(&(&b.subject, &b.check)));
        let count = |status| findings.iter().filter(|it| it.status == status).count();
        Self {
            ok: count(Status::Error) + count(Status::NotRun) == 0,
            errors: count(Status::Error),
            warnings: count(Status::Warning),
            not_run: count(Status::NotRun),
            notes: count(Status::Note),
            passed: count(Status::Passed),
            not_applicable: count(Status::NotApplicable),
            findings,
        }
    }
}

/// Returns the problems and warnings of `cluster health` as findings, errors first.
pub fn health_findings(health: &HealthView) -> Vec<api::Finding> {
    let mut problems: Vec<_> = health.checks.iter().collect();
    problems.sort_by_key(|it| !it.is_error());
    let listed = problems.iter().take(HEALTH_FINDINGS_MAX);
    let mut findings: Vec<_> = listed.map(|it| health_finding(it)).collect();
    match problems.len() - findings.len() {
        0 if findings.is_empty() => findings.push(Finding::passed(format!(
            "{} node(s) are up, {} of {} source(s) stream, and {} sink(s) run",
            health.nodes_alive, health.slots_streaming, health.slots, health.sinks_running
        ))),
        0 => {}
        more => findings.push(
            Finding::warning(format!("there are {more} more problems"))
                .next("pgcapture cluster health"),
        ),
    }
    findings
        .into_iter()
        .map(|it| it.of(checks::HEALTH))
        .collect()
}

fn health_finding(check: &Check) -> Finding {
    let name = check.name.as_str();
    let finding = match check.severity {
        CheckSeverity::Error => Finding::error(name),
        CheckSeverity::Warning => Finding::warning(name),
        CheckSeverity::Note | CheckSeverity::Ok => Finding::note(name),
    };
    let finding = finding.detail(&check.text).next(check.next.as_str());
    match codes::find(&check.code) {
        Some(code) => finding.code(code),
        None => finding,
    }
}
