//! The list of sources.

use pgcapture_api::{lag, source::name_of};
use pgcapture_proto::admin::v1::Source;

use super::common::{Request, no_match, no_source};
use crate::{
    html::{
        blocks::Card,
        frame::Page,
        inline::{self, link, rate_text, text},
        table::{Table, paginate},
    },
    paths,
};

pub(super) fn list(request: &Request) -> Page {
    let (all, matches) = (&request.report.snapshot.sources.sources, request.search());
    let shown = all
        .iter()
        .filter(|it| matches(&[name_of(it), &it.owner, state(it)]));
    let (shown, pager) = paginate(shown.collect(), "/sources", &request.visit.params);
    let memory = request.visit.shared.sampler.memory();
    let rows = shown.iter().map(|source| {
        let (name, status) = (name_of(source), source.status.as_ref());
        let tables = status.and_then(|it| it.tables.as_ref());
        [
            link(paths::item("/sources", name), name),
            inline::state(state(source)),
            text(&source.owner),
            text(reader_name(status.map_or("", |it| &it.reader))),
            text(
                tables
                    .map(|it| it.captured_count.to_string())
                    .unwrap_or_default(),
            ),
            inline::seconds(lag::source_delay(source).map(|it| it.as_secs_f64())),
            status
                .filter(|it| it.wal_retained_bytes > 0)
                .map_or_else(|| text(""), |it| inline::bytes(it.wal_retained_bytes)),
            text(rate_text(memory.sources.rate(name))),
        ]
    });
    let content = match (all.is_empty(), shown.is_empty()) {
        (true, _) => no_source(),
        (false, true) => no_match(),
        (false, false) => Table::new(
            [
                "Name",
                "State",
                "Node",
                "Reader",
                ">Tables",
                ">Delay",
                ">Retained WAL",
                ">Changes",
            ],
            rows,
        )
        .into(),
    };
    Page::new("/sources", "Sources")
        .lead("A source is a PostgreSQL database whose changes are captured.")
        .with_all(request.search_form("/sources", all.len()))
        .with(Card::new("All sources", content).and(pager))
}

fn state(source: &Source) -> &str {
    source.status.as_ref().map_or("", |it| &it.state)
}

pub(super) fn reader_name(reader: &str) -> &str {
    match reader {
        "log" => "WAL reader",
        "slot" => "slot reader",
        other => other,
    }
}
