//! Sends the requests of `object_store` with the sinks' HTTP client, which follows no redirect and uses no proxy.
//!
//! `object_store` takes almost any XML with status 200 for an empty listing or a finished copy. A gateway's maintenance page
//! would then make the sink remove a staged file that it has not published, so these responses are checked here.

use std::{io, time::Duration};

use async_trait::async_trait;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};
use tokio::time::timeout;

use super::store::OPERATION_TIMEOUT;

/// The time limit of a request that neither copies a file nor uploads much.
const SMALL_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;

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

/// Quotes only S3's error code, because a body can repeat the session token.
fn unexpected(element: &str, body: &str) -> HttpError {
    let code = body.split_once("<Code>");
    let code = code.and_then(|(_, rest)| rest.split_once("</Code>"));
    let text = match code {
        Some((code, _)) => format!("<Code>{code}</Code>"),
        None => format!("the response is not S3's {element}; check the endpoint and any gateway"),
    };
    HttpError::new(HttpErrorKind::Decode, io::Error::other(text))
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (element, limit) = (expected_element(&request), time_limit(&request));
        let exchange = async {
            let (head, body) = self.0.call(request).await?.into_parts();
            Ok::<_, HttpError>((head, body.bytes().await?))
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
