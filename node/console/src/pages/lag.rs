//! The delay of all destinations, and the page of one consumer.

use pgcapture_api::{
    consumer::ConsumerView,
    lag::{self, Kind, LagView},
};
use pgcapture_engine::excerpt::shell_word;

use super::{
    common::{Request, no_match},
    delay,
};
use crate::{
    action::Action,
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, command, empty, facts},
        frame::Page,
        inline::{self, code, link, sequence, text},
        table::paginate,
    },
    paths,
};

pub(super) fn list(request: &Request) -> Page {
    let (all, matches) = (&request.report.lags, request.search());
    let shown = all
        .iter()
        .filter(|it| matches(&[&it.id, &it.source, it.cause.label()]));
    let (shown, pager) = paginate(shown.collect(), "/lag", &request.visit.params);
    let content = match (all.is_empty(), shown.is_empty()) {
        (true, _) => empty(
            "Nothing reads the changes yet.",
            "connect a consumer, or add a sink with `pgcapture sink add NAME --source SOURCE --to URL`",
        ),
        (false, true) => no_match(),
        (false, false) => delay::table(request, shown).into(),
    };
    let error = request.report.snapshot.first_error();
    Page::new("/lag", "Why is it late?")
        .lead("The delay is the age of the oldest committed change that is not acknowledged yet.")
        .with_all(error.map(|it| Notice::of_error("The list is incomplete", it)))
        .with_all(request.search_form("/lag", all.len()))
        .with(Card::new("Consumers, sinks and replicas", content).and(pager))
}

pub(super) fn one(request: &Request) -> Result<Page, Error> {
    let lag = lag::find(&request.report.lags, &request.name)?;
    let page = Page::object("/lag", "Lag", &lag.name, delay::cause_badge(lag))
        .with_all(delay::explanation(request, lag));
    let page = match lag.kind {
        Kind::Consumer => page
            .actions(request.buttons(&lag.name, &[Action::SeekConsumer, Action::StartDump]))
            .with_all(subscription(request, lag).map(|it| Card::new("Subscription", it))),
        Kind::Sink | Kind::Replica => {
            let label = format!("Open the {}", lag.kind.as_str());
            page.actions(vec![inline::button(
                paths::destination(lag.kind, &lag.name),
                label,
            )])
        }
    };
    Ok(page.with(Card::new(
        "On the command line",
        command(format!("pgcapture lag {}", shell_word(&lag.id))),
    )))
}

fn subscription(request: &Request, lag: &LagView) -> Option<Html> {
    let mut consumers = request
        .report
        .snapshot
        .consumers
        .iter()
        .flat_map(|it| &it.consumers);
    let view = ConsumerView::from(consumers.find(|it| it.uri == lag.name)?.clone());
    let dumps = view
        .open_dumps
        .iter()
        .flat_map(|id| [link(paths::item("/dumps", id), id), text(" ")]);
    let gaps = view
        .receives_gaps
        .map_or("", |it| if it { "yes" } else { "no" });
    Some(facts([
        (
            "Source",
            link(paths::item("/sources", &lag.source), &lag.source),
        ),
        (
            "Sessions",
            text(format!("{} ({})", view.sessions, view.mode)),
        ),
        ("Programs", text(view.clients.join(", "))),
        (
            "Last connected",
            inline::time(view.last_seen.as_deref(), request.report.at),
        ),
        ("Committed position", code(view.floor.unwrap_or_default())),
        (
            "Pending WAL",
            view.lag_bytes.map_or_else(|| text(""), inline::bytes),
        ),
        ("Unacknowledged", inline::count(view.unacked)),
        ("Redelivered", inline::count(view.redelivered)),
        ("Notified of gaps", text(gaps)),
        (
            "Open dumps",
            if view.open_dumps.is_empty() {
                text("")
            } else {
                sequence(dumps)
            },
        ),
    ]))
}
