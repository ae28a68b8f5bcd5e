//! Tests of the ways to reach a broker (proxy, HTTP lookup, advertised listeners) and of roles with
//! few permissions.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_actors::log::pulsar::{Login, PulsarLog, PulsarLogOptions, inspect, may_write};
use pgcapture_harness::{Pulsar, until};
use serde_json::json;

use super::{
    broker::{name, namespace, options_as, round_trip, secured},
    broker_retention::Readers,
};

fn superuser(pulsar: &Pulsar, url: &str) -> PulsarLogOptions {
    options_as(pulsar, url, Login::Token(pulsar.token()))
}

/// Returns the paths of two new topics that different brokers own.
async fn topic_on_each_broker(pulsar: &Pulsar) -> Vec<String> {
    let mut topics = BTreeMap::new();
    let found = until("a topic on each broker", async || {
        // Use a new namespace each time, because the load manager may assign all bundles of a
        // namespace to the same broker.
        let namespace = namespace(pulsar).await;
        for _ in 0..4 {
            let topic = format!("{namespace}/{}", name());
            let path = format!("/lookup/v2/topic/persistent/{topic}");
            let owner = pulsar.get(&path).await.unwrap()["brokerUrl"].to_string();
            topics.insert(owner, topic);
        }
        let found = (topics.len() == 2).then(|| topics.values().cloned().collect());
        found.ok_or_else(|| format!("{topics:?}"))
    });
    found.await.unwrap()
}

#[tokio::test]
async fn a_proxy_reaches_both_brokers_with_and_without_tls() {
    let Some(pulsar) = secured().await else {
        return;
    };
    for scheme in ["pulsar", "pulsar+ssl"] {
        let proxy = pulsar.proxy_url(scheme).unwrap();
        for topic in topic_on_each_broker(pulsar).await {
            let options = superuser(pulsar, &format!("{proxy}/{topic}"));
            assert!(!inspect(&options).await.unwrap().exists);
            round_trip(&options).await;
        }
        for token in [pulsar.bad_token(), pulsar.token_of("unauthorized")] {
            let url = format!("{proxy}/{}", name());
            let rejected = inspect(&options_as(pulsar, &url, Login::Token(token))).await;
            let error = rejected.unwrap_err();
            assert_eq!(error.error_code().code, "PGC-P02", "{error}");
        }
    }
}

#[tokio::test]
async fn an_http_service_url_finds_the_owner_of_a_topic() {
    let Some(pulsar) = secured().await else {
        return;
    };
    for scheme in ["http", "https"] {
        let service = pulsar.broker_url(0, scheme).unwrap();
        for topic in topic_on_each_broker(pulsar).await {
            round_trip(&superuser(pulsar, &format!("{service}/{topic}"))).await;
        }
        let url = format!("{service}/{}", name());
        let login = Login::Token(pulsar.bad_token());
        let error = inspect(&options_as(pulsar, &url, login)).await.unwrap_err();
        assert_eq!(error.error_code().code, "PGC-P02", "{error}");
    }
}

#[tokio::test]
async fn a_listener_name_selects_the_advertised_address() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let namespace = namespace(pulsar).await;
    for scheme in ["pulsar", "http"] {
        let service = pulsar.broker_url(0, scheme).unwrap();
        let url = format!("{service}/{namespace}/{}", name());
        let with_listener = |listener: &str| PulsarLogOptions {
            listener_name: Some(listener.to_owned()),
            ..superuser(pulsar, &url)
        };
        round_trip(&with_listener("external")).await;
        let closed = pulsar.closed_listener();
        for (listener, expected) in [("closed", closed.as_str()), ("misspelt", "misspelt")] {
            let error = inspect(&with_listener(listener)).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{scheme}: {error}");
        }
    }
}

/// Returns the options of the role `app`, which may only produce and consume, for a topic in `namespace`.
async fn limited_role(pulsar: &Pulsar, namespace: &str) -> PulsarLogOptions {
    let path = format!("/admin/v2/namespaces/{namespace}/permissions/app");
    let actions = json!(["produce", "consume"]);
    pulsar.post(&path, actions).await.unwrap();
    let url = format!("{}/{namespace}/shop", pulsar.url());
    let options = options_as(pulsar, &url, Login::Token(pulsar.token_of("app")));
    let granted = async || may_write(&options).await.map_err(|error| error.to_string());
    until("the permissions", granted).await.unwrap();
    options
}

#[tokio::test]
async fn produce_and_consume_permissions_suffice() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let options = limited_role(pulsar, &namespace(pulsar).await).await;
    let found = inspect(&options).await.unwrap();
    assert!(found.policy.is_none() && found.policy_denial.is_some());
    round_trip(&options).await;
    let found = inspect(&options).await.unwrap();
    assert!(found.exists && found.policy_denial.is_some());
    let found = inspect(&superuser(pulsar, &options.topic.to_string())).await;
    assert!(found.unwrap().policy.is_some());
}

#[tokio::test]
async fn the_prefix_starts_the_names_of_our_own_subscriptions() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let namespace = namespace(pulsar).await;
    let mut options = limited_role(pulsar, &namespace).await;
    let mode = format!("/admin/v2/namespaces/{namespace}/subscriptionAuthMode");
    pulsar.post(&mode, "Prefix").await.unwrap();
    let rejected = until("a rejection without the prefix", async || {
        let opened = PulsarLog::open(options.clone()).await;
        opened.err().ok_or_else(|| "the log opens".to_owned())
    });
    let rejected = rejected.await.unwrap().to_string();
    assert!(rejected.contains("prefix"), "{rejected}");

    options.subscription_prefix = Some("app".to_owned());
    may_write(&options).await.unwrap();
    round_trip(&options).await;
    options.consumers = Arc::new(Readers::default());
    let _log = PulsarLog::open(options).await.unwrap();
    let path = format!("/admin/v2/persistent/{namespace}/shop/subscriptions");
    let subscribed = until("the log's own subscription", async || {
        let names = pulsar.get(&path).await.unwrap().to_string();
        let is_listed = names.contains("\"app-pgcapture:log\"");
        is_listed.then_some(()).ok_or(names)
    });
    subscribed.await.unwrap();
}
