//! Change log routing: tracks whether each source's change log is on this node, on the node that
//! runs its agent, or unavailable.
//!
//! Keeps one [`RoutedLog`] per source while the source has readers, each with a task that watches
//! the cluster state. The task uses the local change log while the agent runs on this node.
//! Otherwise it connects to the owner, retrying with back-off. This module never reads a change log
//! itself.

mod holders;
mod known;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use pgcapture_actors::{
    log::{
        ChangeLog,
        routed::{Place, RoutedLog, Site},
    },
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{
    backoff::Backoff,
    checkpoint::Epoch,
    cluster::{Route, State},
};
use pgcapture_proto::peer::v1::LogName;
use tokio::sync::watch;

pub use self::known::Known;
use self::{holders::SourceHolders, known::connect};
use crate::{logs::Logs, peer_log::RemoteLog};

/// The initial back-off after a failed connection. An owner that restarts is back within a second.
const CONNECT_FIRST: Duration = Duration::from_millis(10);

/// The maximum back-off. A change of owner interrupts the wait.
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// A node's routes to the change logs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Routes {
    known: Arc<Known>,
    logs: Arc<Mutex<BTreeMap<String, Weak<RoutedLog>>>>,
}

impl Routes {
    /// Creates an empty set. A route is tracked only once it is requested.
    #[must_use]
    pub fn new(known: Known) -> Self {
        Self {
            known: Arc::new(known),
            logs: Arc::default(),
        }
    }

    /// Returns a source's change log, wherever it is. Callers get the same instance as long as any
    /// of them holds it.
    #[must_use]
    pub fn log(&self, source: &str) -> Arc<RoutedLog> {
        // Ignore lock poisoning, because a panic leaves the map consistent.
        let mut logs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(log) = logs.get(source).and_then(Weak::upgrade) {
            return log;
        }
        logs.retain(|_, log| log.strong_count() > 0);
        let reason = "the change log is still being located".to_owned();
        let (place, places) = watch::channel(Place::Nowhere { reason });
        let follower = Follower {
            known: Arc::clone(&self.known),
            source: source.to_owned(),
            state: self.known.state.clone(),
            opened: self.known.logs.changes(),
            place,
        };
        let keeper = spawn(TaskKind::LogRoute, source, follower.run());
        let holders = SourceHolders {
            known: Arc::clone(&self.known),
            source: source.to_owned(),
        };
        let log = RoutedLog::start(source, places, keeper, Some(Arc::new(holders)));
        logs.insert(source.to_owned(), Arc::downgrade(&log));
        log
    }

    /// Returns the registry of this node's own change logs.
    pub(crate) fn logs(&self) -> &Logs {
        &self.known.logs
    }

    /// Returns a source's change log if its agent runs on this node.
    #[must_use]
    pub fn own_log(&self, source: &str) -> Option<Arc<dyn ChangeLog>> {
        let route = self.known.state.borrow().route(source, &self.known.node);
        let is_here = matches!(route, Route::Here { .. });
        is_here.then(|| self.known.logs.get(source)).flatten()
    }
}

/// Tracks the location of one source's change log.
struct Follower {
    known: Arc<Known>,
    source: String,
    state: watch::Receiver<Arc<State>>,
    opened: watch::Receiver<u64>,
    place: watch::Sender<Place>,
}

impl Follower {
    /// The tracking task. Ends when the cluster state channel closes.
    async fn run(mut self) {
        loop {
            let route = self.route();
            let lives = match &route {
                Route::Here { epoch } => self.here(&route, *epoch).await,
                Route::There {
                    node,
                    address,
                    epoch,
                } => self.there(&route, (node, address), *epoch).await,
                Route::Nobody { .. } => {
                    self.nowhere("no node runs the source".to_owned());
                    self.moved(&route).await
                }
                Route::Unknown => {
                    self.place.send_replace(Place::Gone);
                    self.moved(&route).await
                }
            };
            if !lives {
                return;
            }
        }
    }

    fn route(&self) -> Route {
        let state = self.known.state.borrow();
        state.route(&self.source, &self.known.node)
    }

    /// Waits until the route changes. Returns `false` if the node is shutting down.
    async fn moved(&mut self, route: &Route) -> bool {
        let (source, node) = (&self.source, &self.known.node);
        let is_other = |state: &Arc<State>| state.route(source, node) != *route;
        self.state.wait_for(is_other).await.is_ok()
    }

    fn nowhere(&self, reason: String) {
        self.place.send_replace(Place::Nowhere { reason });
    }

    /// Publishes the local change log each time it is opened, until the route changes.
    async fn here(&mut self, route: &Route, epoch: Epoch) -> bool {
        let mut shown: Option<Arc<dyn ChangeLog>> = None;
        let mut opened = self.opened.clone();
        loop {
            opened.borrow_and_update();
            let place = self.state.borrow().log_place(&self.source).clone();
            match self.known.logs.get_at(&self.source, &place) {
                Some(log) if shown.as_ref().is_some_and(|shown| Arc::ptr_eq(shown, &log)) => {}
                Some(log) => {
                    shown = Some(Arc::clone(&log));
                    self.place.send_replace(Place::At(Site {
                        log,
                        epoch,
                        is_here: true,
                    }));
                }
                // The change log was closed, and its readers already know that.
                None if shown.is_some() => {}
                None => self.nowhere("the source's change log is not open yet".to_owned()),
            }
            tokio::select! {
                lives = self.moved(route) => return lives,
                changed = opened.changed() => if changed.is_err() {
                    return self.moved(route).await;
                },
            }
        }
    }

    /// Publishes another node's change log, reconnecting as needed, until the route changes.
    async fn there(&mut self, route: &Route, (node, address): (&str, &str), epoch: Epoch) -> bool {
        let mut backoff = Backoff::new(CONNECT_FIRST, CONNECT_MAX);
        loop {
            let known = Arc::clone(&self.known);
            let name = LogName {
                cluster: known.cluster.clone(),
                source: self.source.clone(),
                epoch: epoch.0,
                held: false,
            };
            let connected = tokio::select! {
                connected = connect(&known.peers, (node, address), name) => connected,
                lives = self.moved(route) => return lives,
            };
            let reason = match connected {
                Ok(log) => {
                    backoff.reset();
                    self.place.send_replace(Place::At(Site {
                        log: Arc::<RemoteLog>::clone(&log),
                        epoch,
                        is_here: false,
                    }));
                    tokio::select! {
                        reason = log.ended() => reason,
                        lives = self.moved(route) => return lives,
                    }
                }
                Err(error) => error.to_string(),
            };
            tracing::debug!(
                source = self.source,
                node,
                reason,
                "lost the connection to a remote change log"
            );
            self.nowhere(reason);
            let pause = backoff.next_delay(rand::random());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                lives = self.moved(route) => return lives,
            }
        }
    }
}
