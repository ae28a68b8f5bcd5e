//! The verdict on a whole cluster: its problems, with the likely root cause first.
//!
//! It includes every problem of `health`, and adds delays and long transactions.

use std::cmp::Reverse;

use jiff::Timestamp;
use pgcapture_config::{check::Check, units::human_bytes};
use pgcapture_engine::{codes, excerpt::shell_word};
use pgcapture_proto::admin::v1::{ClusterMember, ClusterStatus, Source};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{
    health::{Quorum, check_replica, check_retained_wal, has_quorum, not_listed, source_warnings},
    lag::{Cause, Kind, LATE_AFTER, LagView, Reason, Severity, sentence, source},
    phrase,
    snapshot::Snapshot,
    source::name_of,
};

/// Maximum number of problems that are listed. The rest are only counted.
const LISTED_MAX: usize = 20;

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct OverviewView {
    /// The first problem, or the statement that there is none.
    pub verdict: ProblemView,
    /// The further problems, at most 20.
    pub others: Vec<ProblemView>,
    pub problem_count: usize,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ProblemView {
    pub severity: Severity,
    pub cause: Cause,
    pub subject: Subject,
    /// The problem and its cause in one sentence.
    pub summary: String,
    /// The error code, or empty.
    pub code: String,
    /// The suggested next step, or empty.
    pub next: String,
    /// The two parts of `summary`, around its first colon.
    #[serde(skip)]
    pub title: String,
    #[serde(skip)]
    pub detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case", tag = "kind", content = "name")]
pub enum Subject {
    Cluster,
    Source(String),
    Consumer(String),
    Sink(String),
    Replica(String),
}

impl Subject {
    pub fn of(lag: &LagView) -> Self {
        let name = lag.name.clone();
        match lag.kind {
            Kind::Consumer => Self::Consumer(name),
            Kind::Sink => Self::Sink(name),
            Kind::Replica => Self::Replica(name),
        }
    }
}

impl ProblemView {
    fn new(subject: Subject, title: &str, reason: Reason) -> Self {
        let title = phrase::capitalized(title);
        Self {
            severity: reason.severity,
            cause: reason.cause,
            subject,
            summary: sentence(&title, &reason.text),
            code: reason.code,
            next: reason.next,
            title,
            detail: reason.text,
        }
    }

    fn of_check(subject: Subject, check: Check) -> Self {
        let reason = Reason::new(check.severity.into(), Cause::Other, check.text);
        Self::new(
            subject,
            &check.name,
            reason.code(&check.code).next(check.next),
        )
    }
}

impl From<&LagView> for ProblemView {
    fn from(lag: &LagView) -> Self {
        let reason = Reason::new(lag.severity, lag.cause, &lag.detail);
        Self::new(
            Subject::of(lag),
            &lag.title,
            reason.code(&lag.code).next(&lag.next),
        )
    }
}

impl OverviewView {
    /// `lags` is the result of [`crate::lag::explain`].
    pub fn new(snapshot: &Snapshot, lags: &[LagView], now: Timestamp) -> Self {
        let mut problems = cluster_problems(&snapshot.cluster);
        for source in &snapshot.sources.sources {
            problems.extend(source_problems(source, now));
        }
        let is_own = |it: &&LagView| it.cause.is_downstream() || it.cause == Cause::Unknown;
        let late = lags.iter().filter(is_own);
        // Only the first can be listed, so the rest need not be built.
        let unlisted_count = late.clone().count().saturating_sub(LISTED_MAX + 1);
        problems.extend(late.take(LISTED_MAX + 1).map(ProblemView::from));
        problems.extend(content_problems(snapshot));
        // Health has further rules, such as for learners. The verdict is never better than health.
        let health = snapshot.health();
        let worst = problems
            .iter()
            .map(|it| it.severity)
            .max()
            .unwrap_or(Severity::Ok);
        let missed = health
            .checks
            .into_iter()
            .filter(|it| worst < it.severity.into());
        problems.extend(missed.map(|it| ProblemView::of_check(Subject::Cluster, it)));
        problems.sort_by_key(|it| (Reverse(it.severity), it.cause));
        let problem_count = problems.len() + unlisted_count;
        let mut problems = problems.into_iter();
        Self {
            verdict: problems
                .next()
                .unwrap_or_else(|| no_problem(snapshot, lags)),
            others: problems.take(LISTED_MAX).collect(),
            problem_count,
        }
    }

    /// Returns the listed problems, the most severe first.
    pub fn problems(&self) -> impl Iterator<Item = &ProblemView> {
        std::iter::once(&self.verdict).chain(&self.others)
    }
}

fn no_problem(snapshot: &Snapshot, lags: &[LagView]) -> ProblemView {
    let ok = |text| Reason::new(Severity::Ok, Cause::None, text);
    let sources = snapshot.sources.sources.len();
    if sources == 0 {
        let next = "run `pgcapture source add NAME --url postgres://USER@HOST/DATABASE`";
        return ProblemView::new(
            Subject::Cluster,
            "the cluster is ready",
            ok("it has no source yet".to_owned()).next(next),
        );
    }
    let verb = |count| if count == 1 { "is" } else { "are" };
    let mut text = format!(
        "{} {} captured",
        phrase::count(sources, "source"),
        verb(sources)
    );
    if !lags.is_empty() {
        let destinations = phrase::count(lags.len(), "destination");
        text.push_str(&format!(
            ", and {destinations} {} up to date",
            verb(lags.len())
        ));
    }
    ProblemView::new(Subject::Cluster, "everything is healthy", ok(text))
}

fn cluster_problems(cluster: &ClusterStatus) -> Vec<ProblemView> {
    let error = |cause, text: String| Reason::new(Severity::Error, cause, text);
    let problem = |title: &str, reason| ProblemView::new(Subject::Cluster, title, reason);
    let Quorum {
        all,
        alive,
        may_lose,
    } = Quorum::of(cluster);
    let mut problems = Vec::new();
    if !has_quorum(cluster) {
        let evidence = match cluster.stale {
            true => format!("node {} has no contact with a leader", cluster.answered_by),
            false => format!("only {alive} of {all} voters respond"),
        };
        let text = format!("{evidence}, so it cannot capture or deliver changes");
        let next = "start or reconnect the other nodes; if they are lost for good, read the help of `pgcapture cluster recover`";
        problems.push(problem(
            "the cluster has no quorum",
            error(Cause::QuorumLost, text).next(next),
        ));
    }
    let is_down = |it: &&ClusterMember| it.state != "alive" && !cluster.stale;
    for member in cluster.members.iter().filter(is_down) {
        let state = match member.state.as_str() {
            "draining" => "is shutting down",
            "gone" => "is down",
            _ => "is not responding",
        };
        let effect = match may_lose {
            Some(0) if 2 * alive > all => ", and one more failure loses quorum",
            Some(_) | None => "",
        };
        // Only a quorum can remove a node.
        let next = match has_quorum(cluster) {
            true => format!(
                "start the node; if it is lost for good, run `pgcapture cluster remove {} --yes`",
                shell_word(&member.name)
            ),
            false => "start the node".to_owned(),
        };
        let text = format!("{alive} of {all} voters are up{effect}");
        let reason = error(Cause::NodeDown, text).next(next);
        problems.push(problem(&format!("node {} {state}", member.name), reason));
    }
    for member in cluster.members.iter().filter(|it| it.disk_full) {
        let full = &codes::log::DISK_FULL;
        let reason = error(
            Cause::DiskFull,
            "it cannot write its change logs".to_owned(),
        );
        let title = format!("the disk of node {} is full", member.name);
        problems.push(problem(&title, reason.code(full.code).next(full.next)));
    }
    for warning in &cluster.warnings {
        let (text, next) = warning.rsplit_once("; next: ").unwrap_or((warning, ""));
        problems.push(problem(
            text,
            Reason::new(Severity::Warning, Cause::Other, "").next(next),
        ));
    }
    problems
}

/// Returns the problems of a source that are independent of its destinations.
pub fn source_problems(source: &Source, now: Timestamp) -> Vec<ProblemView> {
    let name = name_of(source);
    let subject = || Subject::Source(name.to_owned());
    let problem = |title: String, reason| ProblemView::new(subject(), &title, reason);
    let mut problems = Vec::new();
    if let Some(reason) = source::stopped(source) {
        problems.push(problem(
            format!("changes of {name} are not being captured"),
            reason,
        ));
    } else if let Some(delay) = source::delay(source).filter(|it| *it >= LATE_AFTER) {
        let title = format!("source {name} is {} late", phrase::duration(delay));
        problems.extend(source::slow(source).map(|reason| problem(title, reason)));
    }
    let open = source::long_transaction(source, now);
    problems.extend(
        open.map(|reason| problem(format!("source {name} has a long transaction"), reason)),
    );
    if let Some(status) = &source.status
        && let Some(check) = check_retained_wal(name, status)
    {
        let bytes = human_bytes(status.wal_retained_bytes);
        let text = format!(
            "PostgreSQL retains {bytes} for its slot{}",
            source::limit_forecast(source)
        );
        let reason = Reason::new(check.severity.into(), Cause::RetainedWal, text);
        problems.push(problem(
            format!("source {name} retains too much WAL"),
            reason.code(&check.code).next(check.next),
        ));
    }
    let warnings = source_warnings(source).into_iter();
    problems.extend(warnings.map(|it| {
        ProblemView::of_check(
            subject(),
            it.with_name(format!("source {name} has a warning")),
        )
    }));
    problems.sort_by_key(|it| (Reverse(it.severity), it.cause));
    problems
}

/// Returns the problems that are not delays: stale tables, dead letters, and lists that failed.
fn content_problems(snapshot: &Snapshot) -> Vec<ProblemView> {
    let mut problems = Vec::new();
    for sink in snapshot.sinks.iter().flatten() {
        let checks = sink.content_problems().into_iter();
        problems
            .extend(checks.map(|it| ProblemView::of_check(Subject::Sink(sink.name.clone()), it)));
    }
    for replica in snapshot
        .replicas
        .iter()
        .flatten()
        .filter(|it| it.follower.is_none())
    {
        let check = check_replica(replica);
        problems.extend(
            check.map(|it| ProblemView::of_check(Subject::Replica(replica.name.clone()), it)),
        );
    }
    for (list, error) in [
        ("consumers", snapshot.consumers.as_ref().err()),
        ("sinks", snapshot.sinks.as_ref().err()),
        ("replicas", snapshot.replicas.as_ref().err()),
    ] {
        let check = error.map(|it| not_listed(&format!("the {list} cannot be listed"), it));
        problems.extend(check.map(|it| ProblemView::of_check(Subject::Cluster, it)));
    }
    problems
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::WalOutlook;

    use super::*;
    use crate::{
        lag::explain,
        snapshot::fixtures::{healthy, now, pending, status},
    };

    fn overview(snapshot: &Snapshot) -> OverviewView {
        OverviewView::new(snapshot, &explain(snapshot, now()), now())
    }

    fn causes(snapshot: &Snapshot) -> Vec<Cause> {
        let view = overview(snapshot);
        [view.verdict]
            .iter()
            .chain(&view.others)
            .map(|it| it.cause)
            .collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_problem() {
        let view = overview(&healthy());
        let expected =
            "Everything is healthy: 1 source is captured, and 1 destination is up to date.";
        assert_eq!(
            (view.verdict.summary.as_str(), view.problem_count),
            (expected, 0)
        );
    }

    #[test]
    fn the_root_cause_comes_first_and_its_effects_on_consumers_are_not_repeated() {
        let mut snapshot = healthy();
        status(&mut snapshot).state = "retrying".to_owned();
        pending(&mut snapshot, 60).session_count = 0;
        snapshot.cluster.members[2].state = "gone".to_owned();
        assert_eq!(causes(&snapshot), [Cause::NodeDown, Cause::SourceFailing]);
        assert_eq!(
            overview(&snapshot).verdict.summary,
            "Node n3 is down: 2 of 3 voters are up, and one more failure loses quorum."
        );
        snapshot.cluster.members[1].state = "gone".to_owned();
        assert_eq!(causes(&snapshot)[0], Cause::QuorumLost);
    }

    #[test]
    fn a_consumer_that_retains_wal_precedes_the_warning_about_that_wal() {
        let mut snapshot = healthy();
        pending(&mut snapshot, 60).session_count = 0;
        status(&mut snapshot).wal = Some(WalOutlook {
            level: "warning".to_owned(),
            ..WalOutlook::default()
        });
        assert_eq!(causes(&snapshot), [Cause::NotConnected, Cause::RetainedWal]);
    }

    #[test]
    fn the_verdict_is_never_better_than_health() {
        let mut snapshot = healthy();
        snapshot.cluster.members[2].role = "learner".to_owned();
        let verdict = overview(&snapshot).verdict;
        assert_eq!(
            (verdict.severity, verdict.summary.as_str()),
            (Severity::Error, "Node n3 is not a voter yet.")
        );
    }

    #[test]
    fn problems_beyond_the_limit_are_counted() {
        let mut snapshot = healthy();
        pending(&mut snapshot, 60).session_count = 0;
        let consumers = &mut snapshot.consumers.as_mut().unwrap().consumers;
        *consumers = vec![consumers[0].clone(); 100];
        let view = overview(&snapshot);
        assert_eq!((view.others.len(), view.problem_count), (LISTED_MAX, 100));
    }
}
