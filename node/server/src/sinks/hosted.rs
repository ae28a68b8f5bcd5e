//! The job that runs a sink.
//!
//! A sink runs on the node that owns its source, while that node holds its lease. A new owner does
//! not wait for the previous one, because the source's epoch fences it in the target. A sink keeps
//! running while its source is paused, and writes the rest of the change log.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use pgcapture_actors::{
    clock,
    log::gate::Gate,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::{
    cluster::{
        State, SubscriptionId,
        jobs::{Job, Policy},
    },
    codes::sink,
    sink::error::SinkError,
};
use pgcapture_proto::admin::v1::Sink;
use pgcapture_sinks::runner::{self, Status};
use tokio::{sync::watch, time::timeout};

use super::{
    access::Destinations,
    host::NodeHost,
    meters,
    services::{Services, failure},
    spec::{self, StoredSink},
    view::{self, Observed},
};
use crate::{
    jobs::{JobKind, JobTable, NamedLocks, Runner, Started, terminate_former_sessions},
    sources::SourceError,
};

/// How long a job gets to drop its session and its connections.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a command waits for a job to start or stop.
const JOB_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a listing waits for the subscriptions' lag, which needs a quorum.
const LAG_TIMEOUT: Duration = Duration::from_secs(1);

/// Manages the sinks on this node.
#[derive(Debug)]
pub(crate) struct Sinks {
    pub(super) services: Arc<Services>,
    /// Held while a command changes a sink.
    pub(super) commands: NamedLocks,
    /// Held while a running sink commits its progress.
    saves: Arc<NamedLocks>,
    running: JobTable<Running>,
}

/// The handle of a sink that runs or has halted. Dropping it stops the sink, which loses nothing.
#[derive(Debug)]
pub(crate) struct Running {
    sink: Arc<StoredSink>,
    /// The channel closes when the task has ended.
    status: watch::Receiver<Status>,
    gate: Gate,
    /// `None` if the stored options do not parse.
    task: Option<Task<()>>,
    /// Terminates any database sessions that a verification on the sink's previous node has left behind.
    _takeover: Task<()>,
    /// Keeps a halted sink in the count by which the sinks' memory is divided. Otherwise a sink that halts at an
    /// oversized row would raise the size limit of the remaining sinks.
    _host: Option<Arc<NodeHost>>,
}

impl JobKind for Sinks {
    type Running = Running;

    const POLICY: Policy = Policy {
        needs_lease: true,
        finishes_at_shutdown: false,
    };

    fn table(&self) -> &JobTable<Running> {
        &self.running
    }

    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>> {
        spec::specs(state).map(|(name, spec)| Job {
            name,
            source: &spec.source,
            is_paused: spec::is_stopped(spec),
        })
    }

    fn is_current(&self, _: &str, running: &Running, state: &State) -> bool {
        running.sink.is_current(state)
    }

    async fn start(&self, name: &str, state: &State) -> Started<Running> {
        let sink = StoredSink::find(state, name);
        sink.map_or(Started::Done, |it| {
            Started::Running(self.spawn_sink(it, state))
        })
    }

    /// A restart can keep the epoch, so the old instance must end before the next one opens the
    /// target.
    async fn drain(&self, name: &str) {
        let status = self.running.borrow().get(name).and_then(|running| {
            running.task.as_ref()?.abort();
            Some(running.status.clone())
        });
        let Some(mut status) = status else {
            return;
        };
        let ended = async { while status.changed().await.is_ok() {} };
        if timeout(DRAIN_TIMEOUT, ended).await.is_err() {
            tracing::warn!(sink = name, "a sink did not stop within {DRAIN_TIMEOUT:?}");
        }
    }
}

fn halt(name: &str, status: &watch::Sender<Status>, error: SinkError) {
    let (code, next) = (error.code.code, error.code.next);
    tracing::error!(sink = name, code, next, "sink halted: {error}");
    status.send_modify(|status| {
        status.state = runner::State::Halted;
        status.error = Some(error);
        status.failing_since.get_or_insert_with(clock::now);
        status.error_count += 1;
    });
}

impl Sinks {
    pub(crate) fn destinations(&self) -> &Destinations {
        &self.services.destinations
    }

    /// No sink runs until the node starts its jobs.
    pub(crate) fn new(services: Services) -> Self {
        Self {
            services: Arc::new(services),
            commands: NamedLocks::default(),
            saves: Arc::default(),
            running: JobTable::default(),
        }
    }

    /// Runs this node's sinks until shutdown.
    pub(crate) fn serve(self: &Arc<Self>, runner: Runner) -> Task<()> {
        let sinks = Arc::clone(self);
        spawn(TaskKind::Sinks, "sinks", async move {
            runner.run(&*sinks).await;
        })
    }

    fn spawn_sink(&self, sink: StoredSink, state: &State) -> Running {
        let (status_tx, status) = watch::channel(Status::default());
        let (name, sink) = (sink.name.clone(), Arc::new(sink));
        let gate = Gate::default();
        let (sources, stored) = (Arc::clone(&self.services.sources), Arc::clone(&sink));
        let takeover = spawn(TaskKind::Sinks, &name, async move {
            let source = || sources.connection_of(&stored.source);
            terminate_former_sessions(&stored.name, stored.session_owner(), source).await;
        });
        let definition = match sink.parse(&sink.user_options(), state) {
            Ok(definition) => definition,
            Err(error) => {
                halt(&name, &status_tx, error);
                return Running {
                    sink,
                    status,
                    gate,
                    task: None,
                    _takeover: takeover,
                    _host: None,
                };
            }
        };
        let host = Arc::new(NodeHost {
            services: Arc::clone(&self.services),
            sink: Arc::clone(&sink),
            settings: definition.settings.clone(),
            saves: Arc::clone(&self.saves),
            is_position_removed: Arc::default(),
            running: Arc::clone(&self.services.running),
        });
        let (limit, counted) = (gate.limit(), Arc::clone(&host));
        let task = spawn(TaskKind::Sinks, &sink.name, async move {
            let run = Box::pin(runner::run(definition, host, status_tx.clone(), limit));
            if AssertUnwindSafe(run).catch_unwind().await.is_err() {
                let message = format!(
                    "a bug stopped the sink, and the node's log has the details; run \
                     `pgcapture sink resume {name}` to start it again"
                );
                halt(
                    &name,
                    &status_tx,
                    SinkError::new(&sink::NOT_RUNNING, message),
                );
            }
        });
        Running {
            sink,
            status,
            gate,
            task: Some(task),
            _takeover: takeover,
            _host: Some(counted),
        }
    }

    /// Waits until a sink that the cluster state has stopped neither runs nor commits on this node.
    pub(super) async fn wait_until_stopped(&self, name: &str) -> Result<(), SourceError> {
        let stopped = timeout(JOB_TIMEOUT, async {
            // A start that is in progress may have read the earlier state.
            drop(self.running.lock(name).await);
            let mut running = self.running.subscribe();
            // The table, which owns the sender, outlives this call.
            drop(running.wait_for(|all| !all.contains_key(name)).await);
            drop(self.saves.lock(name).await);
        });
        stopped.await.map_err(|_| {
            let text = format!("sink {name} did not stop within {JOB_TIMEOUT:?}");
            failure(&sink::NO_STREAM, text)
        })
    }

    /// Returns the status of the sink's job on this node. An instance that is about to be replaced
    /// has none, because it would report the state from before a command.
    pub(super) fn status(&self, name: &str, state: &State) -> Option<Status> {
        let running = self.running.borrow();
        let current = running.get(name).filter(|it| it.sink.is_current(state))?;
        Some(current.status.borrow().clone())
    }

    /// Returns the gate and the status of the sink's current instance on this node. Waits for that
    /// instance, because `sink set` returns before the sink has restarted.
    pub(super) async fn instance(
        &self,
        sink: &StoredSink,
        state: &State,
    ) -> Option<(Gate, watch::Receiver<Status>)> {
        if sink.is_paused() || sink.unfinished().is_some() {
            return None;
        }
        let mut running = self.running.subscribe();
        let started = running.wait_for(|all| {
            all.get(&sink.name)
                .is_some_and(|it| it.sink.is_current(state))
        });
        let all = timeout(JOB_TIMEOUT, started).await.ok()?.ok()?;
        let current = all.get(&sink.name)?;
        Some((current.gate.clone(), current.status.clone()))
    }

    /// Returns all sinks as this node knows them, ordered by name.
    pub(crate) async fn list(&self) -> Vec<Sink> {
        // The lags need a quorum and a listing of all subscriptions.
        if StoredSink::all(&self.services.state()).next().is_none() {
            return Vec::new();
        }
        let lags = self.lags().await;
        let state = self.services.state();
        let all = StoredSink::all(&state);
        all.map(|sink| self.view(&sink, &state, &lags)).collect()
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Sink, SourceError> {
        let lags = self.lags().await;
        let state = self.services.state();
        Ok(self.view(&StoredSink::get(&state, name)?, &state, &lags))
    }

    /// Records the metrics of the sinks whose source this node owns.
    pub(crate) fn report_metrics(&self) {
        let (state, node) = (self.services.state(), self.services.owners.node());
        for sink in StoredSink::all(&state).filter(|it| state.owner(&it.source.name) == Some(node))
        {
            let error_count = self
                .status(&sink.name, &state)
                .map_or(0, |it| it.error_count);
            meters::report(&self.view(&sink, &state, &BTreeMap::new()), error_count);
        }
    }

    fn view(&self, sink: &StoredSink, state: &State, lags: &BTreeMap<SubscriptionId, u64>) -> Sink {
        let observed = Observed {
            node: self.services.owners.node(),
            status: self.status(&sink.name, state),
            has_command: self.commands.is_busy(&sink.name),
            lag_bytes: lags.get(&sink.subscription()).copied(),
            now: clock::now(),
        };
        view::sink(sink, state, observed)
    }

    /// Returns the lag in bytes of each subscription for which it is known. Empty after an error or a timeout.
    async fn lags(&self) -> BTreeMap<SubscriptionId, u64> {
        match timeout(LAG_TIMEOUT, self.services.gateway.subscriptions()).await {
            Ok(Ok(all)) => {
                let known = all
                    .into_iter()
                    .filter_map(|it| Some((it.id, it.lag_bytes?)));
                return known.collect();
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot get the lag of the sinks"),
            Err(error) => tracing::debug!(%error, "cannot get the lag of the sinks"),
        }
        BTreeMap::new()
    }
}
