//! The members of the cluster, and the events that they have recorded.

use pgcapture_api::{
    cluster::{ClusterView, EventView},
    lag::Severity,
    overview::Subject,
};
use pgcapture_proto::admin::v1::ListEventsRequest;

use super::common::{Request, no_match};
use crate::{
    error::Error,
    grpc::views,
    html::{
        blocks::{Card, Notice, empty, facts, stats},
        frame::Page,
        inline::{self, NONE, badge, code, link, sequence, text},
        table::{Table, paginate},
    },
    paths,
};

pub(super) fn page(request: &Request) -> Page {
    let (snapshot, overview) = (&request.report.snapshot, &request.report.overview);
    let (cluster, health) = (
        ClusterView::from(snapshot.cluster.clone()),
        snapshot.health(),
    );
    let problems = overview
        .problems()
        .filter(|it| it.subject == Subject::Cluster && it.severity > Severity::Ok);
    let known = |text: String| if cluster.stale { NONE.to_owned() } else { text };
    let figures = stats([
        (
            "Leader",
            known(cluster.leader.clone()),
            format!("term {}", cluster.term),
        ),
        (
            "Voters up",
            known(format!("{} of {}", health.voters_alive, health.voters)),
            format!("a quorum is {}", health.voters / 2 + 1),
        ),
        (
            "Can lose",
            known(health.may_lose.unwrap_or_default().to_string()),
            "and keep its quorum".to_owned(),
        ),
        (
            "Sources streaming",
            format!("{} of {}", health.slots_streaming, health.slots),
            format!("{} paused", health.paused),
        ),
    ]);
    let raft = facts([
        ("Cluster ID", code(&cluster.cluster)),
        ("Reported by", text(&cluster.answered_by)),
        ("Committed index", text(cluster.committed_index.to_string())),
        ("Applied index", text(cluster.applied_index.to_string())),
        ("Node protocol", text(cluster.protocol.to_string())),
        ("Nodes to upgrade", text(cluster.holding_back.join(", "))),
        ("Version of this node", text(env!("CARGO_PKG_VERSION"))),
    ]);
    Page::new("/cluster", "Cluster")
        .with_all(problems.map(Notice::of_problem))
        .with(figures)
        .with(Card::new("Nodes", members(&cluster)))
        .with(Card::new("Raft", raft))
}

fn members(cluster: &ClusterView) -> Table {
    let members = cluster.members.iter().map(|it| {
        let disk = it.disk_full.then(|| badge(Severity::Error, "disk full"));
        [
            text(&it.name),
            sequence(
                [inline::state(&it.state), text(" ")]
                    .into_iter()
                    .chain(disk),
            ),
            text(if it.leads { "leader" } else { &it.role }),
            code(&it.address),
            link(
                paths::with_query("/sources", &[("q", &it.name)]),
                it.sources.len().to_string(),
            ),
            text(it.lag_entries.map(|it| it.to_string()).unwrap_or_default()),
        ]
    });
    Table::new(
        [
            "Node",
            "State",
            "Role",
            "Address",
            ">Sources",
            ">Raft lag in entries",
        ],
        members,
    )
}

pub(super) async fn events(request: &Request) -> Result<Page, Error> {
    let listed = request
        .visit
        .access
        .api
        .cluster()
        .list_events(ListEventsRequest::default())
        .await?
        .into_inner();
    let (all, matches): (Vec<EventView>, _) = (views(listed.events), request.search());
    let shown = all
        .iter()
        .rev()
        .filter(|it| matches(&[&it.text, &it.kind, &it.subject, &it.node]));
    let (shown, pager) = paginate(shown.collect(), "/events", &request.visit.params);
    let content = match (all.is_empty(), shown.is_empty()) {
        (true, _) => empty(
            "No event has been recorded.",
            "elections, failovers and warnings appear here.",
        ),
        (false, true) => no_match(),
        (false, false) => request.events_table(shown),
    };
    let missing = format!("no response from {}", listed.unreachable.join(", "));
    let missing = (!listed.unreachable.is_empty())
        .then(|| Notice::new(Severity::Warning, "Some events are missing", &missing));
    Ok(Page::new("/events", "Events")
        .lead("Each node keeps its last 1,000 events until it restarts.")
        .with_all(missing)
        .with_all(request.search_form("/events", all.len()))
        .with(Card::new("Newest first", content).and(pager)))
}
