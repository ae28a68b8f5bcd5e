//! Runs one recorded trial on any deployment: starts consumers and writers, injects faults, waits
//! for catch-up and reads the evidence.
//!
//! Returned errors are harness failures. Product violations are written to the history and checked
//! with the rest of it.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use pgcapture_harness::{Node, Server, Session, until};
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::{
    checkers::evidence::Evidence,
    consumer::{Consumer, Progress},
    experiment::RunContext,
    history::{
        event::{Event, FaultOutcome, RunHeader},
        reader::Recording,
        recorder::Recorder,
        sampler::{Durable, sample},
    },
    nemesis::{Injection, failure_of, restart_if_exited, stop_gracefully},
    schedule::{Length, Pause},
    task_group::TaskGroup,
    workload::{
        load::{LoadPlan, RunningLoad},
        schema::{ACCOUNTS, BALANCE},
    },
};

/// After a fault is healed, every node must be ready within this time.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Id of the marker that is committed last.
pub(crate) const LAST_MARKER: i64 = 1_000_000;

/// The subscription that every consumer uses.
pub(crate) const URI: &str = "shop/checker";

/// The parameters of a trial.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) name: String,
    pub(crate) length: Length,
    pub(crate) pause: Pause,
    pub(crate) load: LoadPlan,
    // A run below any of these minimums proves nothing.
    pub(crate) faults_min: u32,
    pub(crate) rows_per_second_min: u32,
    pub(crate) transactions_per_second_min: u32,
}

/// The running processes of a trial. The workload's tables must already exist.
pub(crate) trait Deployment {
    /// After a fault is healed, consumers must receive a new change within this time.
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

    /// After the last fault, consumers must catch up within this time.
    const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

    /// Whether to stop injecting faults once a node has failed to restart.
    const ABORTS_ON_NODE_FAILURE: bool = true;

    fn server(&self) -> &Server;

    /// Returns the pgcapture processes with their names, in shutdown order.
    fn nodes(&mut self) -> Vec<(&'static str, &mut Node)>;

    /// Starts the consumers and the sampler that compares the slot with the durable LSN.
    fn observe(&self, trial: &mut Trial);

    /// Chooses the next fault, injects it and heals it. `number` counts the trial's faults from zero. Returns
    /// the fault's name in the history and its outcome.
    ///
    /// Afterwards every process is running but not necessarily ready.
    async fn inject_fault(&mut self, number: u32, rng: &mut StdRng) -> Result<(String, Injection)>;

    /// Records the whole change log in the history and stops all processes. Called after all faults
    /// are healed and all writers have stopped.
    async fn conclude(&mut self, trial: &mut Trial) -> Result<()>;
}

/// Runs a trial, shuts the deployment down and returns the evidence from its files.
pub(crate) async fn run(
    stage: &RunContext,
    plan: Plan,
    mut deployment: impl Deployment,
) -> Result<Evidence> {
    let history = stage.dir.join("history.jsonl");
    let journal = stage.dir.join("journal.jsonl");
    let mut trial = Trial {
        recorder: Arc::new(Recorder::create(&history)?),
        consumers: Vec::new(),
        sampler: TaskGroup::default(),
        is_aborted: false,
    };
    trial.recorder.record(Event::Run(RunHeader {
        seed: stage.seed,
        scenario: plan.name.clone(),
        faults_wanted: plan.faults_min,
        accounts: ACCOUNTS,
        total_balance: i64::from(ACCOUNTS) * BALANCE,
        last_marker: LAST_MARKER,
        rows_per_second_min: plan.rows_per_second_min,
        transactions_per_second_min: plan.transactions_per_second_min,
    }))?;
    let played = Box::pin(async {
        deployment.observe(&mut trial);
        let dsn = deployment.server().url("postgres");
        let sql = Session::connect_with_retry(&dsn).await?;
        for consumer in &mut trial.consumers {
            consumer.subscribe(&sql).await?;
        }
        let mut load = RunningLoad::start(&plan.load, dsn, stage.seed, &journal).await?;
        let faults = trial.inject_faults(&mut deployment, &plan, stage.random());
        load.writers.run_alongside(faults).await?;
        trial.recorder.record(Event::Load(load.stop().await?))?;
        load.resolve_unknown().await?;
        deployment.conclude(&mut trial).await
    });
    let played = played.await;
    trial.recorder.finish()?;
    played.with_context(|| {
        let nodes = deployment.nodes().into_iter();
        let tails = nodes.map(|(name, node)| format!("{name}: {}\n", node.log_tail()));
        tails.collect::<String>()
    })?;
    // Checking needs a lot of memory, so stop the processes first.
    drop(deployment);
    Evidence::read(&history, &journal)
}

/// The observers of a deployment during a run.
pub(crate) struct Trial {
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) consumers: Vec<Consumer<Recording>>,
    sampler: TaskGroup,
    /// Set when a node failed to restart, which ends fault injection.
    pub(crate) is_aborted: bool,
}

impl Trial {
    /// Starts sampling the slot and the durable LSN at the interval `every`.
    pub(crate) fn sample(&mut self, server: &Server, durable: Durable, every: Duration) {
        let (dsn, recorder) = (server.url("postgres"), Arc::clone(&self.recorder));
        self.sampler
            .spawn(|shift| sample(dsn, durable, every, recorder, shift));
    }

    /// The fault loop: pause, check the nodes, inject a fault and wait for recovery.
    async fn inject_faults(
        &mut self,
        deployment: &mut impl Deployment,
        plan: &Plan,
        mut rng: StdRng,
    ) -> Result<()> {
        let mut made_progress = self.await_recovery(deployment).await?;
        let (started, mut faults, mut attempts) = (Instant::now(), 0, 0);
        while !self.is_aborted
            && plan
                .length
                .should_continue(faults, attempts, started.elapsed())
        {
            sleep(plan.pause.draw(&mut rng)).await;
            self.await_nodes(deployment).await?;
            if self.is_aborted {
                break;
            }
            let at = started.elapsed();
            let struck = deployment.inject_fault(attempts, &mut rng).await;
            let (name, strike) = struck.with_context(|| format!("at fault {}", faults + 1))?;
            let outcome = match strike.is_skipped {
                true => FaultOutcome::Skipped,
                false => FaultOutcome::Installed,
            };
            self.recorder.record(Event::Fault {
                name: name.clone(),
                outcome,
                made_progress,
            })?;
            for (property, what) in strike.violations {
                self.recorder.record_violation(property, what)?;
            }
            let healed = Instant::now();
            made_progress = self.await_recovery(deployment).await?;
            attempts += 1;
            if !strike.is_skipped {
                faults += 1;
                let took = healed.elapsed();
                eprintln!("fault {faults} at {at:.1?}: {name}; recovery took {took:.1?}");
            }
        }
        Ok(())
    }

    /// Waits until all nodes are ready. A node that exited unexpectedly is recorded as a violation
    /// and restarted.
    async fn await_nodes<S: Deployment>(&mut self, deployment: &mut S) -> Result<()> {
        for (name, node) in deployment.nodes() {
            if let Some(what) = restart_if_exited(node)? {
                let what = format!("{name}: {what}");
                self.recorder.record_violation("node/died", what)?;
            }
            let Some(what) = failure_of(READY_TIMEOUT, "the node to be ready", node.ready()).await
            else {
                continue;
            };
            let what = format!("{name}: {what}; {}", node.log_tail());
            self.recorder
                .record_violation("liveness/node_not_ready", what)?;
            self.is_aborted = S::ABORTS_ON_NODE_FAILURE;
            if !self.is_aborted && node.process().is_none() {
                node.launch()?;
            }
        }
        Ok(())
    }

    /// Waits for the nodes. Returns whether a change committed after that reached all consumers.
    async fn await_recovery<S: Deployment>(&mut self, deployment: &mut S) -> Result<bool> {
        self.await_nodes(deployment).await?;
        if self.is_aborted {
            return Ok(false);
        }
        // Retry, because PostgreSQL runs crash recovery after a walsender is killed.
        let end = until("PostgreSQL", async || {
            let end = deployment
                .server()
                .value("SELECT pg_current_wal_lsn() - '0/0'");
            end.await.map_err(|error| format!("{error:#}"))
        });
        let end: u64 = end.await?.parse()?;
        let is_new = |now: &Progress| now.lsn > end;
        self.await_consumers("liveness/no_progress", S::RECOVERY_TIMEOUT, is_new)
            .await
    }

    /// Returns whether all consumers satisfy `is_there` in time. Otherwise records a violation of
    /// `property`.
    async fn await_consumers(
        &mut self,
        property: &str,
        within: Duration,
        is_there: impl Fn(&Progress) -> bool,
    ) -> Result<bool> {
        for consumer in &mut self.consumers {
            if let Err(what) = consumer.wait_for(within, &is_there).await {
                self.recorder.record_violation(property, what)?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes the last marker, waits until the consumers have received everything and stops them.
    pub(crate) async fn catch_up<S: Deployment>(&mut self, deployment: &S) -> Result<()> {
        let last = format!("INSERT INTO public.marker (id) VALUES ({LAST_MARKER})");
        deployment.server().sql(&last).await?;
        let has_all = |now: &Progress| now.marker == LAST_MARKER && now.awaited == 0;
        self.await_consumers("liveness/never_caught_up", S::CATCH_UP_TIMEOUT, has_all)
            .await?;
        self.stop_observers().await
    }

    pub(crate) async fn stop_observers(&mut self) -> Result<()> {
        for consumer in self.consumers.drain(..) {
            consumer.stop().await?;
        }
        self.sampler.stop().await
    }

    /// Stops all nodes and records a violation for each that does not shut down gracefully.
    pub(crate) async fn stop_nodes(&self, deployment: &mut impl Deployment) -> Result<()> {
        for (name, node) in deployment.nodes() {
            if let Some(what) = stop_gracefully(node).await {
                let what = format!("{name}: {what}");
                self.recorder.record_violation("node/unclean_end", what)?;
            }
        }
        Ok(())
    }
}
