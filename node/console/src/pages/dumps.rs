//! The list of dumps, and the progress of one dump by table.

use pgcapture_api::{dump::DumpView, lag::Severity, phrase};
use pgcapture_config::units::{human_bytes, human_count};
use pgcapture_proto::admin::v1::{GetDumpRequest, ListDumpsRequest};

use super::common::{Request, no_match};
use crate::{
    action::Action,
    error::Error,
    grpc::views,
    html::{
        Html,
        blocks::{Card, Notice, empty, facts, stats},
        form::{Field, Form},
        frame::Page,
        inline::{self, NONE, code, link, progress, text},
        table::{Table, paginate},
    },
    paths,
};

pub(super) async fn list(request: &Request) -> Result<Page, Error> {
    let listed = request
        .visit
        .access
        .api
        .dumps()
        .list_dumps(ListDumpsRequest::default())
        .await?;
    let (all, matches): (Vec<DumpView>, _) = (views(listed.into_inner().dumps), request.search());
    let shown = all
        .iter()
        .filter(|it| matches(&[&it.id, &it.uri, &it.state]));
    let (shown, pager) = paginate(shown.collect(), "/dumps", &request.visit.params);
    let rows = shown.iter().map(|it| {
        [
            link(paths::item("/dumps", &it.id), &it.id),
            text(&it.uri),
            text(tables_text(it)),
            inline::state(&it.state),
            progress(it.progress_ratio()),
            inline::count(it.rows),
            inline::seconds(it.eta_seconds),
        ]
    });
    let content = match (all.is_empty(), shown.is_empty()) {
        (true, _) => empty(
            "There is no dump yet.",
            "start one with `pgcapture dump start STREAM --consumer NAME --table 'public.*'`",
        ),
        (false, true) => no_match(),
        (false, false) => Table::new(
            [
                "Dump",
                "Consumer",
                "Tables",
                "State",
                "Progress",
                ">Rows",
                ">Time left",
            ],
            rows,
        )
        .into(),
    };
    let fields = vec![
        Field::text("name", "Consumer", "", "stream/consumer").required(),
        Field::text("value", "Table or pattern", "", "public.*").required(),
    ];
    let start = Card::new(
        "Start a dump",
        Form::get("/actions/start-dump", "Continue", fields),
    );
    Ok(Page::new("/dumps", "Dumps")
        .lead(
            "A dump (a backfill or snapshot) delivers a table's existing rows between its changes.",
        )
        .with_all(request.search_form("/dumps", all.len()))
        .with(Card::new("All dumps", content).and(pager))
        .with_all(request.visit.access.may_dump.then_some(start)))
}

fn tables_text(dump: &DumpView) -> String {
    match dump.tables.as_slice() {
        [only] => only.clone(),
        several => phrase::count(several.len(), "table"),
    }
}

pub(super) async fn fetch(request: &Request, id: &str) -> Result<DumpView, Error> {
    let id = id.to_owned();
    Ok(request
        .visit
        .access
        .api
        .dumps()
        .get_dump(GetDumpRequest { id })
        .await?
        .into_inner()
        .into())
}

pub(super) async fn one(request: &Request) -> Result<Page, Error> {
    let dump = fetch(request, &request.name).await?;
    let actions: &[Action] = match dump.state.as_str() {
        "active" => &[Action::PauseDump, Action::CancelDump],
        "paused" => &[Action::ResumeDump, Action::CancelDump],
        "failed" => &[Action::RetryDump],
        _ => &[],
    };
    let failure = dump
        .diagnostic()
        .map(|it| Notice::of_error("The dump has failed", it));
    let waiting = dump
        .waiting_for
        .as_ref()
        .map(|it| Notice::new(Severity::Note, &format!("The dump is waiting for {it}"), ""));
    let retries = dump.waiting.iter().map(|it| {
        [
            code(&it.table),
            text(&it.range),
            inline::count(it.tries.into()),
            inline::seconds(Some(it.due_in_seconds)),
            text(&it.reason),
        ]
    });
    let retries = Table::new(
        ["Table", "Range", ">Attempts", ">Next attempt", "Reason"],
        retries,
    );
    let time = |at: &Option<String>| inline::time(at.as_deref(), request.report.at);
    let settings = facts([
        ("Consumer", text(&dump.uri)),
        (
            "Source",
            link(paths::item("/sources", &dump.source), &dump.source),
        ),
        ("Started", time(&dump.created_at)),
        ("Ended", time(&dump.ended_at)),
        ("Concurrent ranges", text(dump.parallel.to_string())),
        (
            "Rate limit",
            text(if dump.rate_limit == 0 {
                "none".to_owned()
            } else {
                format!("{}/s", human_bytes(dump.rate_limit))
            }),
        ),
    ]);
    Ok(
        Page::object("/dumps", "Dumps", &dump.id, inline::state(&dump.state))
            .actions(request.buttons(&dump.id, actions))
            .with_all(failure.into_iter().chain(waiting))
            .with(figures(&dump))
            .with(by_table(
                request,
                &dump,
                "Progress by table",
                &paths::item("/dumps", &dump.id),
            ))
            .with_all(
                (!dump.waiting.is_empty())
                    .then(|| Card::new("Ranges that will be retried", retries)),
            )
            .with(Card::new("Request", settings)),
    )
}

pub(super) fn figures(dump: &DumpView) -> Html {
    let estimate = match dump.row_estimate {
        0 => human_bytes(dump.bytes),
        rows => format!("of about {}", human_count(rows)),
    };
    stats([
        (
            "Progress",
            format!("{:.0} %", (100.0 * dump.progress_ratio()).floor()),
            format!("{} of {} pages", dump.pages_done, dump.pages_total),
        ),
        ("Rows delivered", human_count(dump.rows), estimate),
        (
            "Rate",
            format!("{}/s", human_count(dump.rows_per_second)),
            format!("{}/s", human_bytes(dump.bytes_per_second)),
        ),
        (
            "Time left",
            dump.eta_seconds
                .map_or_else(|| NONE.to_owned(), phrase::seconds),
            dump.took.map_or_else(
                || "at the recent rate".to_owned(),
                |it| format!("took {}", phrase::duration(it)),
            ),
        ),
    ])
}

/// `path` is the page that shows the card.
pub(super) fn by_table(request: &Request, dump: &DumpView, title: &str, path: &str) -> Card {
    let (tables, pager) = paginate(
        dump.table_progress.iter().collect(),
        path,
        &request.visit.params,
    );
    let rows = tables.iter().map(|it| {
        let ratio = match it.state.as_str() {
            "finished" => 1.0,
            _ => it.pages_done as f64 / it.pages_total.max(1) as f64,
        };
        let name = code(format!("{}.{}", it.schema, it.table));
        let name = inline::lines(
            [name]
                .into_iter()
                .chain(it.trouble.as_ref().map(|it| inline::muted(&it.text))),
        );
        [
            name,
            inline::state(&it.state),
            progress(ratio),
            inline::count(it.rows),
            inline::count(it.row_estimate),
        ]
    });
    Card::new(
        title,
        Table::new(["Table", "State", "Progress", ">Rows", ">Estimate"], rows),
    )
    .and(pager)
}
