//! Each PostgreSQL upgrade as a checklist from its plan to its end.

use std::collections::BTreeSet;

use askama::Template;
use futures_util::future::join_all;
use http::StatusCode;
use pgcapture_api::{
    lag::{LATE_AFTER, Severity},
    phrase,
    upgrade::{SwitchoverView, UpgradeView},
};
use pgcapture_engine::excerpt::shell_word;
use pgcapture_proto::admin::v1::UpgradeRequest;

use super::common::Request;
use crate::{
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, command, empty, facts, paragraph},
        frame::Page,
        inline::{self, code, link, progress, text},
        table::{Table, paginate},
    },
    paths,
};

#[derive(Template)]
#[template(path = "checklist.html")]
struct Checklist(Vec<Step>);

struct Step {
    title: &'static str,
    /// `done`, `running`, `failed`, `next` or `later`.
    state: &'static str,
    content: Vec<Html>,
}

impl Step {
    fn new(title: &'static str, state: &'static str, about: impl Into<String>) -> Self {
        let content = vec![paragraph(text(about))];
        Self {
            title,
            state,
            content,
        }
    }

    fn with(mut self, content: impl IntoIterator<Item = Html>) -> Self {
        self.content.extend(content);
        self
    }
}

pub(super) async fn page(request: &Request) -> Result<Page, Error> {
    let replicas = request
        .report
        .snapshot
        .replicas
        .as_deref()
        .map_err(|it| Error::from(it.clone()))?;
    // Find the sources that may have an upgrade: each upgrade has a logical replica with the whole schema.
    let whole = replicas
        .iter()
        .filter(|it| it.follower.as_ref().is_some_and(|it| it.whole_schema));
    let sources = BTreeSet::from_iter(whole.map(|it| it.source.clone()));
    let (sources, pager) = paginate(
        sources.into_iter().collect(),
        "/upgrades",
        &request.visit.params,
    );
    let cards = join_all(sources.into_iter().map(|source| card(request, source))).await;
    let mut cards: Vec<_> = cards.into_iter().flatten().collect();
    if cards.is_empty() {
        let next = "check a new database with `pgcapture upgrade plan SOURCE --to URL`, then begin with `pgcapture upgrade start SOURCE --to URL`";
        cards.push(Card::new(
            "Upgrades",
            empty("No upgrade is in progress.", next),
        ));
    }
    Ok(Page::new("/upgrades", "Upgrades")
        .lead("An upgrade moves a source to another PostgreSQL version or host, with seconds of downtime.")
        .with_all(cards)
        .with(pager))
}

async fn card(request: &Request, source: String) -> Option<Card> {
    let (title, href) = (
        format!("Upgrade of {source}"),
        paths::item("/sources", &source),
    );
    let which = UpgradeRequest {
        source,
        url: String::new(),
    };
    let upgrade = match request
        .visit
        .access
        .api
        .upgrades()
        .get_upgrade(which)
        .await
        .map_err(Error::from)
    {
        Ok(upgrade) => UpgradeView::from(upgrade.into_inner()),
        Err(error) if error.status == StatusCode::NOT_FOUND => return None,
        Err(error) => {
            return Some(Card::new(
                title,
                Notice::of_error("Its status is unknown", &error.diagnostic),
            ));
        }
    };
    let role = |is_source| {
        inline::muted(if is_source {
            " accepts writes"
        } else {
            " is a read-only replica"
        })
    };
    let databases = facts([
        (
            "Old database",
            inline::sequence([code(&upgrade.old_url), role(!upgrade.cut_over)]),
        ),
        (
            "New database",
            inline::sequence([code(&upgrade.new_url), role(upgrade.cut_over)]),
        ),
    ]);
    Some(
        Card::new(title, databases)
            .aside(link(href, "Source"))
            .and(checklist(&upgrade)),
    )
}

fn checklist(upgrade: &UpgradeView) -> Checklist {
    let (replica, is_cut_over) = (&upgrade.replica, upgrade.cut_over);
    let is_copied = is_cut_over
        || replica
            .follower
            .as_ref()
            .is_some_and(|it| it.applied.is_some())
        || replica.state == "following";
    let is_current = replica.state == "following" && replica.lag_seconds < LATE_AFTER.as_secs_f64();
    let problem = || {
        replica
            .trouble
            .iter()
            .map(|it| Notice::of_error(&format!("The replica is {}", replica.state), it).into())
    };
    let busy = if replica.trouble.is_some() {
        "failed"
    } else {
        "running"
    };
    let copy = match replica.copy() {
        _ if is_copied => Step::new(
            "Copy",
            "done",
            "The new database has the schema and the rows.",
        ),
        Some(copy) => Step::new(
            "Copy",
            busy,
            format!("{} of {} tables are copied.", copy.tables_done, copy.tables),
        )
        .with([progress(copy.ratio())])
        .with(problem()),
        None => Step::new("Copy", busy, "The copy has not finished.").with(problem()),
    };
    let lag = phrase::seconds(replica.lag_seconds);
    let follow = match (is_copied, is_current) {
        (false, _) => Step::new(
            "Catch up",
            "later",
            "The new database applies the changes since the copy.",
        ),
        (true, true) => Step::new(
            "Catch up",
            "done",
            format!("The replica follows the source with a delay of {lag}."),
        ),
        (true, false) => Step::new(
            "Catch up",
            busy,
            format!("The replica is {}, with a delay of {lag}.", replica.state),
        )
        .with(problem()),
    };
    let [rehearse, cut_over, finish] = switchover_steps(upgrade, is_current);
    let plan = Step::new(
        "Plan",
        "done",
        "Both databases passed the checks when the upgrade started.",
    );
    Checklist(vec![plan, copy, follow, rehearse, cut_over, finish])
}

/// `is_current` is true if the new database has caught up.
fn switchover_steps(upgrade: &UpgradeView, is_current: bool) -> [Step; 3] {
    let is_cut_over = upgrade.cut_over;
    let run = |line: &str| command(line.replace("SOURCE", &shell_word(&upgrade.source)));
    let last = |kinds: &[&str]| {
        upgrade
            .switchover
            .as_ref()
            .filter(|it| kinds.contains(&it.kind.as_str()))
    };
    let ready = if is_current && !upgrade.is_switching() {
        "next"
    } else {
        "later"
    };
    let rehearse = match last(&["rehearsal"]) {
        Some(rehearsal) => switchover("Rehearse", rehearsal),
        None if is_cut_over => Step::new("Rehearse", "later", "Only the most recent switchover is recorded."),
        None => Step::new("Rehearse", ready, "Optional: run every step of the cutover, including its downtime, and stay on the old database.")
            .with([run("pgcapture upgrade rehearse SOURCE")]),
    };
    let cut_over = match last(&["cutover", "rollback"]) {
        Some(it) if it.kind == "rollback" && !is_cut_over && it.phase == "ended" => {
            Step::new("Cut over", ready, "The last cutover was rolled back.").with([run("pgcapture upgrade cutover SOURCE")])
        }
        Some(it) if it.kind == "rollback" => switchover("Roll back", it),
        Some(it) => switchover("Cut over", it).with((it.failure.is_some()).then(|| run("pgcapture upgrade cutover SOURCE"))),
        None if is_cut_over => Step::new("Cut over", "done", "The new database is the source."),
        None => Step::new("Cut over", ready, "Both databases are compared, writes stop for a moment, and the new database becomes the source.")
            .with([run("pgcapture upgrade cutover SOURCE")]),
    };
    let finish = match is_cut_over {
        true => Step::new(
            "Finish",
            ready,
            "Stop replicating to the old database. Until then, you can still roll back.",
        )
        .with([
            run("pgcapture upgrade finish SOURCE --yes"),
            run("pgcapture upgrade rollback SOURCE"),
        ]),
        false => Step::new(
            "Finish",
            "later",
            "After the cutover, the old database follows the new one until you finish.",
        ),
    };
    [rehearse, cut_over, finish]
}

fn switchover(title: &'static str, view: &SwitchoverView) -> Step {
    let downtime = view
        .downtime_seconds
        .map(|it| format!(" Writes were stopped for {}.", phrase::seconds(it)));
    let (state, about) = match (&view.failure, view.phase.as_str()) {
        (Some(_), _) => ("failed", format!("The {} was aborted.", view.kind)),
        (None, "ended") => ("done", format!("The {} succeeded.", view.kind)),
        (None, phase) => (
            "running",
            format!("The {} is in the phase \"{phase}\".", view.kind),
        ),
    };
    let failure = view
        .failure
        .iter()
        .map(|it| Notice::of_error("Cause", it).into());
    let warnings = view.warnings.iter();
    let warnings = warnings.map(|it| {
        Notice::new(Severity::Warning, &phrase::capitalized(&it.text), "")
            .fix(&it.code, &it.next)
            .into()
    });
    let steps = view.steps.iter().map(|it| {
        [
            text(phrase::capitalized(&it.name)),
            inline::seconds(it.seconds),
        ]
    });
    let steps = (!view.steps.is_empty() && state != "done")
        .then(|| Table::new(["Step", ">Duration"], steps).into());
    Step::new(title, state, about + &downtime.unwrap_or_default())
        .with(failure)
        .with(warnings)
        .with(steps)
}
