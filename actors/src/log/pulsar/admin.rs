//! Queries the admin REST API for the policies that let brokers remove entries from a topic. The
//! binary protocol does not expose them.

use std::time::Duration;

use pgcapture_engine::log::{backend::PulsarTopic, topic_policy::TopicPolicy};
use pulsar::proto::ServerError;
use serde_json::Value;

use super::{credentials::Authenticator, error::PulsarError, rest};

/// The backlog quota policy that removes entries before a consumer has read them.
const EVICTION: &str = "consumer_backlog_eviction";

/// Returns the effective policy of a topic. If the topic does not exist yet, returns its
/// namespace's policy.
pub(super) async fn policy(
    api: &str,
    topic: &PulsarTopic,
    authenticator: &Authenticator,
) -> Result<TopicPolicy, PulsarError> {
    let (tenant, namespace) = (&topic.tenant, &topic.namespace);
    let base = format!("/admin/v2/{}", rest::topic_path(topic));
    let applied =
        async |what| get(api, &format!("{base}/{what}?applied=true"), authenticator).await;
    let retention = match applied("retention").await {
        // Topic-level policies are disabled, which is the default in Pulsar 2.10.
        Err(PulsarError::Rejected {
            error: ServerError::NotAllowedError,
            ..
        }) => None,
        retention => retention?,
    };
    let (retention, expiry, quotas) = match retention {
        Some(retention) => {
            let expiry = applied("messageTTL").await?.unwrap_or_default();
            let quotas = applied("backlogQuotaMap").await?.unwrap_or_default();
            (retention, expiry, quotas)
        }
        None => {
            let path = format!("/admin/v2/namespaces/{tenant}/{namespace}");
            let all = get(api, &path, authenticator).await?.unwrap_or_default();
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

/// Sends a GET request. Returns `None` for status 404.
async fn get(
    api: &str,
    path: &str,
    authenticator: &Authenticator,
) -> Result<Option<Value>, PulsarError> {
    let url = format!("{}{path}", api.trim_end_matches('/'));
    match rest::get(&url, authenticator).await {
        Err(error) if error.is_missing() => Ok(None),
        response => response.map(Some),
    }
}
