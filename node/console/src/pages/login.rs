//! Signing in with a token, and signing out.

use std::{sync::Arc, time::Instant};

use axum::{
    Extension, Router,
    extract::{Request, State},
    response::{IntoResponse as _, Redirect, Response},
    routing::{get, post},
};
use http::{HeaderMap, StatusCode, header::SET_COOKIE};
use pgcapture_api::lag::Severity;

use crate::{
    backend::Rejection,
    error::Error,
    html::{
        blocks::{Card, Notice, paragraph},
        form::{Field, Form},
        frame::{Page, error_page, theme},
        inline::advice,
    },
    origin::Host,
    params::Params,
    paths,
    visit::Shared,
};

pub(crate) fn router(shared: Arc<Shared>) -> Router {
    let routes = Router::new()
        .route("/login", get(ask).post(sign_in))
        .route("/logout", post(sign_out));
    routes.with_state(shared)
}

fn page(headers: &HeaderMap, to: &str, failure: Option<&str>) -> Response {
    let form = Form::post(
        "/login",
        "Sign in",
        vec![Field::hidden("to", to), Field::password("token", "Token")],
    );
    let hint = advice(
        "use a token with the role `monitor` or `operate` from the node's roles file, or its `[auth] token`.",
    );
    let mut page = Page::new("", "Sign in")
        .with_all(failure.map(|it| Notice::new(Severity::Error, it, "")))
        .with(Card::new("This node requires a token", paragraph(hint)).and(form))
        .with_status(if failure.is_some() {
            StatusCode::FORBIDDEN
        } else {
            StatusCode::OK
        })
        .not_live();
    page.context.theme = theme(headers);
    page.respond()
}

async fn ask(
    State(shared): State<Arc<Shared>>,
    Extension(host): Extension<Host>,
    request: Request,
) -> Response {
    let params =
        Params::parse(request.uri().query().unwrap_or_default().as_bytes()).unwrap_or_default();
    let to = paths::local(params.get("to"));
    // Do not ask for a token on a connection that would be rejected even with a valid one.
    match shared
        .backend
        .admit(request.extensions(), None, host.is_local)
    {
        Err(Rejection::Unknown) => page(request.headers(), to, None),
        Ok(access) if !access.may_operate => page(request.headers(), to, None),
        Ok(_) | Err(Rejection::UseTls | Rejection::Unprotected | Rejection::NoCertificate) => {
            Redirect::to(to).into_response()
        }
    }
}

async fn sign_in(
    State(shared): State<Arc<Shared>>,
    Extension(host): Extension<Host>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let failed = |error: Error| error_page(&error, theme(&head.headers), false);
    let form = match Params::from_form(body).await {
        Ok(form) => form,
        Err(error) => return failed(error),
    };
    let (to, token) = (
        paths::local(form.get("to")),
        shared.backend.hash_token(form.get("token").trim()),
    );
    match shared
        .backend
        .admit(&head.extensions, Some(token), host.is_local)
    {
        Ok(access) if access.may_monitor => {
            let is_secure = shared.backend.is_tls(&head.extensions) || !host.is_local;
            let cookie = shared.sessions.start(token, is_secure, Instant::now());
            ([(SET_COOKIE, cookie)], Redirect::to(to)).into_response()
        }
        Ok(_) => page(
            &head.headers,
            to,
            Some("This token has neither the role monitor nor the role operate"),
        ),
        Err(Rejection::Unknown) => page(
            &head.headers,
            to,
            Some("The node does not accept this token"),
        ),
        Err(rejection) => failed(rejection.into()),
    }
}

async fn sign_out(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Response {
    (
        [(SET_COOKIE, shared.sessions.end(&headers))],
        Redirect::to("/login"),
    )
        .into_response()
}
