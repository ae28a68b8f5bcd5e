//! The routes of the pages. Each module builds the pages of one section.

mod action;
mod changes;
mod cluster;
mod common;
mod delay;
mod doctor;
mod dumps;
mod flow;
mod lag;
pub(crate) mod login;
mod overview;
mod replicas;
mod sinks;
mod source;
mod sources;
mod upgrades;

use std::future::ready;

use axum::{
    Extension, Router,
    extract::Path,
    routing::{MethodRouter, get},
};
use futures_util::future::BoxFuture;

use self::common::{Request, respond};
use crate::{error::Error, html::frame::Page, visit::Visit};

pub(crate) fn router() -> Router {
    let missing = |Extension(visit): Extension<Visit>| {
        ready(respond(
            &visit,
            None,
            Err(Error::not_found("there is no such page")),
        ))
    };
    Router::new()
        .route("/", page(|it| Box::pin(ready(Ok(overview::page(it))))))
        .route("/lag", page(|it| Box::pin(ready(Ok(lag::list(it))))))
        .route("/lag/{*name}", page(|it| Box::pin(ready(lag::one(it)))))
        .route(
            "/sources",
            page(|it| Box::pin(ready(Ok(sources::list(it))))),
        )
        .route("/sources/{name}", page(|it| Box::pin(source::page(it))))
        .route("/changes", page(|it| Box::pin(changes::page(it))))
        .route("/changes/rows", get(changes::rows))
        .route("/dumps", page(|it| Box::pin(dumps::list(it))))
        .route("/dumps/{name}", page(|it| Box::pin(dumps::one(it))))
        .route("/sinks", page(|it| Box::pin(ready(sinks::list(it)))))
        .route("/sinks/{name}", page(|it| Box::pin(sinks::one(it))))
        .route("/replicas", page(|it| Box::pin(ready(replicas::list(it)))))
        .route(
            "/replicas/{name}",
            page(|it| Box::pin(ready(replicas::one(it)))),
        )
        .route("/upgrades", page(|it| Box::pin(upgrades::page(it))))
        .route(
            "/cluster",
            page(|it| Box::pin(ready(Ok(cluster::page(it))))),
        )
        .route("/events", page(|it| Box::pin(cluster::events(it))))
        .route("/doctor", page(|it| Box::pin(doctor::page(it))))
        .route(
            "/actions/{name}",
            page(|it| Box::pin(action::ask(it))).post(action::run),
        )
        .fallback(missing)
}

/// Serves a page with the latest sample of the cluster.
fn page(build: fn(&Request) -> BoxFuture<'_, Result<Page, Error>>) -> MethodRouter {
    get(
        move |Extension(visit): Extension<Visit>, name: Option<Path<String>>| async move {
            let report = match visit
                .shared
                .sampler
                .report(visit.access.readable.is_none())
                .await
            {
                Some(Ok(report)) => report,
                Some(Err(error)) => return respond(&visit, None, Err(error)),
                None => return common::loading(&visit),
            };
            let name = name.map(|it| it.0).unwrap_or_default();
            let request = Request {
                visit,
                report,
                name,
            };
            let page = build(&request).await;
            respond(&request.visit, Some(&request.report), page)
        },
    )
}
