//! Change log routing: tracks whether each source's change log is on this node, on the node that
//! runs its agent, or unavailable.
//!
//! Keeps one [`RoutedLog`] per source while the source has readers, each with a task that watches
//! the cluster state. The task uses the local change log while the agent runs on this node.
//! Otherwise it connects to the owner, retrying with back-off. This module never reads a change log
//! itself.

mod context;
mod holders;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use pgcapture_actors::{
    log::{
        ChangeLog,
        routed::{RouteState, RoutedLog, Site},
    },
    memory::MemoryBudget,
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{
    backoff::Backoff,
    checkpoint::Epoch,
    cluster::{Route, State},
};
use pgcapture_proto::peer::v1::LogName;
use tokio::sync::watch;

pub use self::context::RouteContext;
use self::{context::connect, holders::SourceHolders};
use crate::{logs::Logs, peer_log::RemoteLog};

/// The initial back-off after a failed connection. An owner that restarts is back within a second.
const CONNECT_BACKOFF_MIN: Duration = Duration::from_millis(10);

/// The maximum back-off. A change of owner interrupts the wait.
const CONNECT_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A node's routes to the change logs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Routes {
    context: Arc<RouteContext>,
    logs: Arc<Mutex<BTreeMap<String, Weak<RoutedLog>>>>,
}

impl Routes {
    /// Creates an empty set. A route is tracked only once it is requested.
    #[must_use]
    pub fn new(known: RouteContext) -> Self {
        Self {
            context: Arc::new(known),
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
        let (location, locations) = watch::channel(RouteState::Unavailable { reason });
        let follower = RouteTracker {
            context: Arc::clone(&self.context),
            source: source.to_owned(),
            state: self.context.state.clone(),
            opened: self.context.logs.changes(),
            location,
        };
        let tracker_task = spawn(TaskKind::LogRoute, source, follower.run());
        let holders = SourceHolders {
            context: Arc::clone(&self.context),
            source: source.to_owned(),
            fetches: Mutex::default(),
        };
        let log = RoutedLog::start(source, locations, tracker_task, Some(Arc::new(holders)));
        logs.insert(source.to_owned(), Arc::downgrade(&log));
        log
    }

    /// Returns this node's memory budget.
    #[must_use]
    pub fn memory(&self) -> &MemoryBudget {
        self.context.logs.memory()
    }

    /// Returns the registry of this node's own change logs.
    #[must_use]
    pub fn logs(&self) -> &Logs {
        &self.context.logs
    }

    /// Returns a source's change log if its agent runs on this node.
    #[must_use]
    pub fn own_log(&self, source: &str) -> Option<Arc<dyn ChangeLog>> {
        let route = self
            .context
            .state
            .borrow()
            .route(source, &self.context.node);
        let is_here = matches!(route, Route::Local { .. });
        is_here.then(|| self.context.logs.get(source)).flatten()
    }
}

/// Tracks the location of one source's change log.
struct RouteTracker {
    context: Arc<RouteContext>,
    source: String,
    state: watch::Receiver<Arc<State>>,
    opened: watch::Receiver<u64>,
    location: watch::Sender<RouteState>,
}

impl RouteTracker {
    /// The tracking task. Ends when the cluster state channel closes.
    async fn run(mut self) {
        loop {
            let route = self.route();
            let liveness = match &route {
                Route::Local { epoch } => self.serve_local(&route, *epoch).await,
                Route::Remote {
                    node,
                    address,
                    epoch,
                } => self.serve_remote(&route, node, address, *epoch).await,
                Route::Unassigned { .. } => {
                    self.set_unavailable("no node runs the source".to_owned());
                    self.route_changed(&route).await
                }
                Route::Unknown => {
                    self.location.send_replace(RouteState::Removed);
                    self.route_changed(&route).await
                }
            };
            if !liveness {
                return;
            }
        }
    }

    fn route(&self) -> Route {
        let state = self.context.state.borrow();
        state.route(&self.source, &self.context.node)
    }

    /// Waits until the route changes. Returns `false` if the node is shutting down.
    async fn route_changed(&mut self, route: &Route) -> bool {
        let (source, node) = (&self.source, &self.context.node);
        let is_other = |state: &Arc<State>| state.route(source, node) != *route;
        self.state.wait_for(is_other).await.is_ok()
    }

    fn set_unavailable(&self, reason: String) {
        self.location
            .send_replace(RouteState::Unavailable { reason });
    }

    /// Publishes the local change log each time it is opened, until the route changes.
    async fn serve_local(&mut self, route: &Route, epoch: Epoch) -> bool {
        let mut published: Option<Arc<dyn ChangeLog>> = None;
        let mut opened = self.opened.clone();
        loop {
            opened.borrow_and_update();
            let backend = self.state.borrow().log_backend(&self.source).clone();
            match self.context.logs.get_at(&self.source, &backend) {
                Some(log)
                    if published
                        .as_ref()
                        .is_some_and(|published| Arc::ptr_eq(published, &log)) => {}
                Some(log) => {
                    published = Some(Arc::clone(&log));
                    self.location.send_replace(RouteState::At(Site {
                        log,
                        epoch,
                        is_local: true,
                    }));
                }
                // The change log was closed, and its readers already know that.
                None if published.is_some() => {}
                None => self.set_unavailable("the source's change log is not open yet".to_owned()),
            }
            tokio::select! {
                is_running = self.route_changed(route) => return is_running,
                changed = opened.changed() => if changed.is_err() {
                    return self.route_changed(route).await;
                },
            }
        }
    }

    /// Publishes another node's change log, reconnecting as needed, until the route changes.
    async fn serve_remote(
        &mut self,
        route: &Route,
        node: &str,
        address: &str,
        epoch: Epoch,
    ) -> bool {
        let mut backoff = Backoff::new(CONNECT_BACKOFF_MIN, CONNECT_BACKOFF_MAX);
        loop {
            let known = Arc::clone(&self.context);
            let name = LogName {
                cluster: known.cluster.clone(),
                source: self.source.clone(),
                epoch: epoch.0,
                held: false,
            };
            let connected = tokio::select! {
                connected = connect(&known.peers, node, address, name, Arc::default()) => connected,
                is_running = self.route_changed(route) => return is_running,
            };
            let reason = match connected {
                Ok(log) => {
                    backoff.reset();
                    self.location.send_replace(RouteState::At(Site {
                        log: Arc::<RemoteLog>::clone(&log),
                        epoch,
                        is_local: false,
                    }));
                    tokio::select! {
                        reason = log.ended() => reason,
                        is_running = self.route_changed(route) => return is_running,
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
            self.set_unavailable(reason);
            let pause = backoff.next_delay(rand::random());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                is_running = self.route_changed(route) => return is_running,
            }
        }
    }
}
