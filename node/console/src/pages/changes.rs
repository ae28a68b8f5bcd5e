//! The live tail of a stream, and the search for the changes of a row.

use askama::Template;
use axum::{Extension, response::Response};
use http::StatusCode;
use jiff::Timestamp;
use pgcapture_api::{lag::Severity, source::stream_of};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    excerpt::{excerpt, shell_word},
};

use super::common::{Request, no_source};
use crate::{
    changes::{Cell, Closest, Matches, OPERATIONS, Query, Range, Row},
    error::Error,
    html::{
        Html,
        blocks::{Card, Notice, command, empty},
        form::{Field, Form},
        frame::{self, Page},
        inline::{badge, link},
    },
    params::Params,
    paths,
    visit::Visit,
};

#[derive(Template)]
#[template(path = "changes.html")]
struct List {
    stream: String,
    rows: Vec<Row>,
    /// The URL that the browser polls for newer rows.
    newer: Option<String>,
    /// The URL of the page that continues the search with older changes.
    older: Option<String>,
    /// Whether the rows extend a list that the browser already shows.
    is_update: bool,
    notice: Option<Html>,
    empty: Html,
}

/// Returns the commit time in two formats: a short one for the list, without today's date, and a full one.
fn committed(row: &Row) -> (String, String) {
    let format = |pattern| {
        row.committed
            .map(|it| it.strftime(pattern).to_string())
            .unwrap_or_default()
    };
    let is_today = format("%F") == Timestamp::now().strftime("%F").to_string();
    (
        format(if is_today { "%T%.3f" } else { "%b %d %R" }),
        format("%F %T%.6f UTC"),
    )
}

pub(super) async fn page(request: &Request) -> Result<Page, Error> {
    let visit = &request.visit;
    let all = request
        .report
        .snapshot
        .sources
        .sources
        .iter()
        .map(stream_of);
    let streams: Vec<_> = all
        .clone()
        .filter(|it| visit.access.readable_uri(it).is_some())
        .collect();
    let page = Page::new("/changes", "Changes")
        .lead("Watch a stream, or find what happened to one row. Consumers are not affected.");
    let (mut query, range) = (Query::parse(&visit.params)?, range(&visit.params)?);
    if query.stream.is_empty() {
        let next = "row data needs the role `read` for its stream, in the node's roles file.";
        match streams.first() {
            Some(first) => (*first).clone_into(&mut query.stream),
            None if all.count() == 0 => return Ok(page.with(Card::new("Changes", no_source()))),
            None => {
                return Ok(page.with(Card::new(
                    "Changes",
                    empty("You may not read any stream.", next),
                )));
            }
        }
    }
    let page = page.with(form(&query, streams)).not_live();
    let matches = match visit
        .shared
        .searcher
        .search(&visit.access, &query, range)
        .await
    {
        Ok(matches) => matches,
        Err(error) => {
            return Ok(page
                .with(Notice::of_error("The search failed", &error.diagnostic))
                .with_status(error.status));
        }
    };
    // A search by key decodes every change, which is too much work to repeat all the time.
    let is_live = range.up_to.is_none() && query.key.is_empty();
    let aside = match is_live {
        true => badge(Severity::Ok, "live"),
        false => link(
            paths::with_query("/changes", &query.parameters()),
            "Back to the newest",
        ),
    };
    let card = Card::new("Newest first, in UTC", List::new(&query, matches, is_live)).aside(aside);
    let heading = match query.key.is_empty() {
        true => "On the command line",
        false => "The changes of all rows, on the command line",
    };
    Ok(page
        .with(card)
        .with(Card::new(heading, command(tail_command(&query)))))
}

fn form<'a>(query: &'a Query, mut streams: Vec<&'a str>) -> Form {
    // Always offer the requested stream. The cached status may lack a new source or a custom resolver's streams.
    if !streams.contains(&query.stream.as_str()) {
        streams.push(&query.stream);
    }
    let fields = vec![
        Field::select("stream", "Stream", &query.stream, None, streams),
        Field::text("table", "Table", &query.table, "orders or public.*"),
        Field::text("key", "Key", &query.key, "7309 or id=7309"),
        Field::select("op", "Operation", &query.operation, Some("All"), OPERATIONS),
    ];
    Form::get("/changes", "Search", fields)
}

/// Serves only the list: the rows after a checkpoint for the live tail, or else the newest rows.
pub(super) async fn rows(Extension(visit): Extension<Visit>) -> Response {
    let list = async {
        let (query, range) = (Query::parse(&visit.params)?, range(&visit.params)?);
        let matches = visit
            .shared
            .searcher
            .search(&visit.access, &query, range)
            .await?;
        let is_update = range.after.is_some();
        Ok::<_, Error>(List {
            is_update,
            ..List::new(&query, matches, is_update)
        })
    };
    match list.await {
        Ok(list) => frame::respond(StatusCode::OK, &list),
        Err(error) => frame::respond(
            error.status,
            &Notice::of_error("The changes cannot be read", &error.diagnostic),
        ),
    }
}

fn range(params: &Params) -> Result<Range, Error> {
    let checkpoint = |name| {
        let parsed = Some(params.get(name))
            .filter(|it| !it.is_empty())
            .map(str::parse::<Checkpoint>);
        parsed.transpose().map_err(|_| {
            Error::bad_request(format!("{name} is not a checkpoint such as 16/B374D848|1f"))
        })
    };
    Ok(Range {
        after: checkpoint("after")?,
        up_to: checkpoint("up_to")?,
    })
}

impl List {
    /// Returns the URL of a search for all changes of this row.
    fn history_of(&self, row: &Row) -> Option<String> {
        // The key filter cannot express a shortened value or a value with a comma. The table filter is a
        // pattern, so it is used only for simple names.
        let is_plain = row.key.split(',').all(|it| it.contains('=')) && !row.key.contains('…');
        let is_simple_name = row
            .table
            .chars()
            .all(|it| it.is_ascii_lowercase() || it.is_ascii_digit() || "._".contains(it));
        let table = if is_simple_name {
            row.table.as_str()
        } else {
            ""
        };
        let query = [
            ("stream", self.stream.as_str()),
            ("table", table),
            ("key", &row.key),
        ];
        (is_plain && !row.columns.is_empty()).then(|| paths::with_query("/changes", &query))
    }

    fn new(query: &Query, matches: Matches, is_live: bool) -> Self {
        let address = |path, name, at: Checkpoint| {
            let at = at.to_string();
            let parameters: Vec<_> = query
                .parameters()
                .into_iter()
                .chain([(name, at.as_str())])
                .collect();
            paths::with_query(path, &parameters)
        };
        let notice = matches.unread.map(|(window, error)| {
            let (from, to) = (shell_word(&window.after.to_string()), window.up_to.lsn);
            let next = format!(
                "read them with `pgcapture tail {} --from {from} --to {to}`",
                shell_word(&query.stream)
            );
            Notice::new(
                Severity::Warning,
                "Some changes were not searched",
                &error.diagnostic.text,
            )
            .fix("", &next)
            .into()
        });
        Self {
            stream: query.stream.clone(),
            rows: matches.rows,
            newer: is_live.then(|| address("/changes/rows", "after", matches.newest)),
            older: matches.older.map(|at| address("/changes", "up_to", at)),
            is_update: false,
            empty: match matches.older.is_none() && notice.is_none() {
                true => no_match(query, &matches.closest, is_live),
                false => empty(
                    "No match in the changes that were searched.",
                    "continue with the older changes.",
                ),
            },
            notice,
        }
    }
}

/// Explains why a search of the whole change log has found nothing.
fn no_match(query: &Query, closest: &Closest, is_live: bool) -> Html {
    let later = match is_live {
        true => "new changes appear here as they are committed.",
        false => {
            "changes from before the retention limit, or the source's last move, cannot be found."
        }
    };
    match closest {
        Closest::Nothing if !query.table.is_empty() && query.operation.is_empty() => empty(
            format!(
                "The change log has no change of a table named \"{}\".",
                excerpt(&query.table)
            ),
            &format!("check the name and its case on the page of the source; {later}"),
        ),
        Closest::Table(column) => empty(
            format!("No change has a column named \"{}\".", excerpt(column)),
            "check the name and its case, or enter only the value of the key.",
        ),
        Closest::Nothing | Closest::Columns => {
            empty("No matching change is in the change log.", later)
        }
    }
}

/// Returns the equivalent `pgcapture tail` command. It omits the key filter, which `tail` does not have.
fn tail_command(query: &Query) -> String {
    let mut command = format!("pgcapture tail {}", shell_word(&query.stream));
    match query.operation.as_str() {
        "DDL" => command.push_str(" --table=pgcapture.ddl_logs"),
        operation => {
            for (flag, value) in [
                ("table", query.table.as_str()),
                ("op", &operation.to_lowercase()),
            ] {
                if !value.is_empty() {
                    command.push_str(&format!(" --{flag}={}", shell_word(value)));
                }
            }
        }
    }
    if !query.key.is_empty() {
        command.push_str(" --from earliest --exit-at-end");
    }
    command
}
