//! Benchmark worker for many subscriptions: opens a session for each, acknowledges one change, and
//! keeps some sessions open.
//!
//! Runs in a separate process. Sessions are spread round-robin across the nodes, like consumers
//! behind a load balancer.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tonic::transport::Channel;

use super::{
    child::{self, Child},
    consumer::Selection,
    frames::{self, Stream},
};

/// The `kind` of this child process's task.
pub(super) const KIND: &str = "hold";

/// Streams per connection. gRPC servers and proxies commonly allow 100 to 250.
const STREAMS_PER_CONNECTION: usize = 200;

/// Delay before reopening a session.
const OPEN_PAUSE: Duration = Duration::from_millis(200);

/// Parameters of the worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HoldSpec {
    /// Addresses of the nodes.
    pub(super) nodes: Vec<String>,
    pub(super) uris: Vec<String>,
    /// Number of sessions opened concurrently.
    pub(super) at_once: usize,
    /// Attempts to open a session before the benchmark fails.
    pub(super) tries: u32,
    /// Number of sessions to keep open. `None` keeps all of them and never reads from them.
    pub(super) kept: Option<usize>,
}

impl HoldSpec {
    /// Starts the process and waits until all sessions are open. Returns the elapsed seconds.
    ///
    /// The child's next response is the number of sessions that acknowledged a change. By then only
    /// the kept sessions are open.
    pub(super) async fn start(&self) -> anyhow::Result<(Child, f64)> {
        let mut child = Child::start(KIND, serde_json::to_value(self)?).await?;
        let seconds = child.response().await?;
        Ok((child, seconds))
    }
}

/// Entry point of the worker process. The kept sessions stay open until it exits.
pub(super) async fn run(order: &HoldSpec) -> anyhow::Result<()> {
    let (started, total) = (Instant::now(), order.uris.len());
    let mut consumers = Vec::new();
    let nodes = order.nodes.iter().cycle();
    for (node, uris) in nodes.zip(order.uris.chunks(STREAMS_PER_CONNECTION)) {
        let channel = frames::connect(node).await?;
        consumers.extend(uris.iter().map(|uri| Consumer {
            channel: channel.clone(),
            uri,
            tries: order.tries,
        }));
    }
    let opened = stream::iter(consumers.iter().map(Consumer::open)).buffered(order.at_once);
    let streams: Vec<Stream> = opened.try_collect().await?;
    child::respond(&started.elapsed().as_secs_f64())?;
    let Some(kept) = order.kept else {
        child::parent_ended().await?;
        drop(streams);
        return Ok(());
    };
    let reads = consumers.iter().zip(streams);
    let reads = reads.map(|(consumer, stream)| consumer.one_change(stream));
    let read = stream::iter(reads).buffered(total.max(1));
    let streams: Vec<Stream> = read.try_collect().await?;
    let numbered = streams.into_iter().enumerate();
    let held: Vec<_> = numbered
        .filter(|(number, _)| is_kept(*number, kept, total))
        .collect();
    child::respond(&total)?;
    child::parent_ended().await?;
    drop(held);
    Ok(())
}

/// Spreads the kept sessions evenly, so that every node and every source has some.
const fn is_kept(number: usize, kept: usize, all: usize) -> bool {
    (number + 1) * kept / all > number * kept / all
}

/// A consumer of one subscription.
#[derive(Debug)]
struct Consumer<'a> {
    channel: Channel,
    uri: &'a str,
    tries: u32,
}

impl Consumer<'_> {
    async fn open(&self) -> anyhow::Result<Stream> {
        let init = frames::init(self.uri, Selection::Log.parameters());
        let opened = Stream::open(self.channel.clone(), &init).await;
        opened.with_context(|| format!("open {}", self.uri))
    }

    /// Receives and acknowledges one change. On an overloaded machine the nodes can lose their
    /// leader and close sessions, so this reconnects a limited number of times.
    async fn one_change(&self, mut stream: Stream) -> anyhow::Result<Stream> {
        let mut tries = 1;
        loop {
            match one_change(&mut stream).await {
                Ok(()) => return Ok(stream),
                Err(error) if tries >= self.tries => return Err(error),
                Err(_) => sleep(OPEN_PAUSE).await,
            }
            tries += 1;
            stream = self.open().await?;
        }
    }
}

async fn one_change(stream: &mut Stream) -> anyhow::Result<()> {
    let message = stream.message().await?;
    stream.acknowledge(frames::parse_message(&message)?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requested_number_of_sessions_is_kept_open() {
        for (kept, all) in [(0, 10), (3, 10), (5, 10), (10, 10), (0, 0)] {
            let held = (0..all).filter(|number| is_kept(*number, kept, all));
            assert_eq!(held.count(), kept, "{kept} of {all}");
        }
    }
}
