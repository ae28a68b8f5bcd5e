//! Limits the number of connections according to the open-file limit.
//!
//! A share of the descriptors is reserved for the node's own files and its connections to
//! PostgreSQL and to peers, so clients cannot exhaust them. Another share is reserved for
//! handshakes, so peers can connect even when all permits are taken.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::{Stream, stream};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};

/// The node reserves `1 / RESERVE_DIVISOR` of the descriptors, up to [`RESERVED_MAX`]. Handshakes get the same fraction
/// of the rest.
const RESERVE_DIVISOR: u64 = 4;

/// More than enough for the change logs and connections of hundreds of sources.
const RESERVED_MAX: u64 = 4_096;

/// Maximum number of concurrent handshakes.
const HANDSHAKES_MAX: u64 = 4_096;

/// Maximum concurrent metrics and health connections, well above any realistic number of scrapers
/// and probes.
const MONITORING_MAX: u64 = 256;

/// Back-off after an accept error that is not specific to one connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Minimum interval between warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// A pool of connection permits. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Permits {
    free: Arc<Semaphore>,
    all: usize,
    handshakes: usize,
    /// Time of the last warning.
    warned_at: Arc<Mutex<Option<Instant>>>,
}

impl Permits {
    fn new(all: u64, handshakes: u64) -> Self {
        let count = |count: u64| usize::try_from(count).unwrap_or(Semaphore::MAX_PERMITS);
        let all = count(all).clamp(1, Semaphore::MAX_PERMITS);
        Self {
            free: Arc::new(Semaphore::new(all)),
            all,
            handshakes: count(handshakes).max(1),
            warned_at: Arc::default(),
        }
    }

    /// Creates the pool for clients and peers, given an open-file limit of `files`.
    pub(super) fn of(files: u64) -> Self {
        let others = files - (files / RESERVE_DIVISOR).min(RESERVED_MAX);
        let handshakes = (others / RESERVE_DIVISOR).clamp(1, HANDSHAKES_MAX);
        Self::new(others.saturating_sub(handshakes), handshakes)
    }

    /// Creates the pool for metrics and health. It comes out of the node's reserved share, so that
    /// a saturated node can still be monitored.
    pub(super) fn for_monitoring(files: u64) -> Self {
        let few = (files / RESERVE_DIVISOR / RESERVE_DIVISOR / 2).clamp(1, MONITORING_MAX);
        Self::new(few, few)
    }

    /// Maximum number of concurrent handshakes.
    pub(super) const fn handshakes(&self) -> usize {
        self.handshakes
    }

    /// Waits for a permit.
    pub(super) async fn take(&self) -> Option<OwnedSemaphorePermit> {
        if self.free.available_permits() == 0 && self.should_warn() {
            tracing::warn!(
                connections = self.all,
                "reached the connection limit derived from the open-file limit: new connections wait until \
                 one closes; raise the limit (LimitNOFILE of the service, ulimit -n)"
            );
        }
        Arc::clone(&self.free).acquire_owned().await.ok()
    }

    /// Accepts connections from `listener`.
    pub(super) fn accept(&self, listener: TcpListener) -> impl Stream<Item = TcpStream> + use<> {
        stream::unfold((listener, self.clone()), |(listener, permits)| async move {
            let stream = permits.next(&listener).await;
            Some((stream, (listener, permits)))
        })
    }

    async fn next(&self, listener: &TcpListener) -> TcpStream {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    // Not fatal: without `TCP_NODELAY`, responses are only slightly delayed.
                    if let Err(error) = stream.set_nodelay(true) {
                        tracing::debug!(%error, "cannot set TCP_NODELAY on a connection");
                    }
                    return stream;
                }
                // A connection that closed before it was accepted needs no back-off.
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    if self.should_warn() {
                        tracing::warn!(%error, "cannot accept connections; retrying");
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    fn should_warn(&self) -> bool {
        let mut reported = self
            .warned_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let may = reported.is_none_or(|reported| reported.elapsed() >= WARN_INTERVAL);
        if may {
            *reported = Some(Instant::now());
        }
        may
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionReset | Interrupted
    )
}
