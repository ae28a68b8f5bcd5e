//! Tests that preflight checks change nothing on the broker, under every setting of automatic topic
//! creation.

use pgcapture_actors::log::pulsar::{Login, PulsarLogOptions, inspect, may_write};
use pgcapture_harness::{Pulsar, until};
use serde_json::{Value, json};

use super::broker::{name, namespace, options_as, round_trip, secured};

/// Creates a namespace with this `autoTopicCreation` policy.
async fn namespace_with(pulsar: &Pulsar, policy: &Value) -> String {
    let namespace = format!("public/{}", name());
    let policies = json!({
        "autoTopicCreationOverride": policy,
        "retention_policies": {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1},
    });
    let path = format!("/admin/v2/namespaces/{namespace}");
    pulsar.put(&path, policies).await.unwrap();
    namespace
}

fn options(pulsar: &Pulsar, service: &str, namespace: &str) -> PulsarLogOptions {
    let url = format!("{service}/{namespace}/shop");
    options_as(pulsar, &url, Login::Token(pulsar.token()))
}

/// Lists the partitioned and non-partitioned topics, without those that the broker creates for itself.
async fn topics(pulsar: &Pulsar, namespace: &str) -> Vec<String> {
    let mut topics = Vec::new();
    for kind in ["", "/partitioned"] {
        let path = format!("/admin/v2/persistent/{namespace}{kind}");
        let listed = pulsar.get(&path).await.unwrap();
        topics.extend(serde_json::from_value::<Vec<String>>(listed).unwrap());
    }
    topics.retain(|topic| !topic.contains("/__"));
    topics.sort();
    topics
}

fn services(pulsar: &Pulsar) -> [String; 3] {
    let proxy = pulsar.proxy_url("pulsar").unwrap();
    [pulsar.url(), proxy, pulsar.admin()]
}

#[tokio::test]
async fn a_check_creates_no_topic_and_a_log_creates_one_without_partitions() {
    let Some(pulsar) = secured().await else {
        return;
    };
    for policy in [
        json!({"allowAutoTopicCreation": true, "topicType": "non-partitioned"}),
        json!({"allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": 2}),
    ] {
        let namespace = namespace_with(pulsar, &policy).await;
        for service in services(pulsar) {
            let options = options(pulsar, &service, &namespace);
            assert!(
                !inspect(&options).await.unwrap().exists,
                "{service} {policy}"
            );
            may_write(&options).await.unwrap();
            assert_eq!(topics(pulsar, &namespace).await, [""; 0], "{policy}");
        }
        let options = options(pulsar, &pulsar.url(), &namespace);
        round_trip(&options).await;
        let created = topics(pulsar, &namespace).await;
        let topic = options.topic.full_name();
        assert_eq!(
            created,
            [topic.clone(), topic + "-pgcapture-state"],
            "{policy}"
        );
    }
}

#[tokio::test]
async fn a_check_reports_a_missing_namespace_and_a_partitioned_topic() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let namespace = namespace(pulsar).await;
    let path = format!("/admin/v2/persistent/{namespace}/shop/partitions");
    pulsar.put(&path, 2).await.unwrap();
    for service in services(pulsar) {
        let partitioned = inspect(&options(pulsar, &service, &namespace)).await;
        let error = partitioned.unwrap_err();
        assert_eq!(error.error_code().code, "PGC-P03", "{service}: {error}");
        let missing = inspect(&options(pulsar, &service, "public/missing")).await;
        let error = missing.unwrap_err().to_string();
        assert!(
            error.to_lowercase().contains("namespace"),
            "{service}: {error}"
        );
    }
}

#[tokio::test]
async fn the_trial_producer_leaves_an_existing_topic_unchanged() {
    let Some(pulsar) = secured().await else {
        return;
    };
    let namespace = namespace_with(pulsar, &json!({"allowAutoTopicCreation": false})).await;
    let path = format!("/admin/v2/persistent/{namespace}/shop");
    pulsar.put(&path, json!({})).await.unwrap();
    for service in services(pulsar) {
        let options = options(pulsar, &service, &namespace);
        assert!(inspect(&options).await.unwrap().exists);
        may_write(&options).await.unwrap();
    }
    let stats = until("the readers to disconnect", async || {
        let stats = pulsar.get(&format!("{path}/stats")).await.unwrap();
        let is_idle = stats["subscriptions"] == json!({});
        is_idle.then(|| stats.clone()).ok_or(stats.to_string())
    });
    // The broker stores an epoch with a topic's first exclusive producer.
    assert_eq!(stats.await.unwrap()["topicEpoch"], Value::Null);
}
