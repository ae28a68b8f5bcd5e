//! The shared broker, and logs in its topics.

use std::sync::Arc;

use pgcapture_actors::log::{
    Start,
    embedded::Consumers,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::checkpoint::Checkpoint;
use pgcapture_world::{Pulsar, until};
use serde_json::Value;

use crate::log::rows::read;

/// What the producers of a cluster are called.
pub(crate) const OWNER: &str = "pgcapture/test/shop";

/// A name that no other test has.
pub(crate) fn name() -> String {
    format!("t-{:016x}", rand::random::<u64>())
}

/// Creates a namespace whose policies a test may change.
pub(crate) async fn namespace(pulsar: &Pulsar) -> String {
    let space = format!("public/{}", name());
    let path = format!("/admin/v2/namespaces/{space}");
    pulsar.put(&path, serde_json::json!({})).await.unwrap();
    space
}

/// Returns the codes of a log's warnings.
pub(crate) fn warnings_of(log: &PulsarLog) -> Vec<&'static str> {
    log.warnings().iter().map(|(it, _)| it.code).collect()
}

pub(crate) fn options(url: &str) -> PulsarLogOptions {
    PulsarLogOptions::new(url.parse().unwrap(), OWNER)
}

/// Opens a log as another process would: it knows only what the topic says.
pub(crate) async fn open(url: &str) -> Arc<PulsarLog> {
    PulsarLog::open(options(url)).await.unwrap()
}

/// The broker of all tests that break nothing.
pub(crate) async fn shared() -> Option<&'static Pulsar> {
    Pulsar::shared().await.unwrap()
}

/// Opens a log whose topic is kept for these consumers.
pub(crate) async fn open_for(url: &str, consumers: Arc<dyn Consumers>) -> Arc<PulsarLog> {
    let options = PulsarLogOptions {
        consumers,
        ..options(url)
    };
    PulsarLog::open(options).await.unwrap()
}

/// Opens a log that another process writes.
pub(crate) async fn follow(url: &str) -> Arc<PulsarLog> {
    let options = PulsarLogOptions {
        is_followed: true,
        ..options(url)
    };
    PulsarLog::open(options).await.unwrap()
}

/// Everything that another process finds in a topic.
pub(crate) async fn stored(url: &str) -> Vec<Checkpoint> {
    read(&*open(url).await, Start::Earliest).await
}

/// Waits until what the broker tells of a topic on a page, such as `stats`, is as wanted.
pub(crate) async fn until_shown(
    pulsar: &Pulsar,
    topic: &str,
    page: &str,
    is_wanted: impl Fn(&Value) -> bool,
) {
    let path = format!("/admin/v2/persistent/public/default/{topic}/{page}");
    let look = async || {
        let shown = pulsar.get(&path).await.map_err(|error| error.to_string())?;
        is_wanted(&shown).then_some(()).ok_or(shown.to_string())
    };
    until(&path, look).await.unwrap();
}
