//! The input of a page, and the parts that several pages share.

use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use pgcapture_api::{
    cluster::EventView,
    health::has_quorum,
    lag::{Kind, LagView, Severity},
    phrase,
};

use crate::{
    action::{Action, Spec},
    error::Error,
    html::{
        Html,
        blocks::{Notice, empty},
        form::{Field, Form},
        frame::{Context, Page},
        inline::{self, button, text},
        table::Table,
    },
    paths,
    sampler::Report,
    visit::Visit,
};

/// A list gets a search field only if it has more items than this.
const SEARCH_ABOVE: usize = 10;

pub(super) struct Request {
    pub(super) visit: Visit,
    pub(super) report: Arc<Report>,
    /// The name in the page's address. Empty for a list.
    pub(super) name: String,
}

impl Request {
    pub(super) fn param(&self, name: &str) -> &str {
        self.visit.params.get(name)
    }

    pub(super) fn lag(&self, kind: Kind, name: &str) -> Option<&LagView> {
        self.report
            .lags
            .iter()
            .find(|it| it.kind == kind && it.name == name)
    }

    /// Returns the buttons of those actions on `name` that the visitor may run.
    pub(super) fn buttons(&self, name: &str, actions: &[Action]) -> Vec<Html> {
        let specs = Spec::all()
            .filter(|it| actions.contains(&it.action) && it.is_permitted(&self.visit.access));
        let address =
            |spec: &Spec| paths::with_query(&paths::item("/actions", spec.slug), &[("name", name)]);
        specs.map(|it| button(address(&it), it.label)).collect()
    }

    /// Returns a predicate that is true if any of an item's texts contains the search term, ignoring case.
    pub(super) fn search(&self) -> impl Fn(&[&str]) -> bool + use<> {
        let wanted = self.param("q").trim().to_lowercase();
        move |texts| wanted.is_empty() || texts.iter().any(|it| it.to_lowercase().contains(&wanted))
    }

    /// Returns the search field of a list with `count` items.
    pub(super) fn search_form(&self, path: &str, count: usize) -> Option<Form> {
        let field = Field::text("q", "Filter", self.param("q"), "part of a name or a state");
        (count > SEARCH_ABOVE || !self.param("q").is_empty())
            .then(|| Form::get(path, "Filter", vec![field]))
    }

    pub(super) fn events_table<'a>(&self, events: impl IntoIterator<Item = &'a EventView>) -> Html {
        let rows = events.into_iter().map(|it| {
            let at = inline::time(Some(&it.at), self.report.at);
            [
                at,
                text(&it.text),
                inline::seconds(it.took_seconds),
                text(&it.node),
            ]
        });
        Table::new(["Time", "Event", ">Duration", "Seen by"], rows).into()
    }
}

pub(super) fn no_match() -> Html {
    empty(
        "Nothing matches the filter.",
        "clear the filter to see everything.",
    )
}

pub(super) fn no_source() -> Html {
    let next = "add one with `pgcapture source add NAME --url postgres://USER@HOST/DATABASE`";
    empty("There is no source yet.", next)
}

pub(super) fn respond(
    visit: &Visit,
    report: Option<&Report>,
    page: Result<Page, Error>,
) -> Response {
    let mut page = page.unwrap_or_else(|error| Page::of_error(&error));
    let done = Spec::all().find(|it| it.slug == visit.params.get("done"));
    let done = done.map(|it| Notice::new(Severity::Ok, "Done", &it.label.to_lowercase()));
    let notices = report.and_then(without_quorum).into_iter();
    page.context = Context {
        node: visit.shared.settings.node.clone(),
        theme: visit.theme,
        has_session: visit.has_session,
        sampled: report.map(|it| (it.overview.verdict.severity, it.at)),
        notices: notices.map(Html::from).collect(),
        done: done.map(Html::from),
    };
    page.respond()
}

/// Returns the placeholder page shown until the first status sample is ready. Unresponsive nodes delay that sample.
pub(super) fn loading(visit: &Visit) -> Response {
    let notice = Notice::new(
        Severity::Note,
        "Reading the cluster's status",
        "this takes a few seconds if a node is not responding",
    );
    let page = Page::new("", "One moment").with(notice).not_live();
    ([("refresh", "1")], respond(visit, None, Ok(page))).into_response()
}

fn without_quorum(report: &Report) -> Option<Notice> {
    let cluster = &report.snapshot.cluster;
    if has_quorum(cluster) {
        return None;
    }
    let confirmed = match report.quorum_at {
        Some(at) => format!(
            "it was last confirmed by a quorum at {}, {} ago",
            phrase::time(at, report.at),
            phrase::duration(phrase::age(at.as_microsecond(), report.at))
        ),
        None => "no quorum has confirmed it since this node started".to_owned(),
    };
    let title = format!(
        "This is what node {} knows without a quorum",
        cluster.answered_by
    );
    Some(Notice::new(Severity::Warning, &title, &confirmed))
}
