//! Sends GET requests to Pulsar's REST API and follows its redirects to the broker that owns a
//! topic.

use hyper::{Request, Response, StatusCode, header};
use pgcapture_engine::log::backend::PulsarTopic;
use pulsar::proto::ServerError;
use serde_json::Value;
use url::form_urlencoded::byte_serialize;

use super::{credentials::Authenticator, error::PulsarError, http};

/// The owner of a topic may change while a request is redirected.
const REDIRECTS_MAX: usize = 5;

/// Maximum length of the broker's text in an error. The text may contain a stack trace.
const REASON_CHARS_MAX: usize = 200;

/// Encodes a path segment or a query value.
pub(super) fn encode(text: &str) -> String {
    byte_serialize(text.as_bytes()).collect()
}

/// Returns `persistent/TENANT/NAMESPACE/TOPIC`.
pub(super) fn topic_path(topic: &PulsarTopic) -> String {
    let (tenant, namespace) = (&topic.tenant, &topic.namespace);
    format!("persistent/{tenant}/{namespace}/{}", encode(&topic.name))
}

/// Returns the JSON response, or null for an empty one.
///
/// Status 404 becomes an error for which [`PulsarError::is_missing`] is true. Status 401 and 403
/// become [`PulsarError::Login`].
pub(super) async fn get(url: &str, authenticator: &Authenticator) -> Result<Value, PulsarError> {
    let access = authenticator.access()?;
    let credentials = authenticator.credentials(&access).await?;
    let mut url = url.to_owned();
    for _ in 0..REDIRECTS_MAX {
        let mut request = Request::get(&url).header(header::ACCEPT, "application/json");
        if let Some(authorization) = credentials.http() {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Vec::new());
        let request = request.map_err(|error| PulsarError::Access {
            what: format!("{url}: {error}"),
        })?;
        let response = http::send(request, || access.tls()).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            authenticator.rejected(&credentials).await;
        }
        if response.status() != StatusCode::TEMPORARY_REDIRECT {
            return parse(&url, &response);
        }
        url = redirect_target(&url, &response).ok_or(PulsarError::Protocol {
            what: "the REST API redirects to an invalid URL, or from https to http",
        })?;
    }
    Err(PulsarError::Protocol {
        what: "the REST API redirects too many times",
    })
}

/// Returns the redirect target. Never redirects from TLS to plain text, because the credentials are
/// also sent to the target.
fn redirect_target(from: &str, response: &Response<Vec<u8>>) -> Option<String> {
    let target = response.headers().get(header::LOCATION)?.to_str().ok()?;
    let is_allowed = target.starts_with("https://")
        || (target.starts_with("http://") && from.starts_with("http://"));
    is_allowed.then(|| target.to_owned())
}

fn parse(url: &str, response: &Response<Vec<u8>>) -> Result<Value, PulsarError> {
    let status = response.status();
    let json = serde_json::from_slice::<Value>(response.body()).ok();
    let message = format!("{url} returned {status}");
    let error = match status {
        StatusCode::NO_CONTENT => return Ok(Value::Null),
        StatusCode::OK => {
            return json.ok_or(PulsarError::Protocol {
                what: "the response of the REST API is not JSON",
            });
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            return Err(PulsarError::Login { message });
        }
        StatusCode::NOT_FOUND => ServerError::TopicNotFound,
        StatusCode::TOO_MANY_REQUESTS => ServerError::TooManyRequests,
        _ if status.is_server_error() => ServerError::ServiceNotReady,
        _ => ServerError::NotAllowedError,
    };
    let message = match json.as_ref().and_then(|json| json.get("reason")?.as_str()) {
        Some(reason) => format!("{message}: {:.REASON_CHARS_MAX$}", reason.trim()),
        None => message,
    };
    Err(PulsarError::Rejected { error, message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_never_drops_tls() {
        for (from, to, is_followed) in [
            ("http://a/x", "http://b/x", true),
            ("http://a/x", "https://b/x", true),
            ("https://a/x", "https://b/x", true),
            ("https://a/x", "http://b/x", false),
            ("http://a/x", "/x", false),
        ] {
            let response = Response::builder().header(header::LOCATION, to);
            let target = redirect_target(from, &response.body(Vec::new()).unwrap());
            assert_eq!(target.is_some(), is_followed, "{from} {to}");
        }
    }
}
