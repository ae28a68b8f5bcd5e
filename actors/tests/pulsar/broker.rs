//! Test helpers for the shared Pulsar broker and for change logs in its topics.

use std::sync::{Arc, Mutex, PoisonError};

use pgcapture_actors::log::{
    ChangeLog as _, Start,
    embedded::Consumers,
    pulsar::{Access, AccessSource, Login, PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::checkpoint::{Checkpoint, Epoch};
use pgcapture_harness::{Pulsar, until};
use serde_json::{Value, json};

use crate::log::rows::{append_all, checkpoints, read};

/// Base name of the test cluster's producers.
pub(crate) const OWNER: &str = "pgcapture/test/shop";

/// Returns a unique name.
pub(crate) fn name() -> String {
    format!("t-{:016x}", rand::random::<u64>())
}

/// Returns the codes of a log's warnings.
pub(crate) fn warnings_of(log: &PulsarLog) -> Vec<&'static str> {
    log.warnings().iter().map(|(it, _)| it.code).collect()
}

pub(crate) fn options(url: &str) -> PulsarLogOptions {
    PulsarLogOptions::new(url.parse().unwrap(), OWNER)
}

/// Opens a log as a separate process would, with no state except what the topic holds.
pub(crate) async fn open(url: &str) -> Arc<PulsarLog> {
    PulsarLog::open(options(url)).await.unwrap()
}

/// Returns the broker shared by all tests that inject no faults.
pub(crate) async fn shared() -> Option<&'static Pulsar> {
    Pulsar::shared().await.unwrap()
}

/// The cluster with two brokers, a proxy, TLS and authentication.
pub(crate) async fn secured() -> Option<&'static Pulsar> {
    Pulsar::shared_secured().await.unwrap()
}

/// A node's configuration that a test can change.
#[derive(Debug, Default)]
pub(crate) struct MutableAccess(Mutex<Access>);

impl MutableAccess {
    pub(crate) fn new(access: Access) -> Arc<Self> {
        Arc::new(Self(Mutex::new(access)))
    }

    pub(crate) fn set_token(&self, token: String) {
        self.0.lock().unwrap().login = Login::Token(token);
    }
}

impl AccessSource for MutableAccess {
    fn access(&self) -> Result<Access, String> {
        let access = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(access.clone())
    }
}

/// Returns options that trust the cluster's certificate and know its admin API.
pub(crate) fn options_as(pulsar: &Pulsar, url: &str, login: Login) -> PulsarLogOptions {
    let access = MutableAccess::new(Access {
        login,
        ca_file: Some(pulsar.certificate()),
        certificate: None,
        admin: Some(pulsar.admin()),
    });
    PulsarLogOptions {
        access,
        ..options(url)
    }
}

/// Creates a namespace with unlimited retention and returns `TENANT/NAMESPACE`.
pub(crate) async fn namespace(pulsar: &Pulsar) -> String {
    let namespace = format!("public/{}", name());
    let path = format!("/admin/v2/namespaces/{namespace}");
    pulsar.put(&path, json!({})).await.unwrap();
    pulsar.keep_everything(&namespace).await.unwrap();
    namespace
}

/// Writes to an empty topic, then reads the entries from the broker with a second log.
pub(crate) async fn round_trip(options: &PulsarLogOptions) {
    let topic = &options.topic;
    let open = async || {
        let opened = PulsarLog::open(options.clone()).await;
        opened.unwrap_or_else(|error| panic!("{topic}: {error}"))
    };
    let log = open().await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 1).await;
    let stored = read(&*open().await, Start::Earliest).await;
    assert_eq!(stored, checkpoints(1..=3, 1), "{topic}");
}

/// Opens a log whose topic retains entries for `consumers`.
pub(crate) async fn open_for(url: &str, consumers: Arc<dyn Consumers>) -> Arc<PulsarLog> {
    let options = PulsarLogOptions {
        consumers,
        ..options(url)
    };
    PulsarLog::open(options).await.unwrap()
}

/// Opens a log that follows a topic written by another process.
pub(crate) async fn follow(url: &str) -> Arc<PulsarLog> {
    let options = PulsarLogOptions {
        is_followed: true,
        ..options(url)
    };
    PulsarLog::open(options).await.unwrap()
}

/// Returns all checkpoints that a newly opened log reads from the topic.
pub(crate) async fn stored(url: &str) -> Vec<Checkpoint> {
    read(&*open(url).await, Start::Earliest).await
}

/// Polls a topic's admin endpoint, such as `stats`, until `is_wanted` accepts the response.
pub(crate) async fn wait_for_stats(
    pulsar: &Pulsar,
    topic: &str,
    page: &str,
    is_wanted: impl Fn(&Value) -> bool,
) {
    let path = format!("/admin/v2/persistent/public/default/{topic}/{page}");
    let probe = async || {
        let response = pulsar.get(&path).await.map_err(|error| error.to_string())?;
        is_wanted(&response)
            .then_some(())
            .ok_or(response.to_string())
    };
    until(&path, probe).await.unwrap();
}
