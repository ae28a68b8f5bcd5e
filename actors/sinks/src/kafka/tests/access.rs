//! TLS, SASL and ACLs.

use pgcapture_engine::sink::settings::Format;
use pgcapture_harness::targets::kafka::{Identity, Kafka, LIMITED_USER, USER};

use super::fixture::{
    assert_error, assert_ids, connector, inserts, open, sasl_target, try_open, with_secret,
};
use crate::{
    sink::Target,
    testing::{self, orders},
};

fn mutual_tls_target(kafka: &Kafka, prefix: &str, identity: &Identity) -> Target {
    let target = testing::target(&kafka.mutual_tls_url(prefix), Format::Json, &[]);
    let target = with_secret(target, "tls_ca", &kafka.broker.certificate);
    let target = with_secret(target, "tls_cert", &identity.certificate);
    with_secret(target, "tls_key", &identity.key)
}

pub(super) async fn the_right_credentials_work(kafka: &Kafka) {
    let targets = [
        sasl_target(kafka, USER, "secure", "plain"),
        sasl_target(kafka, USER, "secure", "scram-sha-256"),
        sasl_target(kafka, USER, "secure", "scram-sha-512"),
        mutual_tls_target(kafka, "secure", &kafka.client),
    ];
    for (id, target) in (1..).zip(&targets) {
        let mut opened = open(target).await;
        opened.sink.write(&inserts(id..=id)).await.unwrap();
    }
    assert_ids(kafka, "secure", 1..=4).await;
}

pub(super) async fn wrong_credentials_are_reported_with_their_cause(kafka: &Kafka) {
    let right = |mechanism| sasl_target(kafka, USER, "denied", mechanism);
    let wrong_password = |mechanism| with_secret(right(mechanism), "password", "wrong");
    let wrong_ca = with_secret(right("plain"), "tls_ca", &kafka.client.certificate);
    let mut system_cas = right("plain");
    system_cas.secrets.0.remove("tls_ca");
    let mut wrong_host = right("plain");
    wrong_host.url.set_host(Some("localhost")).unwrap();
    let unknown_client = mutual_tls_target(kafka, "denied", &kafka.broker);
    let wrong_key = with_secret(unknown_client.clone(), "tls_key", &kafka.client.key);
    for (target, cause) in [
        (wrong_password("plain"), "Invalid username or password"),
        (wrong_password("scram-sha-512"), "invalid credentials"),
        (wrong_ca, "certificate verify failed"),
        (system_cas, "certificate verify failed"),
        (wrong_host, "certificate verify failed"),
        (unknown_client, "certificate"),
        (wrong_key, "key"),
    ] {
        assert_error(try_open(&target).await, "PGC-K06", cause);
    }
    let plaintext = testing::target(&kafka.url("denied"), Format::Json, &[("tls", "true")]);
    assert_error(try_open(&plaintext).await, "PGC-K05", "tls=false");
}

pub(super) async fn a_missing_acl_is_reported_with_its_resource(kafka: &Kafka) {
    let target = sasl_target(kafka, LIMITED_USER, "acl", "plain");
    let checked = connector(&target).check(&[orders()]).await;
    assert_error(checked, "PGC-K06", "topic acl-pgcapture-position");

    let operations = ["CREATE", "READ", "WRITE"];
    kafka.allow("TOPIC", "acl-", &operations).await.unwrap();
    let opened = try_open(&target).await;
    assert_error(opened, "PGC-K06", "transactional ID acl-pgcapture");

    let allowed = kafka.allow("TRANSACTIONAL_ID", "acl", &["WRITE"]);
    allowed.await.unwrap();
    kafka
        .allow("TOPIC", "acl.", &["CREATE", "DESCRIBE"])
        .await
        .unwrap();
    let written = open(&target).await.sink.write(&inserts(1..=1)).await;
    assert_error(written, "PGC-K06", "acl.public.orders");
}
