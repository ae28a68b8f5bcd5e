//! The checks that precede every handler, and the security headers of every response.

use std::{sync::Arc, time::Instant};

use axum::{
    Extension,
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse as _, Redirect, Response},
};
use http::{
    HeaderValue, Uri,
    header::{AUTHORIZATION, CACHE_CONTROL},
};
use pgcapture_engine::codes::{
    config::{NO_ROLE, ONE_SIDED_TLS},
    node::{CONSOLE_REJECTED, DENIED},
};

use crate::{
    backend::Rejection,
    error::Error,
    html::frame::{self, theme},
    json,
    origin::{self, Host},
    params::Params,
    paths,
    visit::{Shared, Visit},
};

const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    // With `no-referrer`, a browser would send `Origin: null` with the console's own forms.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // Disable keep-alive, so that idle browsers do not use up the connection limit shared with health probes.
    ("connection", "close"),
];

/// Checks the host and the origin, and adds the security headers.
pub(crate) async fn check(
    State(shared): State<Arc<Shared>>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match origin::check(
        request.method(),
        request.version(),
        request.headers(),
        &shared.settings.hosts,
    ) {
        _ if request.uri().path().starts_with("/api/") && !origin::is_read(request.method()) => {
            json::read_only()
        }
        Ok(host) => {
            request.extensions_mut().insert(host);
            next.run(request).await
        }
        // Respond with JSON, because the request for an error page's style sheet would be rejected too.
        Err(error) => json::failure(&error),
    };
    let headers = response.headers_mut();
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Authenticates the request and gives its handler a [`Visit`].
pub(crate) async fn admit(
    State(shared): State<Arc<Shared>>,
    Extension(host): Extension<Host>,
    mut request: Request,
    next: Next,
) -> Response {
    match visit(shared, &host, &request) {
        Ok(visit) => {
            request.extensions_mut().insert(visit);
            next.run(request).await
        }
        Err(response) => *response,
    }
}

fn visit(shared: Arc<Shared>, host: &Host, request: &Request) -> Result<Visit, Box<Response>> {
    let (headers, uri) = (request.headers(), request.uri());
    let is_api = uri.path().starts_with("/api/");
    let bearer = headers
        .get(AUTHORIZATION)
        .and_then(|it| it.to_str().ok()?.split_once(' '))
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("Bearer"))
        .map(|(_, token)| token);
    let session = shared.sessions.token(headers, Instant::now());
    let token = bearer.map(|it| shared.backend.hash_token(it)).or(session);
    let fail = |error: Error| match is_api {
        true => Box::new(json::failure(&error)),
        false => Box::new(frame::error_page(&error, theme(headers), session.is_some())),
    };
    let access = match shared
        .backend
        .admit(request.extensions(), token, host.is_local)
    {
        Ok(access) => access,
        Err(Rejection::UseTls) if !is_api => {
            let secure = format!("https://{}{}", host.authority, target(uri));
            return Err(Box::new(Redirect::to(&secure).into_response()));
        }
        Err(Rejection::Unknown) if !is_api => {
            let login = paths::with_query("/login", &[("to", target(uri))]);
            return Err(Box::new(Redirect::to(&login).into_response()));
        }
        Err(rejection) => return Err(fail(rejection.into())),
    };
    // Each call of the JSON API is authorized by the node, like the command that it stands for.
    if !is_api && !access.may_monitor {
        let next =
            "add \"monitor\" to the roles of this token or certificate in the node's roles file";
        return Err(fail(Error::new(
            &NO_ROLE,
            "the console needs the role monitor or operate",
            next,
        )));
    }
    let params = Params::parse(uri.query().unwrap_or_default().as_bytes()).map_err(fail)?;
    Ok(Visit {
        has_session: session.is_some(),
        theme: theme(headers),
        shared,
        access,
        params,
    })
}

fn target(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |it| it.as_str())
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::UseTls => {
                Self::new(&ONE_SIDED_TLS, "this node requires TLS", "use https://")
            }
            Rejection::Unprotected => Self::new(
                &CONSOLE_REJECTED,
                "from another machine or through a proxy, the console requires TLS and a login, and this node lacks one of them",
                "set [tls] cert and key, and [auth] roles or token; or leave [console] hosts empty, set [node] metrics to a \
                 loopback address and forward that port",
            ),
            Rejection::NoCertificate => Self::new(
                &DENIED,
                "this node requires a client certificate",
                "import a certificate from `pgcapture cert issue NAME --client` into the browser, or set [auth] \
                 roles, which lets a token sign in without a certificate",
            ),
            Rejection::Unknown => Self::new(
                &DENIED,
                "the request has no token that this node accepts",
                "send the header `Authorization: Bearer TOKEN`",
            ),
        }
    }
}
