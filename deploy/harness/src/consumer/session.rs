//! The test consumer's read and reconnect loop.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Result;
use prost_types::Value;
use tokio::sync::watch;
use tonic::transport::Endpoint;

use super::{MARKER_PREFIX, Message, Received};
use crate::Capture;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before reconnecting. Short compared with a node's startup time.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// The marker counter is process-wide, because several consumers may read from one server.
static MARKS: AtomicU64 = AtomicU64::new(1);

pub(super) fn next_mark() -> u64 {
    MARKS.fetch_add(1, Ordering::Relaxed)
}

/// The nodes to connect to and the subscription to request.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) addresses: Vec<String>,
    pub(super) uri: String,
    pub(super) parameters: Vec<(&'static str, Value)>,
}

/// Reads messages forever, reconnecting to the next address after each failure.
pub(super) async fn read(target: Target, received: Arc<watch::Sender<Received>>) {
    let mut session = 0;
    // `addresses` is not empty, because `open` requires at least one node.
    for address in target.addresses.iter().cycle() {
        session += 1;
        if let Err(error) = read_at(address, &target, session, &received).await {
            let diagnostic = format!("session {session} at {address}: {error:#}");
            received.send_modify(|received| received.last_error = diagnostic);
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Runs one session. Returns only with an error.
async fn read_at(
    address: &str,
    target: &Target,
    session: u32,
    received: &watch::Sender<Received>,
) -> Result<()> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect().await?;
    let mut capture = Capture::open(channel, &target.uri, &target.parameters).await?;
    loop {
        let message = capture.try_next().await?;
        let checkpoint = message.checkpoint.clone();
        let message = Message {
            message,
            session,
            at: Instant::now(),
        };
        let mark = message.mark(MARKER_PREFIX);
        received.send_modify(|received| {
            received.mark = received.mark.max(mark.unwrap_or_default());
            received.messages.push(message);
        });
        capture.send_ack(checkpoint, "", false).await?;
    }
}
