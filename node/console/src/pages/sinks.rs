//! The list of sinks, and the page of one sink.

use pgcapture_api::{
    lag::{Kind, Severity},
    phrase,
    sink::SinkView,
};
use pgcapture_engine::excerpt::excerpt;
use pgcapture_proto::admin::v1::SinkState;

use super::{
    common::{Request, no_match},
    delay, dumps,
};
use crate::{
    action::Action,
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, columns, empty, facts},
        frame::Page,
        inline::{self, badge, code, link, text},
        table::{Table, paginate},
    },
    paths,
};

/// Maximum number of stale tables that are listed.
const STALE_MAX: usize = 50;

fn all(request: &Request) -> Result<&[SinkView], Error> {
    request
        .report
        .snapshot
        .sinks
        .as_deref()
        .map_err(|it| it.clone().into())
}

pub(super) fn list(request: &Request) -> Result<Page, Error> {
    let (all, matches) = (all(request)?, request.search());
    let shown = all
        .iter()
        .filter(|it| matches(&[&it.name, &it.source, &it.kind, it.state_name()]));
    let (shown, pager) = paginate(shown.collect(), "/sinks", &request.visit.params);
    let rows = shown.iter().map(|it| {
        [
            link(paths::item("/sinks", &it.name), &it.name),
            link(paths::item("/sources", &it.source), &it.source),
            code(&it.destination),
            state(it),
            inline::seconds(
                request
                    .lag(Kind::Sink, &it.name)
                    .and_then(|it| it.delay_seconds),
            ),
            inline::count(it.rows),
            inline::count(it.dead_letters),
        ]
    });
    let content = match (all.is_empty(), shown.is_empty()) {
        (true, _) => empty(
            "There is no sink yet.",
            "add one with `pgcapture sink add NAME --source SOURCE --to kafka://BROKER:9092/PREFIX --dump`",
        ),
        (false, true) => no_match(),
        (false, false) => Table::new(
            [
                "Name",
                "Source",
                "Target",
                "State",
                ">Delay",
                ">Rows",
                ">Dead letters",
            ],
            rows,
        )
        .into(),
    };
    Ok(Page::new("/sinks", "Sinks")
        .lead("A sink writes a source's changes to Kafka, ClickHouse, a webhook, files or S3.")
        .with_all(request.search_form("/sinks", all.len()))
        .with(Card::new("All sinks", content).and(pager)))
}

fn state(sink: &SinkView) -> Html {
    match sink.state {
        SinkState::Running
            if sink.awaiting_command().next().is_some() || sink.resync_error.is_some() =>
        {
            badge(Severity::Error, "stale tables")
        }
        SinkState::Running if sink.is_resyncing() => badge(Severity::Note, "resyncing"),
        SinkState::Unspecified
        | SinkState::Starting
        | SinkState::Running
        | SinkState::Retrying
        | SinkState::Halted
        | SinkState::Paused
        | SinkState::Unavailable => inline::state(sink.state_name()),
    }
}

pub(super) async fn one(request: &Request) -> Result<Page, Error> {
    let name = &request.name;
    let sink = all(request)?.iter().find(|it| it.name == *name);
    let sink =
        sink.ok_or_else(|| Error::not_found(format!("there is no sink \"{}\"", excerpt(name))))?;
    let mut actions = vec![Action::ResyncSink];
    actions.extend((sink.state != SinkState::Paused).then_some(Action::PauseSink));
    actions.extend(
        matches!(
            sink.state,
            SinkState::Paused | SinkState::Halted | SinkState::Retrying
        )
        .then_some(Action::ResumeSink),
    );
    let problems = sink.content_problems().into_iter();
    let problems = problems.map(|it| {
        Notice::new(it.severity.into(), &phrase::capitalized(&it.name), &it.text)
            .fix(&it.code, &it.next)
    });
    let mut page = Page::object("/sinks", "Sinks", name, state(sink))
        .actions(request.buttons(name, &actions))
        .with_all(problems)
        .with_all(
            request
                .lag(Kind::Sink, name)
                .into_iter()
                .flat_map(|it| delay::explanation(request, it)),
        );
    if let Some(id) = &sink.dump {
        page = match dumps::fetch(request, id).await {
            Ok(dump) => {
                let card = dumps::by_table(
                    request,
                    &dump,
                    "Resync by table",
                    &paths::item("/sinks", name),
                );
                page.with(dumps::figures(&dump))
                    .with(card.aside(link(paths::item("/dumps", id), format!("Dump {id}"))))
            }
            Err(error) => page.with(Notice::of_error(
                "The resync's dump cannot be shown",
                &error.diagnostic,
            )),
        };
    }
    let options = Table::new(
        ["Option", "Value"],
        sink.options
            .iter()
            .map(|(name, value)| [text(name), code(value)]),
    );
    Ok(page
        .with_all((!sink.stale.is_empty()).then(|| stale_tables(sink)))
        .with(columns([
            Card::new("Status", status(request, sink)),
            Card::new("Options", options),
        ])))
}

fn stale_tables(sink: &SinkView) -> Card {
    let stale = sink.stale.iter().take(STALE_MAX);
    let stale = stale.map(|it| {
        [
            code(it.label()),
            text(&it.reason),
            text(if it.approved {
                "resync requested"
            } else {
                "waiting for a command"
            }),
        ]
    });
    Card::new(
        "Stale tables",
        Table::new(["Table", "Reason", "Resync"], stale),
    )
}

fn status(request: &Request, sink: &SinkView) -> Html {
    let time = |at: &Option<String>| inline::time(at.as_deref(), request.report.at);
    facts([
        (
            "Source",
            link(paths::item("/sources", &sink.source), &sink.source),
        ),
        ("Target", code(&sink.destination)),
        ("Node", text(sink.node.clone().unwrap_or_default())),
        ("Position", code(sink.position.clone().unwrap_or_default())),
        ("Rows since its start", inline::count(sink.rows)),
        ("Dead letters", inline::count(sink.dead_letters)),
        ("Failing since", time(&sink.failing_since)),
        ("Created", time(&sink.created_at)),
    ])
}
