//! Requests to ClickHouse's HTTP interface, and the meaning of their errors.

use std::time::Duration;

use pgcapture_engine::{
    codes::{ErrorCode, sink},
    sink::error::SinkError,
};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use url::Url;

use super::config::{Config, PASSWORD};
use crate::{http, sink::Secrets};

/// A mutation that takes longer continues on the server, and the retry waits for it again.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);

/// Limits a whole streamed query. Each part of its output must arrive within `REQUEST_TIMEOUT`.
const STREAM_TIMEOUT: Duration = Duration::from_hours(24);

const ERROR_BYTES_MAX: usize = 64 << 10;
const METADATA_BYTES_MAX: usize = 256 << 20;

/// Sent with every request, so that a user's profile cannot change them.
const SETTINGS: &[(&str, &str)] = &[
    // Without buffering, the server sends status 200 before it knows the outcome.
    ("wait_end_of_query", "1"),
    // An asynchronous insert only adds latency to a large batch, and may be acknowledged unwritten.
    ("async_insert", "0"),
    ("alter_sync", "2"),
    ("mutations_sync", "2"),
    ("input_format_null_as_default", "0"),
    ("input_format_skip_unknown_fields", "0"),
    // A layout is part of a statement, and the default is 256 KiB.
    ("max_query_size", "16777216"),
    ("use_query_cache", "0"),
];

#[derive(Clone)]
pub(super) struct Client {
    http: reqwest::Client,
    endpoint: Url,
    user: String,
    password: Option<String>,
}

impl Client {
    pub(super) fn new(config: &Config, secrets: &Secrets) -> Result<Self, SinkError> {
        let mut endpoint = config.endpoint.clone();
        endpoint.query_pairs_mut().extend_pairs(SETTINGS);
        Ok(Self {
            http: http::client(secrets, REQUEST_TIMEOUT)?,
            endpoint,
            user: config.user.clone(),
            password: secrets.get(PASSWORD).map(str::to_owned),
        })
    }

    /// Runs a statement that has no output.
    pub(super) async fn execute(&self, statement: String) -> Result<(), SinkError> {
        let request = self.http.post(self.endpoint.clone()).body(statement);
        expect_empty(&self.send(request, ERROR_BYTES_MAX, false).await?, false)
    }

    /// Runs `INSERT INTO … FORMAT …`.
    pub(super) async fn insert(&self, statement: &str, data: Vec<u8>) -> Result<(), SinkError> {
        let request = self.with_parameter("query", statement).body(data);
        expect_empty(&self.send(request, ERROR_BYTES_MAX, true).await?, true)
    }

    /// Runs a query for metadata. `T` is a tuple or an array of its columns.
    pub(super) async fn select<T: DeserializeOwned>(
        &self,
        query: &str,
    ) -> Result<Vec<T>, SinkError> {
        self.select_json(query, false).await
    }

    /// Like [`Self::select`], for a query that contains values of rows.
    pub(super) async fn select_values<T: DeserializeOwned>(
        &self,
        query: &str,
    ) -> Result<Vec<T>, SinkError> {
        self.select_json(query, true).await
    }

    async fn select_json<T: DeserializeOwned>(
        &self,
        query: &str,
        has_values: bool,
    ) -> Result<Vec<T>, SinkError> {
        let request = self.with_parameter("default_format", "JSONCompactEachRow");
        let request = request.body(query.to_owned());
        let body = self.send(request, METADATA_BYTES_MAX, has_values).await?;
        if body.len() >= METADATA_BYTES_MAX {
            let message = "the definitions of the ClickHouse database's tables exceed 256 MiB";
            return Err(SinkError::new(&sink::INCOMPATIBLE, message));
        }
        let rows = serde_json::Deserializer::from_slice(&body).into_iter();
        let rows: Result<_, _> = rows.collect();
        rows.map_err(|_| failure(200, None, &body, has_values))
    }

    /// Runs a query for rows. Returns `None` if the output exceeds `limit` bytes.
    pub(super) async fn read(
        &self,
        query: String,
        limit: usize,
    ) -> Result<Option<Vec<u8>>, SinkError> {
        let request = self
            .with_parameter("default_format", "RowBinary")
            .body(query);
        let body = self.send(request, limit + 1, true).await?;
        Ok(Some(body).filter(|body| body.len() <= limit))
    }

    /// Runs a query for any number of rows, and passes its output to `each` as it arrives. An error
    /// after the first rows is only text in the output, so the caller must check the number of rows.
    pub(super) async fn stream(
        &self,
        query: String,
        mut each: impl FnMut(&[u8]) -> Result<(), SinkError>,
    ) -> Result<(), SinkError> {
        let mut url = self.endpoint.clone();
        let unbuffered = SETTINGS.iter().filter(|it| it.0 != "wait_end_of_query");
        url.query_pairs_mut()
            .clear()
            .extend_pairs(unbuffered)
            .append_pair("default_format", "RowBinary");
        let request = self.http.post(url).timeout(STREAM_TIMEOUT).body(query);
        let stalled = |_| {
            SinkError::new(
                &sink::UNAVAILABLE,
                format!("ClickHouse sent no rows for {REQUEST_TIMEOUT:?}"),
            )
        };
        let mut response = timeout(REQUEST_TIMEOUT, self.start(request, true))
            .await
            .map_err(stalled)??;
        loop {
            let chunk = timeout(REQUEST_TIMEOUT, response.chunk())
                .await
                .map_err(stalled)?;
            match chunk.map_err(http::unavailable)? {
                Some(chunk) => each(&chunk)?,
                None => return Ok(()),
            }
        }
    }

    fn with_parameter(&self, name: &str, value: &str) -> reqwest::RequestBuilder {
        let mut url = self.endpoint.clone();
        url.query_pairs_mut().append_pair(name, value);
        self.http.post(url)
    }

    async fn send(
        &self,
        request: reqwest::RequestBuilder,
        limit: usize,
        has_values: bool,
    ) -> Result<Vec<u8>, SinkError> {
        http::body(self.start(request, has_values).await?, limit).await
    }

    /// Returns a successful response, whose body is still unread.
    async fn start(
        &self,
        request: reqwest::RequestBuilder,
        has_values: bool,
    ) -> Result<reqwest::Response, SinkError> {
        let request = request.basic_auth(&self.user, self.password.as_ref());
        let response = request.send().await.map_err(http::unavailable)?;
        let status = response.status().as_u16();
        let code = response.headers().get("x-clickhouse-exception-code");
        let code = code.and_then(|it| it.to_str().ok()?.parse().ok());
        // A proxy can respond with an empty 200, which looks like a successful write, so check the headers.
        let is_clickhouse = response
            .headers()
            .keys()
            .any(|it| it.as_str().starts_with("x-clickhouse-"));
        if status == 200 && code.is_none() && is_clickhouse {
            return Ok(response);
        }
        let body = http::body(response, ERROR_BYTES_MAX).await?;
        Err(failure(status, code, &body, has_values))
    }
}

fn expect_empty(body: &[u8], has_values: bool) -> Result<(), SinkError> {
    match body.trim_ascii() {
        [] => Ok(()),
        body => Err(failure(200, None, body, has_values)),
    }
}

/// Converts a failed response. ClickHouse quotes a request in its errors, so if the request
/// `has_values`, only the exception's name is kept.
pub(super) fn failure(status: u16, code: Option<u32>, body: &[u8], has_values: bool) -> SinkError {
    let body = String::from_utf8_lossy(body);
    let text = body.find("Code: ").and_then(|at| body.get(at..));
    let in_text = || {
        text?
            .strip_prefix("Code: ")?
            .split('.')
            .next()?
            .parse()
            .ok()
    };
    let Some(code) = code.or_else(in_text) else {
        let kind = match status {
            401 | 403 | 407 => &sink::DENIED,
            _ => &sink::UNAVAILABLE,
        };
        let message = format!(
            "the response with status {status} is not from ClickHouse's HTTP interface; check the \
             port and any proxy"
        );
        return SinkError::new(kind, message);
    };
    let (kind, text) = (classify(code), text.unwrap_or_default());
    if !has_values && !text.is_empty() {
        return SinkError::new(kind, format!("ClickHouse: {text}"));
    }
    let is_name =
        |it: &&str| it.len() > 3 && it.bytes().all(|b| b.is_ascii_uppercase() || b == b'_');
    let name = text
        .rsplit('(')
        .filter_map(|it| Some(it.split_once(')')?.0))
        .take(3)
        .find(is_name);
    let name = name.unwrap_or("unnamed");
    let message = format!("ClickHouse reports exception {code} ({name}); its log has the details");
    SinkError::new(kind, message)
}

/// Classifies an exception code. An unknown one is retried, because most are temporary.
const fn classify(code: u32) -> &'static ErrorCode {
    match code {
        // READONLY, UNKNOWN_USER to IP_ADDRESS_NOT_ALLOWED, DATABASE_ACCESS_DENIED,
        // QUERY_IS_PROHIBITED, SETTING_CONSTRAINT_VIOLATION, ACCESS_DENIED, AUTHENTICATION_FAILED
        164 | 192..=195 | 291 | 392 | 452 | 497 | 516 => &sink::DENIED,
        // UNKNOWN_TABLE, UNKNOWN_DATABASE
        60 | 81 => &sink::TARGET_MISSING,
        // QUOTA_EXCEEDED, NOT_ENOUGH_SPACE
        201 | 243 => &sink::TARGET_FULL,
        // Columns, types, functions, settings, syntax or constraints that the server refuses.
        8
        | 16
        | 36
        | 43
        | 44
        | 46..=48
        | 50
        | 53
        | 56
        | 62
        | 69
        | 70
        | 80
        | 115
        | 117
        | 131
        | 229
        | 344
        | 469
        | 524 => &sink::INCOMPATIBLE,
        _ => &sink::UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_a_request_with_values_keeps_only_its_name() {
        let body = b"Code: 117. DB::Exception: Bad ('SECRET'). (INCORRECT_DATA) (version 26 (x))";
        let error = failure(400, Some(117), body, true);
        assert_eq!(error.code.code, "PGC-K09");
        assert!(error.message.contains("INCORRECT_DATA") && !error.message.contains("SECRET"));
    }

    #[tokio::test]
    async fn an_empty_response_without_a_header_of_clickhouse_is_no_success() -> anyhow::Result<()>
    {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let client = Client {
            http: http::client(&Secrets::default(), REQUEST_TIMEOUT)?,
            endpoint: format!("http://{}", listener.local_addr()?).parse()?,
            user: String::new(),
            password: None,
        };
        let gateway = axum::serve(listener, axum::Router::new().fallback(async || ()));
        let error = tokio::select! {
            inserted = client.insert("INSERT", Vec::new()) => inserted.unwrap_err(),
            ended = gateway.into_future() => panic!("{ended:?}"),
        };
        assert!(
            error.is_retryable() && error.message.contains("proxy"),
            "{error}"
        );
        Ok(())
    }

    #[test]
    fn responses_without_an_exception_header_are_classified() {
        let late = b"[1]\n__exception__\r\nTAG\r\nCode: 243. DB::Exception: Cannot reserve 1 MiB";
        assert_eq!(failure(200, None, late, false).code.code, "PGC-K08");
        assert_eq!(
            failure(502, None, b"Bad Gateway", false).code.code,
            "PGC-K05"
        );
        assert_eq!(failure(401, None, b"", false).code.code, "PGC-K06");
    }
}
