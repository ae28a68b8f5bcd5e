//! A log in a topic, on a real Apache Pulsar: what the contract of a log does not say.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that cannot go on has failed"
)]

#[path = "../log/rows.rs"]
mod rows;

mod bookie;
mod faults;
mod foreign;
mod kept;
mod logins;
mod sizes;
mod taken_over;

use std::sync::Arc;

use pgcapture_actors::log::{
    ChangeLog, LogHealth, Start,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::checkpoint::Checkpoint;
use pgcapture_world::Pulsar;

use self::rows::read_durable;

/// What the producers of a cluster are called.
const OWNER: &str = "pgcapture/test/shop";

/// A name that no other test has.
fn name() -> String {
    format!("t-{:016x}", rand::random::<u64>())
}

fn options(url: &str) -> PulsarLogOptions {
    PulsarLogOptions::new(url.parse().unwrap(), OWNER)
}

/// Opens a log as another process would: it knows only what the topic says.
async fn open(url: &str) -> Arc<PulsarLog> {
    PulsarLog::open(options(url)).await.unwrap()
}

async fn read(log: &dyn ChangeLog, start: Start) -> Vec<Checkpoint> {
    let mut reader = log.open_reader(start).await.unwrap();
    read_durable(&mut reader).await
}

/// The broker of all tests that break nothing.
async fn shared() -> Option<&'static Pulsar> {
    Pulsar::shared().await.unwrap()
}
