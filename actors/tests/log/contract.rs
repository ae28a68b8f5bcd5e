//! Runs the change log contract checks against every backend.

use pgcapture_actors::log::{
    embedded::{EmbeddedLog, EmbeddedLogOptions},
    memory::{MemoryLog, MemoryLogOptions},
    pulsar::{PulsarLog, PulsarLogOptions},
};

use super::{
    checks::{self, Log},
    files::small_segments,
};

fn memory() -> Option<(Log, ())> {
    Some((MemoryLog::new(MemoryLogOptions::default()), ()))
}

checks::contract!(in_memory, memory());

fn embedded() -> Option<(Log, tempfile::TempDir)> {
    embedded_with(EmbeddedLogOptions {
        segment_bytes: 1 << 20,
        ..EmbeddedLogOptions::default()
    })
}

/// Disables the tail cache, so that all reads go to the files.
fn embedded_from_files() -> Option<(Log, tempfile::TempDir)> {
    embedded_with(EmbeddedLogOptions {
        tail_cache_bytes: 0,
        ..small_segments()
    })
}

fn embedded_with(options: EmbeddedLogOptions) -> Option<(Log, tempfile::TempDir)> {
    let directory = tempfile::tempdir().unwrap();
    let log = EmbeddedLog::open(directory.path(), options).unwrap();
    Some((log, directory))
}

/// Opens a log in a new topic. Returns `None`, with a note in the test output, if Pulsar is
/// unavailable.
async fn pulsar(tail_cache_bytes: usize) -> Option<(Log, ())> {
    let pulsar = pgcapture_harness::Pulsar::shared().await.unwrap()?;
    let topic = pulsar.topic(&format!("contract-{:016x}", rand::random::<u64>()));
    let options = PulsarLogOptions {
        tail_cache_bytes,
        ..PulsarLogOptions::new(topic.parse().unwrap(), "pgcapture/test")
    };
    Some((PulsarLog::open(options).await.unwrap(), ()))
}

checks::contract!(in_a_topic, pulsar(1 << 20).await);
// Without the tail cache, all reads go to the topic.
checks::contract!(in_a_topic_without_cache, pulsar(0).await);

checks::contract!(in_segments, embedded());
checks::contract!(in_segments_without_cache, embedded_from_files());
