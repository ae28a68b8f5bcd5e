//! The explanation of a delay, which the pages of consumers, sinks and replicas share.

use pgcapture_api::lag::{Cause, LagView, Severity};

use super::common::Request;
use crate::{
    html::{
        Html,
        blocks::{Card, Notice, StageBars, columns},
        chart::{Chart, Measure},
        inline::{self, badge, link, rate_text, text},
        table::Table,
    },
    paths,
};

pub(super) fn cause_badge(lag: &LagView) -> Html {
    badge(lag.severity, lag.cause.label())
}

/// Returns the summary, the delay by stage and the charts of one consumer, sink or logical replica.
pub(super) fn explanation(request: &Request, lag: &LagView) -> [Html; 3] {
    let mut verdict = Notice::new(lag.severity, &lag.title, &lag.detail)
        .fix(&lag.code, &lag.next)
        .verdict();
    if !lag.cause.is_downstream() && lag.cause != Cause::None {
        verdict = verdict.details_at(paths::item("/sources", &lag.source));
    }
    let stages = StageBars::new(&lag.stages, lag.severity > Severity::Note);
    let aside = inline::muted("Where the oldest pending change has waited");
    let points = request
        .visit
        .shared
        .sampler
        .memory()
        .destinations
        .points(&lag.id);
    let chart = |measure| Chart::new(measure, &points, None, request.report.at);
    let charts = [
        Card::new("Delay", chart(Measure::Delay)),
        Card::new("Changes processed", chart(Measure::Rate)),
    ];
    [
        verdict.into(),
        Card::new("Delay by stage", stages).aside(aside).into(),
        columns(charts),
    ]
}

pub(super) fn table<'a>(request: &Request, lags: impl IntoIterator<Item = &'a LagView>) -> Table {
    let memory = request.visit.shared.sampler.memory();
    let rows = lags.into_iter().map(|it| {
        [
            link(paths::destination(it.kind, &it.name), &it.name),
            text(it.kind.as_str()),
            link(paths::item("/sources", &it.source), &it.source),
            cause_badge(it),
            inline::seconds(it.delay_seconds),
            it.lag_bytes.map_or_else(|| text(""), inline::bytes),
            text(rate_text(memory.destinations.rate(&it.id))),
        ]
    });
    Table::new(
        [
            "Name",
            "Kind",
            "Source",
            "Status",
            ">Delay",
            ">Pending WAL",
            ">Changes",
        ],
        rows,
    )
}
