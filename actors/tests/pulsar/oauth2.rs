//! Tests of OAuth2 authentication, with a mock issuer and brokers that verify its tokens.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::log::{
    ChangeLog as _,
    pulsar::{Login, OAuth2Client, PulsarLog, PulsarLogOptions, inspect},
};
use pgcapture_engine::checkpoint::Epoch;
use pgcapture_harness::{OAuth2Issuer, Pulsar, TIMEOUT, until, until_within};

use super::broker::{name, namespace, options_as, round_trip, secured};
use crate::log::rows::transaction;

const HOUR: Duration = Duration::from_secs(3_600);

fn login(issuer: &str, secret: &str) -> Login {
    Login::OAuth2(OAuth2Client {
        issuer: issuer.to_owned(),
        id: OAuth2Issuer::CLIENT_ID.to_owned(),
        secret: secret.to_owned(),
        audience: Some(OAuth2Issuer::AUDIENCE.to_owned()),
        scope: Some(OAuth2Issuer::SCOPE.to_owned()),
    })
}

#[tokio::test]
async fn all_connections_share_one_token() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let issuer = pulsar.oauth2_issuer(HOUR).await.unwrap();
    let (namespace, tokens) = (namespace(pulsar).await, Arc::default());
    let services = [
        pulsar.proxy_url("pulsar+ssl"),
        pulsar.broker_url(1, "https"),
    ];
    for service in services {
        let url = format!("{}/{namespace}/{}", service.unwrap(), name());
        let login = login(issuer.url(), OAuth2Issuer::CLIENT_SECRET);
        let options = PulsarLogOptions {
            tokens: Arc::clone(&tokens),
            ..options_as(pulsar, &url, login)
        };
        let (first, second) = tokio::join!(inspect(&options), inspect(&options));
        assert!(first.unwrap().policy.is_some() && second.is_ok());
        round_trip(&options).await;
    }
    assert_eq!(issuer.issued(), 1);
}

/// Writes through one producer until its token has expired.
async fn write_past_expiry(pulsar: &Pulsar, service: &str) -> anyhow::Result<()> {
    let issuer = pulsar.oauth2_issuer(Duration::from_secs(6)).await?;
    let login = login(issuer.url(), OAuth2Issuer::CLIENT_SECRET);
    let options = options_as(pulsar, &format!("{service}/{}", name()), login);
    let log = PulsarLog::open(options).await?;
    let mut writer = log.open_writer(Epoch(1)).await?;
    // Keep writing until two more tokens have been issued. By then, the writer's original token has expired.
    let (wanted, mut number) = (issuer.issued() + 2, 0);
    let refreshed = until("two more tokens", async || {
        let issued = issuer.issued();
        number += 1;
        let written = match writer.append(transaction(number, 1)).await {
            Ok(()) => writer.flush().await.map(drop),
            failed => failed,
        };
        let is_done = written.is_err() || issued >= wanted;
        is_done.then_some(written).ok_or(issued.to_string())
    });
    Ok(refreshed.await??)
}

#[tokio::test]
async fn a_writer_outlives_its_token() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let outlive = async |service: String| {
        // These brokers wait only a second for the response to a challenge, which a busy machine can miss. Without
        // a refresh, every attempt fails.
        let outlived = until_within(&service, 3 * TIMEOUT, async || {
            let written = write_past_expiry(pulsar, &service).await;
            written.map_err(|error| format!("{error:#}"))
        });
        outlived.await.unwrap();
    };
    let proxy = pulsar.proxy_url("pulsar").unwrap();
    tokio::join!(outlive(pulsar.url()), outlive(proxy));
}

#[tokio::test]
async fn issuer_errors_name_the_cause_and_no_secret() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let issuer = pulsar.oauth2_issuer(HOUR).await.unwrap();
    let closed = format!("http://{}", pulsar.closed_listener());
    let other_realm = format!("{}-other", issuer.url());
    for (issuer, expected, is_temporary) in [
        (issuer.url(), "invalid_client", false),
        (other_realm.as_str(), "404", false),
        (closed.as_str(), "cannot reach", true),
    ] {
        let login = login(issuer, "canary-wrong");
        let options = options_as(pulsar, &pulsar.topic(&name()), login);
        let error = inspect(&options).await.unwrap_err();
        let text = format!("{error} {error:?} {options:?}");
        assert_eq!(error.error_code().code, "PGC-P21", "{text}");
        assert_eq!(error.is_temporary(), is_temporary, "{text}");
        assert!(text.contains(expected), "{text}");
        assert!(!text.contains("canary"), "{text}");
    }
}
