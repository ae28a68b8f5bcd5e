//! The lists of logical replicas and dump sources, and the page of one of them.

use pgcapture_api::{
    lag::Kind,
    phrase,
    replica::{CopyView, FollowerView, ReplicaView},
};
use pgcapture_config::units::human_bytes;
use pgcapture_engine::excerpt::excerpt;

use super::{
    common::{Request, no_match},
    delay,
};
use crate::{
    action::Action,
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, empty, facts, stats},
        frame::Page,
        inline::{self, NONE, code, link, progress, text},
        table::{Table, paginate},
    },
    paths,
};

fn all(request: &Request) -> Result<&[ReplicaView], Error> {
    request
        .report
        .snapshot
        .replicas
        .as_deref()
        .map_err(|it| it.clone().into())
}

pub(super) fn list(request: &Request) -> Result<Page, Error> {
    let (all, matches) = (all(request)?, request.search());
    let shown = all
        .iter()
        .filter(|it| matches(&[&it.name, &it.source, &it.state]));
    let (shown, pager) = paginate(shown.collect(), "/replicas", &request.visit.params);
    let rows = shown.iter().map(|it| {
        let delay = request
            .lag(Kind::Replica, &it.name)
            .map_or(Some(it.lag_seconds), |it| it.delay_seconds);
        [
            link(paths::item("/replicas", &it.name), &it.name),
            text(kind(it)),
            link(paths::item("/sources", &it.source), &it.source),
            code(&it.url),
            inline::lines(
                [inline::state(&it.state)]
                    .into_iter()
                    .chain(it.copy().map(|it| progress(it.ratio()))),
            ),
            inline::seconds(delay),
            it.follower
                .as_ref()
                .map_or_else(|| text(""), |it| inline::count(it.conflicts)),
        ]
    });
    let content = match (all.is_empty(), shown.is_empty()) {
        (true, _) => empty(
            "There is no replica yet.",
            "add one with `pgcapture replica add NAME --source SOURCE --url URL --follow`",
        ),
        (false, true) => no_match(),
        (false, false) => Table::new(
            [
                "Name",
                "Kind",
                "Source",
                "Database",
                "State",
                ">Delay",
                ">Resolved conflicts",
            ],
            rows,
        )
        .into(),
    };
    Ok(Page::new("/replicas", "Replicas")
        .lead("pgcapture writes changes to a logical replica, and reads dumps from a dump source.")
        .with_all(request.search_form("/replicas", all.len()))
        .with(Card::new("All replicas", content).and(pager)))
}

fn kind(replica: &ReplicaView) -> String {
    match replica.follower {
        Some(_) => "logical replica".to_owned(),
        None => format!("dump source ({})", replica.kind),
    }
}

pub(super) fn one(request: &Request) -> Result<Page, Error> {
    let name = &request.name;
    let replica = all(request)?.iter().find(|it| it.name == *name);
    let replica = replica
        .ok_or_else(|| Error::not_found(format!("there is no replica \"{}\"", excerpt(name))))?;
    let page = Page::object("/replicas", "Replicas", name, inline::state(&replica.state));
    let common = [
        ("Kind", text(kind(replica))),
        (
            "Source",
            link(paths::item("/sources", &replica.source), &replica.source),
        ),
        ("Database", code(&replica.url)),
    ];
    let Some(follower) = &replica.follower else {
        let own = [
            ("Lag", inline::seconds(Some(replica.lag_seconds))),
            (
                "Maximum lag for dumps",
                inline::seconds(Some(replica.max_lag_seconds)),
            ),
            (
                "Running ranges",
                text(format!(
                    "{} of at most {}",
                    replica.running_ranges, replica.max_ranges
                )),
            ),
        ];
        let problem = replica
            .trouble
            .as_ref()
            .map(|it| Notice::of_error("Dumps cannot read from it", it));
        return Ok(page
            .with_all(problem)
            .with(Card::new("Status", facts(common.into_iter().chain(own)))));
    };
    let actions: &[Action] = match replica.state.as_str() {
        "paused" => &[Action::ResumeReplica],
        "halted" => &[
            Action::ResumeReplica,
            Action::SkipChange,
            Action::RecopyTables,
        ],
        _ => &[Action::PauseReplica, Action::RecopyTables],
    };
    let page = match &follower.copy {
        Some(copy) => page.with_all(initial_copy(copy)),
        None => page.with_all(
            request
                .lag(Kind::Replica, name)
                .into_iter()
                .flat_map(|it| delay::explanation(request, it)),
        ),
    };
    let status = facts(common.into_iter().chain(applied(follower)));
    Ok(page
        .actions(request.buttons(name, actions))
        .with(Card::new("Status", status)))
}

fn applied(follower: &FollowerView) -> [(&'static str, Html); 7] {
    let tables = if follower.tables.is_empty() {
        "all captured tables".to_owned()
    } else {
        follower.tables.join(", ")
    };
    [
        ("Tables", text(tables)),
        ("Schema check", text(&follower.schema_check)),
        ("Row check", text(&follower.row_check)),
        (
            "Applied up to",
            code(follower.applied.clone().unwrap_or_default()),
        ),
        ("Transactions", inline::count(follower.transactions)),
        ("Changes", inline::count(follower.changes)),
        (
            "Resolved conflicts",
            text(format!(
                "{} (policy: {})",
                follower.conflicts, follower.on_conflict
            )),
        ),
    ]
}

fn initial_copy(copy: &CopyView) -> [Html; 2] {
    let step = match copy.step.as_str() {
        "snapshot" => "waiting for a snapshot",
        "schema" => "creating the tables",
        "rows" => "copying the rows",
        "capture" => "waiting for capture",
        "indexes" => "creating the indexes",
        other => other,
    };
    let figures = stats([
        (
            "Initial copy",
            format!("{:.0} %", (100.0 * copy.ratio()).floor()),
            step.to_owned(),
        ),
        (
            "Tables copied",
            copy.tables_done.to_string(),
            format!("of {}", copy.tables),
        ),
        (
            "Data copied",
            human_bytes(copy.bytes_done),
            format!("of {}", human_bytes(copy.bytes)),
        ),
        (
            "Time left",
            copy.eta_seconds
                .map_or_else(|| NONE.to_owned(), phrase::seconds),
            "until the last row".to_owned(),
        ),
    ]);
    let rows = copy.running.iter();
    let rows = rows.map(|it| {
        [
            code(&it.table),
            progress(it.bytes_done as f64 / it.bytes.max(1) as f64),
            inline::bytes(it.bytes),
        ]
    });
    let tables = match copy.running.is_empty() {
        true => empty(
            "No table is being copied at the moment.",
            &format!("the copy is {step}."),
        ),
        false => Table::new(["Table", "Progress", ">Size"], rows).into(),
    };
    [figures, Card::new("Tables being copied", tables).into()]
}
