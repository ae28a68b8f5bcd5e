//! A minimal client for Pulsar's admin REST API.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Much longer than any request takes, and longer than the broker's own health check timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// A broker redirects a request to the resource's owner, which may have lost ownership in the
/// meantime and redirect again.
const REDIRECTS_MAX: usize = 5;

/// Sends a request to a broker and follows redirects. A body that is not JSON is returned as a
/// string, and an empty body as null.
pub(crate) async fn request(
    address: &str,
    token: &str,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Value> {
    let what = || format!("{method} {path} at {address}");
    let body = body.map(Value::to_string).unwrap_or_default();
    // HTTP/1.0 avoids chunked responses. A broker without token authentication ignores the token.
    let rest = format!(
        "Authorization: Bearer {token}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let follow = async {
        let (mut address, mut path) = (address.to_owned(), path.to_owned());
        for _ in 0..REDIRECTS_MAX {
            let head = format!("{method} {path} HTTP/1.0\r\nHost: {address}\r\n");
            let response = exchange(&address, &(head + &rest)).await?;
            match parse_response(&response)
                .with_context(|| format!("invalid HTTP response: {response:?}"))?
            {
                Response::Success(body) => return Ok(value_of(body)),
                Response::Rejected(status, body) => bail!("{status}: {body}"),
                Response::Redirect(location) => {
                    let parts = location.strip_prefix("http://");
                    let parts = parts.and_then(|location| location.split_once('/'));
                    let (host, rest) =
                        parts.with_context(|| format!("invalid redirect to {location:?}"))?;
                    (address, path) = (host.to_owned(), format!("/{rest}"));
                }
            }
        }
        bail!("redirected between brokers {REDIRECTS_MAX} times")
    };
    let response = timeout(REQUEST_TIMEOUT, follow).await;
    response.with_context(what)?.with_context(what)
}

#[derive(Debug, PartialEq, Eq)]
enum Response<'a> {
    Success(&'a str),
    Redirect(&'a str),
    /// The HTTP status and the response body.
    Rejected(&'a str, &'a str),
}

async fn exchange(address: &str, request: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

fn parse_response(text: &str) -> Option<Response<'_>> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let (_, status) = lines.next()?.split_once(' ')?;
    let mut headers = lines.filter_map(|line| line.split_once(": "));
    let location = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"));
    Some(match (status.chars().next()?, location) {
        ('2', _) => Response::Success(body),
        ('3', Some((_, location))) => Response::Redirect(location),
        _ => Response::Rejected(status, body),
    })
}

fn value_of(body: &str) -> Value {
    if body.is_empty() {
        return Value::Null;
    }
    serde_json::from_str(body).unwrap_or_else(|_| body.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_a_success_a_redirect_or_a_rejection() {
        let good = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        assert_eq!(parse_response(good), Some(Response::Success("ok")));
        let moved = "HTTP/1.1 307 Temporary Redirect\r\nLocation: http://h:1/p\r\n\r\n";
        assert_eq!(
            parse_response(moved),
            Some(Response::Redirect("http://h:1/p"))
        );
        let rejected = "HTTP/1.1 409 Conflict\r\n\r\n{\"reason\":\"x\"}";
        let wanted = Response::Rejected("409 Conflict", "{\"reason\":\"x\"}");
        assert_eq!(parse_response(rejected), Some(wanted));
        assert_eq!(parse_response("HTTP/1.1 200 OK"), None);
    }

    #[test]
    fn a_body_parses_as_json_text_or_null() {
        assert_eq!(value_of("[1]"), serde_json::json!([1]));
        assert_eq!(value_of("ok"), Value::from("ok"));
        assert_eq!(value_of(""), Value::Null);
    }
}
