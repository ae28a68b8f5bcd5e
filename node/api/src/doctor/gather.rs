//! Turns the nodes' responses into findings. A failed call becomes a finding, too.

use pgcapture_engine::doctor::{
    checks::{self, Scope},
    cluster::{Member, topology},
    finding::Finding,
};
use pgcapture_proto::admin::v1::{self as api, CheckNodeResponse, CheckSourceResponse, Source};

use super::{FindingView, health_findings};
use crate::{diagnostic::DiagnosticView, snapshot::Snapshot, source::name_of};

/// The subject of the findings that concern no single node or source.
pub const CLUSTER: &str = "cluster";

/// Why a node returned no findings.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The node runs a release without the checks.
    Unimplemented,
    Failed(DiagnosticView),
}

/// Returns the findings of the nodes and of the cluster. `nodes` is in the order of the members.
pub fn of_cluster(
    snapshot: &Snapshot,
    nodes: Vec<Result<CheckNodeResponse, CallError>>,
) -> Vec<FindingView> {
    let (mut members, mut findings) = (Vec::new(), Vec::new());
    for (member, node) in snapshot.cluster.members.iter().zip(nodes) {
        let known = node.as_ref().ok();
        members.push(Member {
            name: member.name.clone(),
            is_voter: member.role == "voter",
            version: known.map(|it| it.version.clone()).unwrap_or_default(),
            host_id: known.map(|it| it.host_id.clone()).unwrap_or_default(),
        });
        let subject = format!("node {}", member.name);
        findings.extend(complete(&subject, Scope::Node, node.map(|it| it.findings)));
    }
    let own = [topology(&members), health_findings(&snapshot.health())];
    findings.extend(
        own.into_iter()
            .flatten()
            .map(|it| FindingView::new(CLUSTER, it)),
    );
    findings
}

pub fn of_source(
    source: &Source,
    response: Result<CheckSourceResponse, CallError>,
) -> Vec<FindingView> {
    let findings = response.map(|mut response| {
        if !source.owner.is_empty() && response.node != source.owner {
            let note = Finding::note(format!(
                "checked from node {}, because the source's node {} could not run the checks",
                response.node, source.owner
            ));
            response.findings.push(note.of(checks::CONNECTION));
        }
        response.findings
    });
    complete(
        &format!("source {}", name_of(source)),
        Scope::Source,
        findings,
    )
}

pub fn without_sources() -> Vec<FindingView> {
    let none = Finding::not_applicable("there is no source");
    let findings = checks::in_scope(Scope::Source).map(|it| none.clone().of(it));
    findings.map(|it| FindingView::new(CLUSTER, it)).collect()
}

/// Reports every check of `scope` that the response lacks as not run.
fn complete(
    subject: &str,
    scope: Scope,
    response: Result<Vec<api::Finding>, CallError>,
) -> Vec<FindingView> {
    let older = Finding::not_run("the node's version does not have the check").next(match scope {
        Scope::Source => {
            "upgrade the node, or check the database with --url, --slot and --publication"
        }
        Scope::Node | Scope::Cluster => "upgrade the node",
    });
    let (mut findings, absent) = match response {
        Ok(findings) => (findings, older),
        Err(CallError::Unimplemented) => (Vec::new(), older),
        Err(CallError::Failed(DiagnosticView { text, next, .. })) => {
            let failed = Finding::not_run("the node did not report");
            (Vec::new(), failed.detail(&text).next(next))
        }
    };
    for check in checks::in_scope(scope) {
        if !findings.iter().any(|it| it.check == check.id) {
            findings.push(absent.clone().of(check));
        }
    }
    findings
        .into_iter()
        .map(|it| FindingView::new(subject, it))
        .collect()
}
