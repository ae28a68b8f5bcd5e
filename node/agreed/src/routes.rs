//! Where the log of each source is now: here, on the node that runs its agent, or nowhere.
//!
//! Keeps one [`RoutedLog`] a source while somebody reads it, and a task for each that follows the
//! agreed state: it takes this node's log while the agent runs here, and connects to the owner's
//! otherwise, again and again with back-off. Reads nothing of a log itself.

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

/// Pause after the first connection that failed: an owner that restarts is back within a second.
const CONNECT_FIRST: Duration = Duration::from_millis(10);

/// The longest pause. A new owner ends it at once.
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// The routes of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Routes {
    known: Arc<Known>,
    logs: Arc<Mutex<BTreeMap<String, Weak<RoutedLog>>>>,
}

impl Routes {
    /// Makes the routes; follows none before it is asked for.
    #[must_use]
    pub fn new(known: Known) -> Self {
        Self {
            known: Arc::new(known),
            logs: Arc::default(),
        }
    }

    /// Returns the log of a source, wherever it is. The same one while somebody has it.
    #[must_use]
    pub fn log(&self, source: &str) -> Arc<RoutedLog> {
        // A panic under the lock leaves the map as it was: go on.
        let mut logs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(log) = logs.get(source).and_then(Weak::upgrade) {
            return log;
        }
        logs.retain(|_, log| log.strong_count() > 0);
        let reason = "it is being looked for".to_owned();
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

    /// Returns what this node knows of logs by itself.
    pub(crate) fn logs(&self) -> &Logs {
        &self.known.logs
    }

    /// Returns the log of a source whose agent runs here.
    #[must_use]
    pub fn own_log(&self, source: &str) -> Option<Arc<dyn ChangeLog>> {
        let route = self.known.state.borrow().route(source, &self.known.node);
        let is_here = matches!(route, Route::Here { .. });
        is_here.then(|| self.known.logs.get(source)).flatten()
    }
}

/// Follows the log of one source.
struct Follower {
    known: Arc<Known>,
    source: String,
    state: watch::Receiver<Arc<State>>,
    opened: watch::Receiver<u64>,
    place: watch::Sender<Place>,
}

impl Follower {
    /// The body of the task; it ends with the node's state.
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

    /// Waits until the route is another one; `false` when the node stops.
    async fn moved(&mut self, route: &Route) -> bool {
        let (source, node) = (&self.source, &self.known.node);
        let is_other = |state: &Arc<State>| state.route(source, node) != *route;
        self.state.wait_for(is_other).await.is_ok()
    }

    fn nowhere(&self, reason: String) {
        self.place.send_replace(Place::Nowhere { reason });
    }

    /// Shows this node's log, whenever it is opened, until the route is another one.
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
                // Of a log that was closed its readers know.
                None if shown.is_some() => {}
                None => self.nowhere("its log is not open yet".to_owned()),
            }
            tokio::select! {
                lives = self.moved(route) => return lives,
                changed = opened.changed() => if changed.is_err() {
                    return self.moved(route).await;
                },
            }
        }
    }

    /// Shows the log of another node until the route is another one.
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
            tracing::debug!(source = self.source, node, reason, "lost the way to a log");
            self.nowhere(reason);
            let pause = backoff.next_delay(rand::random());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                lives = self.moved(route) => return lives,
            }
        }
    }
}
