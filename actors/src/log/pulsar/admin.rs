//! Asks the REST API of administration what brokers may remove from a topic: the protocol does not tell.

use std::{io, time::Duration};

use base64::Engine as _;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::{
    Request, StatusCode, Uri,
    client::conn::http1::handshake,
    header::{self, HeaderValue},
};
use hyper_util::rt::TokioIo;
use pgcapture_engine::{log_place::PulsarTopic, topic_policy::TopicPolicy};
use serde_json::Value;
use tokio::time::timeout;

use super::{
    access::{Access, Login},
    error::PulsarError,
    link::{Broker, open},
};
use crate::supervise::{TaskKind, spawn};

/// The API answers at once or is of no use.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// What is asked for are a few numbers.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// A question goes on to the broker of the topic, which may just have given it up.
const REDIRECTS_MAX: usize = 5;

/// What removes entries that a consumer lacks.
const EVICTION: &str = "consumer_backlog_eviction";

/// Returns what applies to a topic; for one that is not there yet, what its namespace says.
pub(super) async fn policy(
    api: &str,
    topic: &PulsarTopic,
    access: &Access,
) -> Result<TopicPolicy, PulsarError> {
    let (tenant, namespace, name) = (&topic.tenant, &topic.namespace, &topic.name);
    let base = format!("/admin/v2/persistent/{tenant}/{namespace}/{name}");
    let applied = async |what| ask(api, &format!("{base}/{what}?applied=true"), access).await;
    let (retention, expiry, quotas) = match applied("retention").await? {
        Some(retention) => {
            let expiry = applied("messageTTL").await?.unwrap_or_default();
            let quotas = applied("backlogQuotaMap").await?.unwrap_or_default();
            (retention, expiry, quotas)
        }
        None => {
            let path = format!("/admin/v2/namespaces/{tenant}/{namespace}");
            let all = ask(api, &path, access).await?.unwrap_or_default();
            let take = |key: &str| all.get(key).cloned().unwrap_or_default();
            (
                take("retention_policies"),
                take("message_ttl_in_seconds"),
                take("backlog_quota_map"),
            )
        }
    };
    let keeps = |key: &str| retention.get(key).and_then(Value::as_i64).unwrap_or(0) != 0;
    let evicts = |quota: &Value| {
        let is_set = |key: &str| quota.get(key).and_then(Value::as_i64).unwrap_or(-1) >= 0;
        quota.get("policy").and_then(Value::as_str) == Some(EVICTION)
            && (is_set("limitSize") || is_set("limitTime"))
    };
    Ok(TopicPolicy {
        expires_after: expiry
            .as_u64()
            .filter(|seconds| *seconds > 0)
            .map(Duration::from_secs),
        evicts: quotas
            .as_object()
            .is_some_and(|quotas| quotas.values().any(evicts)),
        retains: keeps("retentionTimeInMinutes") && keeps("retentionSizeInMB"),
    })
}

/// Returns the answer to a question; `None` when there is no such thing.
async fn ask(api: &str, path: &str, access: &Access) -> Result<Option<Value>, PulsarError> {
    let (mut at, mut path) = (api.to_owned(), path.to_owned());
    for _ in 0..REDIRECTS_MAX {
        let answered = timeout(ANSWER_WITHIN, answer(&at, &path, access)).await;
        let silent = |_| PulsarError::Silent {
            address: at.clone(),
        };
        match answered.map_err(silent)?? {
            Answer::Here(value) => return Ok(value),
            Answer::Elsewhere(there, its_path) => (at, path) = (there, its_path),
        }
    }
    Err(PulsarError::Protocol {
        what: "the brokers send one to the other without end",
    })
}

enum Answer {
    Here(Option<Value>),
    /// Another broker serves the topic: its API, and the path there.
    Elsewhere(String, String),
}

/// Reads where a broker sends one on to. Never from TLS to plain text: the login goes there too.
fn elsewhere(location: &HeaderValue, is_tls: bool) -> Option<Answer> {
    let uri: Uri = location.to_str().ok()?.parse().ok()?;
    let scheme = uri.scheme_str().filter(|it| !is_tls || *it == "https")?;
    let api = format!("{scheme}://{}", uri.authority()?);
    Some(Answer::Elsewhere(api, uri.path_and_query()?.to_string()))
}

async fn answer(api: &str, path: &str, access: &Access) -> Result<Answer, PulsarError> {
    let unreachable = |error: hyper::Error| PulsarError::Unreachable {
        address: api.to_owned(),
        source: io::Error::other(error),
    };
    let broker = broker(api)?;
    let stream = TokioIo::new(open(&broker, access).await?);
    let (mut sender, connection) = handshake(stream).await.map_err(unreachable)?;
    // Ends with this call.
    let _driven = spawn(TaskKind::Tool, api, connection);
    let mut request = Request::get(path).header(header::HOST, &broker.address);
    if let Some(authorization) = authorization(access) {
        request = request.header(header::AUTHORIZATION, authorization);
    }
    let request = request.body(Empty::<bytes::Bytes>::new());
    let request = request.map_err(|error| PulsarError::Access {
        what: format!("{api}{path}: {error}"),
    })?;
    let response = sender.send_request(request).await.map_err(unreachable)?;
    let status = response.status();
    let location = response.headers().get(header::LOCATION);
    let elsewhere = location.and_then(|location| elsewhere(location, broker.is_tls));
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX)
        .collect()
        .await;
    let unreadable = PulsarError::Protocol {
        what: "the REST API of administration answers with something else",
    };
    let Ok(body) = body else {
        return Err(unreadable);
    };
    match status {
        StatusCode::NOT_FOUND => Ok(Answer::Here(None)),
        StatusCode::NO_CONTENT => Ok(Answer::Here(Some(Value::Null))),
        StatusCode::TEMPORARY_REDIRECT => elsewhere.ok_or(unreadable),
        StatusCode::OK => serde_json::from_slice(&body.to_bytes())
            .map(Answer::Here)
            .map_err(|_| unreadable),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(PulsarError::Login {
            message: format!("{api} answers {status}"),
        }),
        _ => Err(unreadable),
    }
}

/// Reads `http://HOST:PORT` or `https://HOST:PORT`.
fn broker(api: &str) -> Result<Broker, PulsarError> {
    let wrong = || PulsarError::Access {
        what: format!(
            "pulsar.admin = \"{api}\" is no address; write http://HOST:PORT or https://HOST:PORT"
        ),
    };
    let (scheme, address) = api.split_once("://").ok_or_else(wrong)?;
    let is_tls = match scheme {
        "http" => false,
        "https" => true,
        _ => return Err(wrong()),
    };
    let address = address.trim_end_matches('/').to_owned();
    if !address.contains(':') || address.contains('/') {
        return Err(wrong());
    }
    Ok(Broker {
        is_tls,
        address,
        behind: None,
    })
}

fn authorization(access: &Access) -> Option<String> {
    match &access.login {
        Login::Nothing => None,
        Login::Token(token) => Some(format!("Bearer {}", token.trim())),
        Login::Basic { user, password } => {
            let pair =
                base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
            Some(format!("Basic {pair}"))
        }
    }
}
