//! The page of one source: its reader, tables, retained WAL, DDL and failovers.

use std::time::Duration;

use pgcapture_api::{
    cluster::EventView,
    lag::FORECAST_MAX,
    overview::source_problems,
    phrase,
    source::{SourceView, name_of, stream_of},
    stream::StreamView,
};
use pgcapture_config::units::human_bytes;
use pgcapture_engine::excerpt::{excerpt, shell_word};
use pgcapture_proto::admin::v1::{GetSourceRequest, GetStreamRequest, ListEventsRequest};

use super::{common::Request, delay, sources::reader_name};
use crate::{
    action::Action,
    error::Error,
    grpc::views,
    html::{
        Html,
        blocks::{Card, Notice, columns, deferred, empty, facts, names, paragraph},
        chart::{Chart, Measure},
        frame::Page,
        inline::{self, button, code, lines, link, muted, text},
        table::Table,
    },
    paths,
};

/// Maximum number of captured tables, and of omitted tables, that are listed.
const TABLES_MAX: usize = 100;

/// Maximum number of destinations, and of failovers, that are listed.
const ROWS_MAX: usize = 10;

pub(super) async fn page(request: &Request) -> Result<Page, Error> {
    let (name, report, api) = (&request.name, &request.report, &request.visit.access.api);
    let sampled = report
        .snapshot
        .sources
        .sources
        .iter()
        .find(|it| name_of(it) == name);
    let sampled = sampled
        .ok_or_else(|| Error::not_found(format!("there is no source \"{}\"", excerpt(name))))?;
    let (mut admin, mut streams, mut cluster) = (api.admin(), api.admin(), api.cluster());
    let stream = stream_of(sampled).to_owned();
    let (source, stream, events) = tokio::join!(
        admin.get_source(GetSourceRequest {
            name: name.clone(),
            refresh_server_end: false
        }),
        streams.get_stream(GetStreamRequest {
            name: stream,
            omit_consumer_count: true
        }),
        cluster.list_events(ListEventsRequest::default()),
    );
    let source = source?.into_inner();
    let problems = source_problems(&source, report.at);
    let view = SourceView::from(source);
    let log = match stream {
        Ok(stream) => change_log(request, &view, &stream.into_inner().into()),
        Err(status) => Notice::of_error(
            "The change log cannot be read",
            &Error::from(status).diagnostic,
        )
        .into(),
    };
    let failovers = match events {
        Ok(events) => failovers(request, views(events.into_inner().events)),
        Err(status) => Notice::of_error(
            "The events cannot be listed",
            &Error::from(status).diagnostic,
        )
        .into(),
    };
    Ok(
        Page::object("/sources", "Sources", name, inline::state(&view.state))
            .actions(actions(request, &view))
            .with_all(problems.iter().map(Notice::of_problem))
            .with(charts(request, &view))
            .with(columns([
                Card::new("Capture", capture(&view)),
                Card::new("Change log", log),
            ]))
            .with(destinations(request))
            .with_all(tables(&view))
            .with_all(gaps(&view))
            .with(ddl_history(request, &view))
            .with(Card::new("Failovers and moves", failovers)),
    )
}

fn actions(request: &Request, view: &SourceView) -> Vec<Html> {
    let mut actions = vec![if view.paused {
        Action::ResumeSource
    } else {
        Action::PauseSource
    }];
    if view.state == "halted" {
        actions.push(Action::ResumeSource);
        actions.extend(
            view.gaps
                .iter()
                .any(|it| it.to_lsn.is_none())
                .then_some(Action::AcceptGap),
        );
    }
    if request.report.snapshot.cluster.members.len() > 1 {
        actions.push(Action::MoveSlot);
    }
    let mut buttons = request.buttons(&view.name, &actions);
    buttons.push(button(
        paths::with_query("/doctor", &[("source", &view.name), ("run", "1")]),
        "Run the checks",
    ));
    buttons
}

fn charts(request: &Request, view: &SourceView) -> Html {
    let points = request
        .visit
        .shared
        .sampler
        .memory()
        .sources
        .points(&view.name);
    let chart = |measure, limit| Chart::new(measure, &points, limit, request.report.at);
    let budget = view.wal_budget.as_ref().filter(|it| it.limit_bytes > 0);
    let note = budget.map_or_else(
        || "No limit is known".to_owned(),
        |it| {
            let seconds = it
                .seconds_to_limit
                .map(Duration::from_secs)
                .filter(|it| *it <= FORECAST_MAX);
            let forecast = seconds.map(|it| format!(", in {}", phrase::duration(it)));
            format!(
                "Action at the limit{}: {}",
                forecast.unwrap_or_default(),
                it.policy
            )
        },
    );
    columns([
        Card::new(
            "Retained WAL",
            chart(Measure::RetainedWal, budget.map(|it| it.limit_bytes)),
        )
        .aside(muted(note)),
        Card::new("Changes captured", chart(Measure::Rate, None)),
    ])
}

fn capture(view: &SourceView) -> Html {
    let micros = |micros: u64| micros as f64 / 1e6;
    let read = view.status.read_delay_micros.map(micros);
    facts([
        ("Database", code(&view.url)),
        (
            "Reader",
            lines([
                text(reader_name(&view.reader)),
                muted(phrase::capitalized(&view.reader_reason)),
            ]),
        ),
        (
            "Node",
            text(format!("{} (epoch {})", view.owner, view.epoch)),
        ),
        ("Slot", code(&view.slot)),
        ("Publication", code(&view.publication)),
        ("Commit to reader", inline::seconds(read)),
        (
            "Reader to durable log",
            inline::seconds(read.map(|_| micros(view.status.store_delay_micros))),
        ),
    ])
}

fn change_log(request: &Request, source: &SourceView, stream: &StreamView) -> Html {
    let time = |at: &Option<String>| inline::time(at.as_deref(), request.report.at);
    facts([
        (
            "Stream",
            link(
                paths::with_query("/changes", &[("stream", &stream.stream)]),
                &stream.stream,
            ),
        ),
        ("Storage", code(&source.log)),
        (
            "State",
            lines([inline::state(&stream.health), muted(&stream.health_reason)]),
        ),
        ("Size", text(human_bytes(stream.bytes))),
        ("Oldest change", time(&stream.earliest_time)),
        ("Newest change", time(&stream.last_time)),
        ("Confirmed LSN", code(&source.confirmed_lsn)),
    ])
}

fn destinations(request: &Request) -> Card {
    let own: Vec<_> = request
        .report
        .lags
        .iter()
        .filter(|it| it.source == request.name)
        .collect();
    if own.is_empty() {
        let next = format!(
            "connect a consumer, or run `pgcapture sink add NAME --source {} --to URL`",
            shell_word(&request.name)
        );
        return Card::new(
            "Destinations",
            empty("Nothing reads this source yet.", &next),
        );
    }
    let card = Card::new(
        "Destinations",
        delay::table(request, own.iter().copied().take(ROWS_MAX)),
    );
    match own.len() > ROWS_MAX {
        true => card.aside(link(
            paths::with_query("/lag", &[("q", &request.name)]),
            format!("All {}", own.len()),
        )),
        false => card,
    }
}

fn tables(view: &SourceView) -> Vec<Card> {
    let word = shell_word(&view.name);
    let rest = |count: usize| {
        let text = format!("{count} more are listed by `pgcapture source show {word} -o json`");
        paragraph(inline::advice(&text))
    };
    let with_rest = |card: Card, count: usize| {
        if count > TABLES_MAX {
            card.and(rest(count - TABLES_MAX))
        } else {
            card
        }
    };
    let (captured, left_out) = (&view.captured_tables, &view.tables_left_out);
    let list = match (captured.is_empty(), &view.status.tables) {
        (false, _) => names(captured.iter().take(TABLES_MAX).cloned().collect()),
        (true, None) => empty(
            "The tables are not known.",
            "they are listed while a node reads the source.",
        ),
        (true, Some(_)) => empty(
            "No table is captured.",
            &format!("select some with `pgcapture source set {word} --tables 'public.*'`"),
        ),
    };
    let patterns = muted(format!("Matching {}", view.tables.join(", ")));
    let mut cards = vec![with_rest(
        Card::new("Captured tables", list).aside(patterns),
        captured.len(),
    )];
    if !left_out.is_empty() {
        let rows = left_out.iter().take(TABLES_MAX).map(|it| {
            [
                code(&it.table),
                text(phrase::capitalized(&it.reason)),
                code(&it.next),
            ]
        });
        cards.push(with_rest(
            Card::new(
                "Tables left out",
                Table::new(["Table", "Reason", "Fix"], rows),
            ),
            left_out.len(),
        ));
    }
    cards
}

fn gaps(view: &SourceView) -> Option<Card> {
    let rows = view.gaps.iter().rev().take(ROWS_MAX);
    let rows = rows.map(|it| {
        [
            code(&it.from_lsn),
            it.to_lsn.as_ref().map_or_else(|| text("still open"), code),
            text(&it.reason),
        ]
    });
    let note = muted("Changes between these positions may be missing");
    (!view.gaps.is_empty())
        .then(|| Card::new("Gaps", Table::new(["From", "To", "Reason"], rows)).aside(note))
}

fn ddl_history(request: &Request, view: &SourceView) -> Card {
    let query = [("stream", view.stream.as_str()), ("op", "DDL")];
    let content = if view.ddl.is_empty() && view.status.tables.is_some() {
        empty(
            "DDL is not captured.",
            &format!(
                "enable it with `pgcapture source ddl install {}`",
                shell_word(&view.name)
            ),
        )
    } else if request.visit.access.readable_uri(&view.stream).is_none() {
        empty(
            "Statements can contain row data.",
            "viewing them needs the role `read` for this stream.",
        )
    } else {
        let search = link(
            paths::with_query("/changes", &query),
            "Search the change log for DDL statements",
        );
        deferred(
            paths::with_query("/changes/rows", &query),
            paragraph(search),
        )
    };
    Card::new("DDL history", content)
}

fn failovers(request: &Request, events: Vec<EventView>) -> Html {
    let own = events
        .iter()
        .rev()
        .filter(|it| it.subject == request.name && it.kind == "taken_over");
    let own: Vec<_> = own.take(ROWS_MAX).collect();
    match own.is_empty() {
        true => empty(
            "No running node has taken over this source.",
            "a failover or a move appears here with its duration.",
        ),
        false => request.events_table(own),
    }
}
