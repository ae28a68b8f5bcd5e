//! Maps a client's uri to `stream[/consumer]`, first through the configured aliases and then
//! through the resolver.
//!
//! A stream that the configuration or the resolver declares is never reported as unknown. A call
//! waits briefly for its source to be added and then fails with `UNAVAILABLE`, because consumers
//! give up on `NOT_FOUND`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_actors::consensus::Consensus;
use pgcapture_cluster::resolver::{subscription_of, uri_of};
use pgcapture_config::{
    config::{Config, ReplicaSection, SourceSection},
    units::Span,
};
use pgcapture_engine::{
    cluster::{DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, State, check_name},
    codes,
    delivery::uris::Uris,
};
use tokio::time::{sleep, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Status;

use super::{
    auth::{check_uri, roles::Streams},
    coded,
};
use crate::{
    replicas::Replicas,
    resolver::{DumpSource, Route, SourceResolver, with_timeout},
    sources::Sources,
};

/// How long a call waits for the source of its stream.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Maximum number of concurrent stream setups for the resolver.
const SETUPS_MAX: usize = 32;

/// After this delay, the next call retries a failed setup.
const SETUP_PAUSE: Duration = Duration::from_secs(2);

/// Resolves uris. The default has no aliases and no resolver.
#[derive(Debug, Default)]
pub struct UriRouter {
    aliases: Uris,
    /// Configured streams whose sources have not been added yet.
    pending: Mutex<BTreeSet<String>>,
    resolver: Option<Arc<dyn SourceResolver>>,
    node: Option<Arc<Registry>>,
}

/// Adds the sources and replicas that a resolver asks for.
#[derive(Debug)]
pub(crate) struct Registry {
    consensus: Arc<dyn Consensus>,
    sources: Arc<Sources>,
    pub(crate) replicas: Arc<Replicas>,
    /// Owns the setups, which outlive the calls that start them.
    operations: TaskTracker,
    /// Setups by stream. Each token is cancelled when its attempt ends.
    setups: Mutex<BTreeMap<String, CancellationToken>>,
}

impl UriRouter {
    pub(crate) fn new(
        config: &Config,
        resolver: Option<Arc<dyn SourceResolver>>,
        node: Registry,
    ) -> Self {
        let sources = config.source.iter();
        let streams = sources.map(|(name, section)| stream_of(name, section).to_owned());
        Self {
            aliases: Uris::new(config.uris.clone()),
            pending: Mutex::new(streams.collect()),
            resolver,
            node: Some(Arc::new(node)),
        }
    }

    /// Records that a configured source has been added, so that its stream is reported as unknown
    /// after a later `source rm`.
    pub(crate) fn source_added(&self, name: &str, section: &SourceSection) {
        lock(&self.pending).remove(stream_of(name, section));
    }

    /// Returns the uri as `stream[/consumer]`, if the caller may use it. The stream need not exist.
    pub(super) async fn resolve(&self, uri: &str, allowed: &Streams) -> Result<String, Status> {
        let uri = self.aliases.resolve(uri);
        if let Some((resolver, node)) = self.resolver.as_ref().zip(self.node.as_ref()) {
            let failed = |error| unavailable(uri, format!("the resolver failed: {error:#}"));
            if let Some(route) = with_timeout(resolver.changes(uri)).await.map_err(failed)? {
                let valid = check_name("stream", &route.subscription.stream);
                valid.map_err(|error| failed(error.into()))?;
                let resolved = uri_of(&route.subscription);
                check_uri(allowed, &resolved)?;
                let dumps = with_timeout(resolver.dumps(&route.subscription)).await;
                node.prepare(route, dumps.map_err(failed)?).await?;
                self.wait_if_pending(&resolved).await?;
                return Ok(resolved);
            }
        }
        check_uri(allowed, uri)?;
        self.wait_if_pending(uri).await?;
        Ok(uri.to_owned())
    }

    async fn wait_if_pending(&self, uri: &str) -> Result<(), Status> {
        let stream = subscription_of(uri).stream;
        let is_pending = lock(&self.pending).contains(&stream);
        let Some(node) = self.node.as_ref().filter(|_| is_pending) else {
            return Ok(());
        };
        let mut state = node.consensus.state();
        let added = state.wait_for(|state| state.source_of_stream(&stream).is_some());
        match timeout(WAIT_MAX, added).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(not_added(&stream)),
        }
    }
}

impl Registry {
    pub(crate) fn new(
        config: &Config,
        consensus: &Arc<dyn Consensus>,
        sources: &Arc<Sources>,
        orders: &TaskTracker,
    ) -> Self {
        let replicas = Replicas::new(config, Arc::clone(consensus), Arc::clone(sources));
        Self {
            consensus: Arc::clone(consensus),
            sources: Arc::clone(sources),
            replicas: Arc::new(replicas),
            operations: orders.clone(),
            setups: Mutex::default(),
        }
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    fn has_stream(&self, stream: &str) -> bool {
        self.state().source_of_stream(stream).is_some()
    }

    fn has_replica(&self, stream: &str) -> bool {
        let state = self.state();
        let source = state.source_of_stream(stream);
        source.is_some_and(|source| state.dump_sources().any(|it| it.source == source.name))
    }

    /// Adds the missing source or replica of a route. Waits only for the source, because replica
    /// setup must not delay changes.
    async fn prepare(self: &Arc<Self>, route: Route, dumps: DumpSource) -> Result<(), Status> {
        let stream = route.subscription.stream;
        let source = route.source.filter(|_| !self.has_stream(&stream));
        let replica = replica_section(dumps).filter(|_| !self.has_replica(&stream));
        if source.is_none() {
            if replica.is_some() && self.has_stream(&stream) {
                self.set_up(&stream, None, replica);
            }
            return Ok(());
        }
        let Some(ended) = self.set_up(&stream, source, replica) else {
            let reason = format!("{SETUPS_MAX} other sources are being added");
            return Err(unavailable(&stream, reason));
        };
        tokio::select! {
            () = ended.cancelled() => {}
            () = sleep(WAIT_MAX) => {}
        }
        let is_added = self.has_stream(&stream);
        is_added.then_some(()).ok_or_else(|| not_added(&stream))
    }

    /// Starts the setup of a stream, or joins the running one. Returns `None` if `SETUPS_MAX` others are running.
    fn set_up(
        self: &Arc<Self>,
        stream: &str,
        source: Option<SourceSection>,
        replica: Option<ReplicaSection>,
    ) -> Option<CancellationToken> {
        let mut setups = lock(&self.setups);
        if setups.contains_key(stream) || setups.len() >= SETUPS_MAX {
            return setups.get(stream).cloned();
        }
        let ended = CancellationToken::new();
        setups.insert(stream.to_owned(), ended.clone());
        let (this, stream, guard) = (
            Arc::clone(self),
            stream.to_owned(),
            ended.clone().drop_guard(),
        );
        self.operations.spawn(Box::pin(async move {
            let is_complete = this.add(&stream, source, replica).await;
            drop(guard);
            if !is_complete {
                sleep(SETUP_PAUSE).await;
            }
            lock(&this.setups).remove(&stream);
        }));
        Some(ended)
    }

    /// Returns whether everything was added. Failures are logged with their next step.
    async fn add(
        &self,
        stream: &str,
        source: Option<SourceSection>,
        replica: Option<ReplicaSection>,
    ) -> bool {
        if let Some(mut section) = source {
            stream.clone_into(&mut section.stream);
            self.sources.add_configured(stream, &section).await;
        }
        let state = self.state();
        let Some(source) = state.source_of_stream(stream) else {
            return false;
        };
        let Some(mut section) = replica else {
            return true;
        };
        section.source.clone_from(&source.name);
        self.replicas.add_configured(stream, &section).await;
        self.has_replica(stream)
    }
}

fn replica_section(dumps: DumpSource) -> Option<ReplicaSection> {
    let DumpSource::Database {
        url,
        password,
        kind,
    } = dumps
    else {
        return None;
    };
    Some(ReplicaSection {
        source: String::new(),
        url,
        password,
        kind: kind.as_str().to_owned(),
        max_ranges: DEFAULT_RANGES_MAX,
        max_lag: Span(DEFAULT_LAG_MAX),
        rate: None,
    })
}

fn stream_of<'a>(name: &'a str, section: &'a SourceSection) -> &'a str {
    match section.stream.as_str() {
        "" => name,
        stream => stream,
    }
}

fn not_added(stream: &str) -> Status {
    let reason = "its source has not been added yet; if this persists, check the node's log";
    unavailable(stream, reason)
}

fn unavailable(uri: &str, reason: impl Display) -> Status {
    let what = format!("\"{uri}\" cannot be read now: {reason}");
    coded(&codes::gateway::STREAM_UNAVAILABLE, what)
}

/// The guarded collections stay valid after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
