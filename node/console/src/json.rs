//! `/api/v1`: the JSON that the commands print with `-o json`, and its OpenAPI description.

mod endpoint;
mod openapi;
mod resources;

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{Path, rejection::PathRejection},
    response::{IntoResponse as _, Response},
    routing::get,
};
use http::{
    StatusCode,
    header::{ALLOW, CONTENT_TYPE, WWW_AUTHENTICATE},
};
use pgcapture_engine::excerpt::excerpt;
use serde::Serialize;

use self::endpoint::Endpoint;
use crate::{error::Error, visit::Visit};

pub(crate) fn router() -> Router {
    let endpoints = resources::all();
    let description = Arc::new(openapi::describe(&endpoints));
    let describe = move || std::future::ready(respond(StatusCode::OK, description.as_ref()));
    let unknown = || {
        let mut error = Error::not_found("there is no such endpoint");
        "see /api/v1/openapi.json".clone_into(&mut error.diagnostic.next);
        std::future::ready(failure(&error))
    };
    let router = Router::new()
        .route("/api/v1/openapi.json", get(describe))
        .route("/api/v1", get(unknown))
        .route("/api/{*rest}", get(unknown));
    endpoints
        .into_iter()
        .map(Arc::new)
        .fold(router, |router, endpoint| {
            // A consumer's uri contains a slash, which clients need not encode.
            let path = format!("/api/v1{}", endpoint.path.replace("{uri}", "{*uri}"));
            let handler = move |Extension(visit): Extension<Visit>, name: Name| {
                call(Arc::clone(&endpoint), visit, name)
            };
            router.route(&path, get(handler))
        })
}

/// The parameter in the path, if the endpoint has one.
type Name = Result<Option<Path<String>>, PathRejection>;

async fn call(endpoint: Arc<Endpoint>, visit: Visit, name: Name) -> Response {
    let Ok(name) = name.map(|it| it.map(|it| it.0).unwrap_or_default()) else {
        return failure(&Error::bad_request("the name in the path is not UTF-8"));
    };
    let is_known = |name: &str| endpoint.parameters.iter().any(|(known, _)| *known == name);
    if let Some(unknown) = visit.params.names().find(|it| !is_known(it)) {
        return failure(&Error::bad_request(format!(
            "unknown parameter \"{}\"",
            excerpt(unknown)
        )));
    }
    match (endpoint.call)(visit, name).await {
        Ok(response) => respond(StatusCode::OK, &response),
        Err(error) => failure(&error),
    }
}

/// Answers a request with a method other than GET or HEAD.
pub(crate) fn read_only() -> Response {
    let mut error =
        Error::bad_request("the JSON API only reads").with_status(StatusCode::METHOD_NOT_ALLOWED);
    "use GET, or make the change with a command or the gRPC API"
        .clone_into(&mut error.diagnostic.next);
    ([(ALLOW, "GET, HEAD")], failure(&error)).into_response()
}

pub(crate) fn failure(error: &Error) -> Response {
    let response = respond(error.status, &error.diagnostic);
    match error.status == StatusCode::UNAUTHORIZED {
        true => ([(WWW_AUTHENTICATE, "Bearer")], response).into_response(),
        false => response,
    }
}

fn respond(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_string_pretty(value) {
        Ok(text) => (status, [(CONTENT_TYPE, "application/json")], text + "\n").into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
