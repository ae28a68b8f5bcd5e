//! Sends the requests of `object_store` with the sinks' HTTP client, which follows no redirect and uses no proxy.
//!
//! `object_store` takes almost any XML with status 200 for an empty listing or a finished copy. A gateway's maintenance page
//! would then make the sink remove a staged file that it has not published, so these responses are checked here.

use std::{io, time::Duration};

use async_trait::async_trait;
use futures_util::TryStreamExt as _;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpResponseBody, HttpService,
    },
};
use tokio::time::timeout;

use super::store::OPERATION_TIMEOUT;

/// The time limit of a request that neither copies a file nor uploads much.
const SMALL_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;

/// The sink reads only listings, manifests and table definitions.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Debug)]
pub(super) struct Transport(pub(super) reqwest::Client);

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

fn is_copy(request: &HttpRequest) -> bool {
    request.headers().contains_key("x-amz-copy-source")
}

/// Returns the root element that proves the success of a request, if its status does not.
fn expected_element(request: &HttpRequest) -> Option<&'static str> {
    let mut parameters = request.uri().query().unwrap_or_default().split('&');
    if parameters.any(|it| it == "list-type=2") {
        return Some("ListBucketResult");
    }
    is_copy(request).then_some("CopyObjectResult")
}

fn time_limit(request: &HttpRequest) -> Duration {
    // The server can need minutes to copy an object, or to join the parts of one.
    let is_long = is_copy(request)
        || request.method() == reqwest::Method::POST
        || request.body().content_length() > SMALL_REQUEST_BYTES_MAX;
    match is_long {
        true => OPERATION_TIMEOUT,
        false => SMALL_REQUEST_TIMEOUT,
    }
}

/// Finds S3's error code in a response's body, or in an error that quotes the body.
pub(super) fn error_code(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once("<Code>")?;
    Some(rest.split_once("</Code>")?.0)
}

fn invalid_response(text: String) -> HttpError {
    HttpError::new(HttpErrorKind::Decode, io::Error::other(text))
}

/// Quotes only S3's error code, because a body can repeat the session token.
fn unexpected(element: &str, body: &str) -> HttpError {
    invalid_response(match error_code(body) {
        Some(code) => format!("<Code>{code}</Code>"),
        None => format!("the response is not S3's {element}; check the endpoint and any gateway"),
    })
}

async fn read_body(body: HttpResponseBody, bytes_max: usize) -> Result<Vec<u8>, HttpError> {
    let (mut chunks, mut content) = (body.bytes_stream(), Vec::new());
    while let Some(chunk) = chunks.try_next().await? {
        if content.len() + chunk.len() > bytes_max {
            let text = format!(
                "the response exceeds {bytes_max} bytes; check the endpoint and any gateway"
            );
            return Err(invalid_response(text));
        }
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (element, limit) = (expected_element(&request), time_limit(&request));
        let exchange = async {
            let (head, body) = self.0.call(request).await?.into_parts();
            Ok::<_, HttpError>((head, read_body(body, RESPONSE_BYTES_MAX).await?))
        };
        let (head, body) = timeout(limit, exchange).await.map_err(|_| {
            let text = format!("no complete response within {limit:?}");
            HttpError::new(HttpErrorKind::Timeout, io::Error::other(text))
        })??;
        if let Some(element) = element.filter(|_| head.status.is_success()) {
            let text = String::from_utf8_lossy(&body);
            if !text.contains(&format!("<{element}")) {
                return Err(unexpected(element, &text));
            }
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_above_the_limit_is_an_error() {
        let body = || HttpResponseBody::from("1234".to_owned());
        assert_eq!(read_body(body(), 4).await.unwrap(), b"1234");
        let error = read_body(body(), 3).await.unwrap_err();
        assert_eq!(error.kind(), HttpErrorKind::Decode);
    }
}
