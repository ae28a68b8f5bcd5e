//! The overview page: the cluster's overall health, any other problems, the flow of changes and the recent events.

use pgcapture_api::{
    lag::Severity,
    overview::{ProblemView, Subject},
    phrase,
    source::name_of,
};
use pgcapture_config::units::human_bytes;

use super::{
    common::{Request, no_source},
    flow::Flow,
};
use crate::{
    html::{
        Html,
        blocks::{Card, Notice, empty, paragraph, stats},
        frame::Page,
        inline::{NONE, link, muted, rate_text},
    },
    paths,
};

/// Maximum number of problems listed besides the main one. The rest are only counted.
const OTHERS_MAX: usize = 5;

pub(super) fn page(request: &Request) -> Page {
    let overview = &request.report.overview;
    let mut page = Page::new("/", "Overview").with(notice(&overview.verdict).verdict());
    let mut others = overview.others.iter().take(OTHERS_MAX).map(notice);
    if let Some(first) = others.next() {
        let mut card = others.fold(Card::new("Further findings", first), Card::and);
        if let Some(more @ 1..) = overview.problem_count.checked_sub(OTHERS_MAX + 1) {
            card = card.and(paragraph(link(
                "/lag",
                format!("{more} more: see the lag of all destinations"),
            )));
        }
        page = page.with(card);
    }
    let flow = match request.report.snapshot.sources.sources.is_empty() {
        true => Card::new("Flow of changes", no_source()),
        false => Card::new("Flow of changes", Flow::new(request))
            .aside(muted("Changes per second, and delay")),
    };
    let events = match &request.report.events {
        Ok(events) if events.is_empty() => empty(
            "No event has been recorded.",
            "elections and failovers appear here.",
        ),
        Ok(events) => request.events_table(events),
        Err(error) => Notice::of_error("The events cannot be listed", &error.diagnostic).into(),
    };
    let events = Card::new("Recent events", events).aside(link("/events", "All events"));
    page.with(figures(request)).with(flow).with(events)
}

fn notice(problem: &ProblemView) -> Notice {
    let notice = Notice::of_problem(problem);
    match problem.severity == Severity::Ok && problem.subject == Subject::Cluster {
        true => notice,
        false => notice.details_at(paths::subject(&problem.subject)),
    }
}

fn figures(request: &Request) -> Html {
    let (report, memory) = (&request.report, request.visit.shared.sampler.memory());
    let (cluster, sources) = (&report.snapshot.cluster, &report.snapshot.sources.sources);
    let up = cluster
        .members
        .iter()
        .filter(|it| it.state == "alive")
        .count();
    let nodes = match cluster.stale {
        true => (NONE.to_owned(), "no contact with a leader".to_owned()),
        false => (
            format!("{up} of {}", cluster.members.len()),
            format!("leader {}", cluster.leader),
        ),
    };
    let rate = sources
        .iter()
        .filter_map(|it| memory.sources.rate(name_of(it)))
        .reduce(|a, b| a + b);
    let delays = report
        .lags
        .iter()
        .filter_map(|it| Some((it.delay_seconds?, it.id.as_str())));
    let delay = delays.max_by(|a, b| a.0.total_cmp(&b.0));
    let delay = delay.map_or((NONE.to_owned(), "no destination"), |(seconds, id)| {
        (phrase::seconds(seconds), id)
    });
    let statuses = sources.iter().filter_map(|it| it.status.as_ref());
    let wal = statuses
        .max_by_key(|it| it.wal_retained_bytes)
        .filter(|it| it.wal_retained_bytes > 0);
    let limit = wal
        .and_then(|it| it.wal.as_ref())
        .filter(|it| it.limit_bytes > 0);
    stats([
        ("Nodes up", nodes.0, nodes.1),
        (
            "Changes captured",
            rate_text(rate),
            format!("from {}", phrase::count(sources.len(), "source")),
        ),
        ("Longest delay", delay.0, delay.1.to_owned()),
        (
            "Most retained WAL",
            wal.map_or_else(|| NONE.to_owned(), |it| human_bytes(it.wal_retained_bytes)),
            limit.map_or_else(
                || "by one slot".to_owned(),
                |it| format!("limit {}", human_bytes(it.limit_bytes)),
            ),
        ),
    ])
}
