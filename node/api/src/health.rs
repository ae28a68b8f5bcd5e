//! Cluster health: runs the health checks and summarizes the results.

use std::time::Duration;

use pgcapture_config::{
    check::{Check, CheckSeverity},
    units::{human_bytes, human_duration},
};
use pgcapture_engine::{cluster::membership::VOTERS_MAX, codes};
use pgcapture_proto::admin::v1::{
    ClusterStatus, Consumer, ListConsumersResponse, ListSourcesResponse, SinkState, Source,
    SourceStatus, Trouble,
};
use schemars::JsonSchema;
use serde::Serialize;

use crate::{
    consumer::ConsumerView, diagnostic::DiagnosticView, replica::ReplicaView, sink::SinkView,
    source::name_of,
};

const REPLICA_LAG_MAX: Duration = Duration::from_mins(1);
/// Exceeds the longest `flush_interval`.
const SINK_LAG_MAX: Duration = Duration::from_mins(16);

/// Summary counts, problems and warnings of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HealthView {
    pub healthy: bool,
    pub nodes: usize,
    pub nodes_alive: usize,
    pub voters: usize,
    pub voters_alive: usize,
    /// Number of additional voters that can fail without quorum loss. `None` if the liveness
    /// information is stale.
    pub may_lose: Option<usize>,
    pub leader: String,
    pub term: u64,
    pub slots: usize,
    pub slots_streaming: usize,
    pub consumers: usize,
    pub problems: Vec<String>,
    /// Issues that should be fixed but do not make the cluster unhealthy.
    pub warnings: Vec<String>,
    pub sinks: usize,
    pub sinks_running: usize,
    #[serde(skip)]
    pub paused: usize,
    /// The problems and warnings, with their codes and next steps.
    #[serde(skip)]
    pub checks: Vec<Check>,
}

impl HealthView {
    pub fn new(
        cluster: &ClusterStatus,
        sources: &ListSourcesResponse,
        consumers: Result<&ListConsumersResponse, &DiagnosticView>,
        sinks: Result<&[SinkView], &DiagnosticView>,
        replicas: Result<&[ReplicaView], &DiagnosticView>,
    ) -> Self {
        let votes = Quorum::of(cluster);
        let mut checks = check_nodes(cluster);
        checks.extend(votes.checks(cluster));
        checks.extend(sources.sources.iter().flat_map(check_source));
        // Consumers and sinks cannot be listed without a quorum. Report that as a health problem, not
        // as a failure of the command.
        checks.extend(consumers.err().map(|error| not_listed("consumers", error)));
        checks.extend(sinks.err().map(|error| not_listed("sinks", error)));
        checks.extend(replicas.err().map(|error| not_listed("replicas", error)));
        let listed = consumers.iter().flat_map(|list| &list.consumers);
        let (replicas, sinks) = (replicas.unwrap_or_default(), sinks.unwrap_or_default());
        for consumer in listed.clone().filter(|it| !it.overtaken) {
            checks.extend(check_gap_ahead(consumer, replicas, &sources.sources));
        }
        for consumer in listed.filter(|it| it.overtaken) {
            let consumer = ConsumerView::from(consumer.clone());
            checks.extend(consumer.problem());
            checks.extend(check_overtaken_job(&consumer, replicas, sinks));
        }
        checks.extend(replicas.iter().filter_map(check_replica));
        checks.extend(replicas.iter().filter_map(check_replica_lag));
        checks.extend(sinks.iter().flat_map(check_sink));
        let running = sinks.iter().filter(|it| it.state == SinkState::Running);
        let (errors, warnings): (Vec<_>, Vec<_>) = checks.iter().partition(|it| it.is_error());
        let states = || sources.sources.iter().map(state_of);
        let alive = cluster.members.iter().filter(|it| it.state == "alive");
        Self {
            healthy: errors.is_empty(),
            nodes: cluster.members.len(),
            nodes_alive: alive.count(),
            voters: votes.all,
            voters_alive: votes.alive,
            may_lose: votes.may_lose,
            leader: cluster.leader.clone(),
            term: cluster.term,
            slots: sources.sources.len(),
            slots_streaming: states().filter(|it| is_streaming(it)).count(),
            consumers: consumers.map_or(0, |list| list.consumers.len()),
            problems: errors.into_iter().map(Check::finding).collect(),
            warnings: warnings.into_iter().map(ToString::to_string).collect(),
            sinks: sinks.len(),
            sinks_running: running.count(),
            paused: states().filter(|it| *it == "paused").count(),
            checks,
        }
    }
}

pub(crate) fn not_listed(what: &str, error: &DiagnosticView) -> Check {
    let DiagnosticView { text, next, .. } = error.clone();
    let check = Check::named(CheckSeverity::Error, what).next(next);
    Check { text, ..check }
}

/// Reports a paused replica or sink that retention has overtaken. One that runs reports the loss itself.
fn check_overtaken_job(
    consumer: &ConsumerView,
    replicas: &[ReplicaView],
    sinks: &[SinkView],
) -> Option<Check> {
    let job = consumer.serves.as_deref()?;
    let next = match job.split_once(' ')? {
        ("replica", name) => {
            replicas
                .iter()
                .find(|it| it.name == name && it.state == "paused")?;
            format!(
                "it needs a new initial copy; `pgcapture replica resume {name}` halts it and prints the commands"
            )
        }
        ("sink", name) => {
            sinks
                .iter()
                .find(|it| it.name == name && it.state == SinkState::Paused)?;
            format!("run `pgcapture sink resume {name}`; its tables then need a resync")
        }
        _ => return None,
    };
    let text = "the change log no longer has changes that it has not written";
    let check = Check::with_code(CheckSeverity::Error, &codes::log::REMOVED, text);
    Some(check.with_name(job.to_owned()).next(next))
}

/// Reports a paused replica that has not reached a gap yet. One that runs halts there and reports the gap itself.
fn check_gap_ahead(
    consumer: &Consumer,
    replicas: &[ReplicaView],
    sources: &[Source],
) -> Option<Check> {
    let name = consumer.serves.strip_prefix("replica ")?;
    let replica = replicas
        .iter()
        .find(|it| it.name == name && it.state == "paused")?;
    let source = sources.iter().find(|it| name_of(it) == replica.source)?;
    let position = consumer.floor?.lsn;
    source.gaps.iter().find(|gap| position <= gap.from_lsn)?;
    let text = "its source has a gap that the replica has not reached yet";
    let next = format!(
        "run `pgcapture replica resume {name}`; unless an earlier owner still has these changes, it then halts and \
         prints the commands for a new initial copy"
    );
    let check = Check::with_code(CheckSeverity::Error, &codes::apply::GAP, text);
    Some(check.with_name(consumer.serves.clone()).next(next))
}

fn check_sink(sink: &SinkView) -> Vec<Check> {
    let mut checks = sink.problems();
    if sink.state == SinkState::Starting && sink.error.is_none() {
        let name = format!("sink {} is starting", sink.name);
        checks.push(Check::named(CheckSeverity::Warning, name));
    }
    let lag = sink
        .lag_seconds
        .filter(|_| sink.state == SinkState::Running);
    checks.extend(lag.and_then(|lag| check_lag(&format!("sink {}", sink.name), lag, SINK_LAG_MAX)));
    checks
}

/// A database that has stopped responding, or a lock in it, causes no error.
fn check_replica_lag(replica: &ReplicaView) -> Option<Check> {
    let job = (replica.state == "following").then(|| format!("replica {}", replica.name))?;
    check_lag(&job, replica.lag_seconds, REPLICA_LAG_MAX)
}

fn check_lag(job: &str, seconds: f64, lag_max: Duration) -> Option<Check> {
    let lag = Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|it| *it > lag_max)?;
    let name = format!("{job} lags by {}", human_duration(lag));
    Some(Check::named(CheckSeverity::Warning, name).next("pgcapture lag"))
}

/// A logical replica that stops falls behind. An unusable dump source only delays dumps.
pub(crate) fn check_replica(replica: &ReplicaView) -> Option<Check> {
    let severity = match (replica.state.as_str(), &replica.follower) {
        ("retrying" | "halted", _) => CheckSeverity::Error,
        ("paused" | "unusable", _) | ("unknown", Some(_)) => CheckSeverity::Warning,
        ("following", _) if replica.trouble.is_some() => CheckSeverity::Warning,
        _ => return None,
    };
    let name = format!("replica {} is {}", replica.name, replica.state);
    let check = Check::named(severity, name);
    Some(match replica.trouble.clone() {
        Some(DiagnosticView { code, text, next }) => Check {
            code: code.into(),
            text,
            next,
            ..check
        },
        None => check.next(format!("pgcapture replica show {}", replica.name)),
    })
}

/// Fault tolerance of the cluster. It depends on whether the voters still form a quorum after one
/// more failure, not on the total number of nodes that are up.
pub(crate) struct Quorum {
    pub(crate) all: usize,
    pub(crate) alive: usize,
    pub(crate) may_lose: Option<usize>,
}

impl Quorum {
    pub(crate) fn of(cluster: &ClusterStatus) -> Self {
        let voters = || cluster.members.iter().filter(|it| it.role == "voter");
        let (all, alive) = (
            voters().count(),
            voters().filter(|it| it.state == "alive").count(),
        );
        let quorum = all / 2 + 1;
        Self {
            all,
            alive,
            may_lose: (!cluster.stale).then(|| alive.saturating_sub(quorum)),
        }
    }

    /// Reports nodes that should be voters but are not, and a quorum that cannot survive another
    /// failure.
    fn checks(&self, cluster: &ClusterStatus) -> Vec<Check> {
        let mut found = Vec::new();
        let members = &cluster.members;
        if self.all < members.len().min(VOTERS_MAX) {
            let learners = members.iter().filter(|it| it.role != "voter");
            let name = learners.map(|it| format!("node {} is not a voter yet", it.name));
            found.extend(name.map(|name| Check::named(CheckSeverity::Error, name)));
        }
        let Self { all, alive, .. } = self;
        if self.may_lose == Some(0) && members.len() > 2 {
            let effect = if 2 * alive > *all {
                "one more failure loses quorum"
            } else {
                "the quorum is lost"
            };
            let name = format!("{alive} of {all} voters are up; {effect}");
            found.push(Check::named(CheckSeverity::Error, name));
        }
        if members.len() == 2 && *all == 2 {
            let name = "a two-node cluster loses quorum if either node fails";
            found.push(Check::named(CheckSeverity::Warning, name).next("add a third node"));
        }
        found
    }
}

/// Returns whether a leader with a quorum of voters has reported the status.
pub fn has_quorum(cluster: &ClusterStatus) -> bool {
    let Quorum { all, alive, .. } = Quorum::of(cluster);
    !cluster.stale && !cluster.leader.is_empty() && 2 * alive > all
}

/// Checks the leader and the state of each node.
fn check_nodes(cluster: &ClusterStatus) -> Vec<Check> {
    let (mut errors, leader) = (Vec::new(), &cluster.leader);
    if leader.is_empty() {
        errors.push("no leader is known".to_owned());
    } else if cluster.stale {
        errors.push(format!("leader {leader} is not responding"));
    }
    for member in &cluster.members {
        match member.state.as_str() {
            "alive" => (),
            // The unresponsive leader was already reported above.
            "unknown" if cluster.stale => (),
            state => errors.push(format!("node {} is {state}", member.name)),
        }
        if member.disk_full {
            errors.push(format!("the disk of node {} is full", member.name));
        }
    }
    let errors = errors.into_iter();
    let errors = errors.map(|name| Check::named(CheckSeverity::Error, name));
    let warnings = cluster.warnings.iter();
    let warnings = warnings.map(|name| Check::named(CheckSeverity::Warning, name));
    errors.chain(warnings).collect()
}

pub(crate) fn state_of(source: &Source) -> &str {
    let status = source.status.as_ref();
    status.map_or("", |status| status.state.as_str())
}

pub(crate) fn is_streaming(state: &str) -> bool {
    matches!(state, "following" | "catching_up")
}

/// At the limit the source's disk is filling, even if every change is streamed.
pub(crate) fn check_retained_wal(source: &str, status: &SourceStatus) -> Option<Check> {
    let wal = status.wal.as_ref()?;
    let severity = match wal.level.as_str() {
        "reached" => CheckSeverity::Error,
        "warning" => CheckSeverity::Warning,
        _ => return None,
    };
    let [retained, limit] = [status.wal_retained_bytes, wal.limit_bytes].map(human_bytes);
    let text = format!("PostgreSQL retains {retained} of WAL for the slot; the limit is {limit}");
    let code = &codes::source::WAL_GUARD;
    let check = Check::with_code(severity, code, text).with_name(format!("source {source}"));
    Some(check.next(code.next.replace(codes::source::NAME, source)))
}

/// Returns the warnings of a source and, if it is not streaming, the reason.
fn check_source(source: &Source) -> Vec<Check> {
    let (name, state) = (name_of(source), state_of(source));
    let status = source.status.as_ref();
    let mut checks = source_warnings(source);
    checks.extend(status.and_then(|status| check_retained_wal(name, status)));
    if !is_streaming(state) && state != "paused" {
        let diagnostic = status.and_then(|it| it.trouble.clone()).unwrap_or_default();
        let name = format!("source {name} is {state}");
        checks.push(check_of(CheckSeverity::Error, name, diagnostic));
    }
    checks
}

pub(crate) fn source_warnings(source: &Source) -> Vec<Check> {
    let warnings = source.status.iter().flat_map(|it| &it.warnings);
    let checks = warnings.map(|it| {
        // The source streams, but the broker may remove changes that a consumer still needs, or the application cannot write.
        let errors = [
            codes::pulsar::SUBSCRIPTION_FAILED.code,
            codes::upgrade::WRITES_BLOCKED.code,
        ];
        let severity = match errors.contains(&it.code.as_str()) {
            true => CheckSeverity::Error,
            false => CheckSeverity::Warning,
        };
        check_of(severity, format!("source {}", name_of(source)), it.clone())
    });
    checks.collect()
}

fn check_of(severity: CheckSeverity, name: String, diagnostic: Trouble) -> Check {
    Check {
        name,
        severity,
        code: diagnostic.code.into(),
        text: diagnostic.text,
        next: diagnostic.next,
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::{
        ClusterMember, FollowerProgress, Gap, Position, Replica, ReplicaDefinition, Sink,
        SourceDefinition, StaleTables,
    };

    use super::*;

    fn cluster(states: &[&str]) -> ClusterStatus {
        let members = states.iter().zip(1..).map(|(state, number)| ClusterMember {
            name: format!("n{number}"),
            state: (*state).to_owned(),
            role: "voter".to_owned(),
            ..ClusterMember::default()
        });
        ClusterStatus {
            leader: "n1".to_owned(),
            term: 7,
            members: members.collect(),
            ..ClusterStatus::default()
        }
    }

    fn sources(states: &[&str]) -> ListSourcesResponse {
        let sources = states.iter().map(|state| Source {
            definition: Some(SourceDefinition {
                name: "shop".to_owned(),
                ..SourceDefinition::default()
            }),
            status: Some(SourceStatus {
                state: (*state).to_owned(),
                trouble: (*state == "blocked").then(|| Trouble {
                    code: "PGC-S07".to_owned(),
                    text: "disk full".to_owned(),
                    next: String::new(),
                }),
                ..SourceStatus::default()
            }),
            ..Source::default()
        });
        ListSourcesResponse {
            sources: sources.collect(),
            ..ListSourcesResponse::default()
        }
    }

    fn health(cluster: &ClusterStatus, states: &[&str]) -> HealthView {
        HealthView::new(
            cluster,
            &sources(states),
            Ok(&ListConsumersResponse::default()),
            Ok(&[]),
            Ok(&[]),
        )
    }

    fn health_with(change: impl FnOnce(&mut Sink)) -> HealthView {
        let mut sink = Sink {
            name: "olap".to_owned(),
            state: SinkState::Running.into(),
            ..Sink::default()
        };
        change(&mut sink);
        let consumers = ListConsumersResponse::default();
        let sinks = [SinkView::from(sink)];
        HealthView::new(
            &cluster(&["alive"]),
            &sources(&[]),
            Ok(&consumers),
            Ok(&sinks),
            Ok(&[]),
        )
    }

    #[test]
    fn a_failing_sink_is_a_problem_and_a_paused_one_is_a_warning() {
        for (state, problems, warnings) in [
            (SinkState::Running, 0, 0),
            (SinkState::Starting, 0, 1),
            (SinkState::Retrying, 1, 0),
            (SinkState::Paused, 0, 1),
            (SinkState::Halted, 1, 0),
            (SinkState::Unavailable, 1, 0),
            (SinkState::Unspecified, 1, 0),
        ] {
            let view = health_with(|sink| sink.set_state(state));
            let counts = (view.problems.len(), view.warnings.len());
            assert_eq!(counts, (problems, warnings), "{view:?}");
            assert_eq!(view.healthy, problems == 0);
            let running = usize::from(state == SinkState::Running);
            assert_eq!((view.sinks, view.sinks_running), (1, running));
        }
    }

    #[test]
    fn a_paused_job_that_retention_has_overtaken_is_a_problem() {
        let consumers = ["replica copy", "sink olap"].map(|job| Consumer {
            serves: job.to_owned(),
            overtaken: true,
            ..Consumer::default()
        });
        let consumers = ListConsumersResponse {
            consumers: consumers.into(),
            ..ListConsumersResponse::default()
        };
        for (replica_state, sink_state, count) in [
            ("paused", SinkState::Paused, 2),
            ("following", SinkState::Running, 0),
        ] {
            let sinks = [SinkView::from(Sink {
                name: "olap".to_owned(),
                state: sink_state.into(),
                ..Sink::default()
            })];
            let replicas = [ReplicaView::from(Replica {
                definition: Some(ReplicaDefinition {
                    name: "copy".to_owned(),
                    ..ReplicaDefinition::default()
                }),
                state: replica_state.to_owned(),
                ..Replica::default()
            })];
            let (cluster, sources) = (cluster(&["alive"]), sources(&[]));
            let view = HealthView::new(
                &cluster,
                &sources,
                Ok(&consumers),
                Ok(&sinks),
                Ok(&replicas),
            );
            assert_eq!(view.problems.len(), count, "{view:?}");
            assert!(view.problems.iter().all(|it| it.contains("PGC-L06")));
        }
    }

    #[test]
    fn a_paused_replica_before_a_gap_is_a_problem() {
        let source = Source {
            gaps: vec![Gap {
                from_lsn: 100,
                to_lsn: 200,
                ..Gap::default()
            }],
            ..Source::default()
        };
        for (state, lsn, is_problem) in [
            ("paused", 100, true),
            ("paused", 199, false),
            ("following", 100, false),
        ] {
            let consumer = Consumer {
                serves: "replica copy".to_owned(),
                floor: Some(Position {
                    lsn,
                    ..Position::default()
                }),
                ..Consumer::default()
            };
            let replica = ReplicaView::from(Replica {
                definition: Some(ReplicaDefinition {
                    name: "copy".to_owned(),
                    ..ReplicaDefinition::default()
                }),
                state: state.to_owned(),
                ..Replica::default()
            });
            let check = check_gap_ahead(&consumer, &[replica], std::slice::from_ref(&source));
            assert_eq!(check.is_some_and(|it| it.is_error()), is_problem);
        }
    }

    #[test]
    fn a_logical_replica_that_has_stopped_is_a_problem() {
        use CheckSeverity::{Error, Warning};
        for (state, is_logical, severity) in [
            ("following", true, None),
            ("copying", true, None),
            ("retrying", true, Some(Error)),
            ("halted", true, Some(Error)),
            ("paused", true, Some(Warning)),
            ("unknown", true, Some(Warning)),
            ("unknown", false, None),
            ("unusable", false, Some(Warning)),
        ] {
            let replica = Replica {
                state: state.to_owned(),
                follower: is_logical.then(FollowerProgress::default),
                ..Replica::default()
            };
            let check = check_replica(&replica.into());
            assert_eq!(check.map(|it| it.severity), severity, "{state}");
        }
    }

    #[test]
    fn a_following_replica_is_reported_only_if_it_lags() {
        for (state, lag_seconds, is_reported) in [
            ("following", 59.0, false),
            ("following", 61.0, true),
            ("copying", 61.0, false),
        ] {
            let replica = ReplicaView {
                state: state.to_owned(),
                lag_seconds,
                ..Replica::default().into()
            };
            assert_eq!(
                check_replica_lag(&replica).is_some(),
                is_reported,
                "{state} {lag_seconds}"
            );
        }
    }

    #[test]
    fn stale_tables_are_a_problem_unless_a_dump_is_loading_them() {
        let stale = |approved| StaleTables {
            approved,
            ..StaleTables::default()
        };
        let dumping = health_with(|sink| sink.stale = vec![stale(true)]);
        assert!(
            dumping.healthy && dumping.warnings.is_empty(),
            "{dumping:?}"
        );
        let waiting = health_with(|sink| sink.stale = vec![stale(false)]);
        let failing = health_with(|sink| {
            sink.stale = vec![stale(true)];
            sink.resync_error = Some(Trouble::default());
        });
        for view in [waiting, failing] {
            assert!(
                !view.healthy && view.problems[0].contains("PGC-K17"),
                "{view:?}"
            );
        }
        let rejected = health_with(|sink| sink.dead_letters = 3);
        assert!(rejected.healthy && rejected.warnings[0].contains("3 dead letter"));
    }

    #[test]
    fn the_cluster_is_healthy_when_every_component_is() {
        let view = health(&cluster(&["alive", "alive"]), &["following", "paused"]);
        assert!(view.healthy, "{view:?}");
        assert_eq!((view.slots_streaming, view.paused, view.slots), (1, 1, 2));
        assert_eq!(view.warnings.len(), 1, "a pair is no better than one");
    }

    #[test]
    fn failure_tolerance_counts_voters_rather_than_reachable_nodes() {
        let mut three = cluster(&["alive"; 3]);
        let view = health(&three, &[]);
        assert!(view.healthy && view.warnings.is_empty(), "{view:?}");
        assert_eq!(view.may_lose, Some(1));
        "learner".clone_into(&mut three.members[2].role);
        let view = health(&three, &[]);
        assert_eq!((view.nodes_alive, view.may_lose), (3, Some(0)));
        let hangs = "2 of 2 voters are up; one more failure loses quorum";
        assert_eq!(view.problems, ["node n3 is not a voter yet", hangs]);
        let alone = health(&cluster(&["alive", "silent", "silent"]), &[]);
        assert_eq!(
            alone.problems[2],
            "1 of 3 voters are up; the quorum is lost"
        );
        // A learner is healthy when the cluster already has the maximum number of voters.
        let mut six = cluster(&["alive"; 6]);
        "learner".clone_into(&mut six.members[5].role);
        assert!(health(&six, &[]).healthy);
        let mut full = cluster(&["alive"]);
        full.members[0].disk_full = true;
        assert_eq!(health(&full, &[]).problems, ["the disk of node n1 is full"]);
    }

    #[test]
    fn a_source_whose_subscriptions_cannot_be_maintained_is_unhealthy() {
        let mut source = sources(&["following"]).sources.remove(0);
        let warning = |code: &str| Trouble {
            code: code.to_owned(),
            ..Trouble::default()
        };
        source.status.as_mut().unwrap().warnings = vec![warning("PGC-P11"), warning("PGC-P12")];
        let verdicts: Vec<_> = check_source(&source).iter().map(|it| it.severity).collect();
        assert_eq!(verdicts, [CheckSeverity::Error, CheckSeverity::Warning]);
    }

    #[test]
    fn every_unhealthy_component_is_reported() {
        let view = health(&cluster(&["alive", "silent"]), &["blocked", "unreachable"]);
        assert_eq!(
            view.problems,
            [
                "node n2 is silent",
                "source shop is blocked: PGC-S07 disk full",
                "source shop is unreachable",
            ]
        );
        assert_eq!((view.healthy, view.nodes_alive, view.nodes), (false, 1, 2));
        let mut expiring = cluster(&["alive"]);
        expiring.warnings = vec!["PGC-C014".to_owned()];
        let view = health(&expiring, &[]);
        assert_eq!((view.healthy, view.warnings.len()), (true, 1));
        let mut old = cluster(&["unknown", "unknown"]);
        old.stale = true;
        assert_eq!(health(&old, &[]).problems, ["leader n1 is not responding"]);
        old.leader.clear();
        assert_eq!(health(&old, &[]).problems, ["no leader is known"]);
    }
}
