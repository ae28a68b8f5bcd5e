//! One run: everything up, consumers and writers on, faults, everything caught up, the topic read, verdict.
//!
//! Returns an error only for failures of the harness; what the product does wrong is written into the
//! history and judged with the rest.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use pgcapture_world::{SOURCE, Session, until};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    fault::{Fault, round},
    topic,
    world::World,
};
use crate::{
    cluster::scenario::Length,
    history::{
        event::{Event, RunHeader},
        reader::{Consumer, Progress},
        recorder::{Recorder, read_history},
        sampler,
    },
    nemesis::node::end_politely,
    report::{Verdict, judge_files},
    scenario::{
        LAST_MARKER, URI, await_subscription, insert_marker, not_ready, source_lsn, trouble,
    },
    workload::{
        bank,
        journal::{JournalWriter, read_journal},
        ledger,
        load::{LoadPlan, RunningLoad},
        schema::{ACCOUNTS, BALANCE},
    },
};

/// Its name in the verdict.
pub const NAME: &str = "pulsar";

// The files of a run.
const HISTORY: &str = "history.jsonl";
const GATEWAY_HISTORY: &str = "gateway.jsonl";
const JOURNAL: &str = "journal.jsonl";

/// After a fault consumers get something new within this time: a broker that has started has yet to recover the topic's
/// ledgers, and the agent may just have begun its longest pause.
const RECOVERED_WITHIN: Duration = Duration::from_secs(120);

/// Added to the pause between two looks at the slot: an hour has thousands all the same.
const SAMPLE_PAUSE: Duration = Duration::from_millis(400);

/// Rows of the large transaction: more than one entry of the topic holds.
const LARGE_ROWS: u32 = 1_500;

/// Below this rate transfers and large transactions come more rarely too.
const FULL_RATE: u32 = 400;

/// What to run.
#[derive(Clone, Debug)]
pub struct PulsarPlan {
    /// How long.
    pub length: Length,
    /// Only these faults; all when there are none.
    pub faults: Vec<Fault>,
    /// Shortest and longest pause between two faults, in milliseconds.
    pub pause_ms: (u64, u64),
    /// Seed of all random choices.
    pub seed: u64,
    /// The built node.
    pub binary: PathBuf,
    /// PostgreSQL's programs; looked for when not given.
    pub pg_bin: Option<PathBuf>,
    /// Rows a second that the writers aim at; a run with less than a quarter of them proves nothing.
    pub rows_per_second: u32,
}

/// Runs and judges. Everything lies below `dir`, which the user `postgres` must be able to traverse.
///
/// # Errors
///
/// When the harness itself failed: the run says nothing about the product.
pub async fn run(plan: &PulsarPlan, dir: &Path) -> Result<Verdict> {
    let recorder = Arc::new(Recorder::create(&dir.join(HISTORY))?);
    recorder.record(Event::Run(header(plan)))?;
    let world = Box::pin(World::set_up(dir, &plan.binary, plan.pg_bin.as_deref())).await?;
    let mut experiment = Experiment {
        world,
        recorder,
        consumers: Vec::new(),
    };
    let outcome = Box::pin(experiment.run(plan, dir)).await;
    experiment.recorder.finish()?;
    outcome?;
    drop(experiment);
    judge_files(&dir.join(HISTORY), &dir.join(JOURNAL))
}

/// Everything that lives while a run lasts.
struct Experiment {
    world: World,
    recorder: Arc<Recorder>,
    consumers: Vec<watch::Receiver<Progress>>,
}

impl Experiment {
    async fn run(&mut self, plan: &PulsarPlan, dir: &Path) -> Result<()> {
        let of_gateway = Arc::new(Recorder::create(&dir.join(GATEWAY_HISTORY))?);
        let (stop, _) = watch::channel(false);
        let observers = self.observe(&of_gateway, &stop);
        self.write_and_break(plan, &dir.join(JOURNAL)).await?;
        let has_all = |it: &Progress| it.marker == LAST_MARKER && it.awaited == 0;
        self.await_consumers("liveness/never_caught_up", has_all)
            .await?;
        stop.send_replace(true);
        observers
            .join_all()
            .await
            .into_iter()
            .collect::<Result<()>>()?;
        for (name, program) in self.world.programs() {
            if let Some(what) = end_politely(program).await {
                trouble(
                    &self.recorder,
                    "node/unclean_end",
                    format!("{name}: {what}"),
                )?;
            }
        }
        of_gateway.finish()?;
        let messages = self.world.pulsar.messages(SOURCE).await?;
        topic::record(
            messages,
            read_history(&dir.join(GATEWAY_HISTORY))?,
            &self.recorder,
        )
    }

    /// Starts the consumers, and what compares the slot with the topic.
    fn observe(
        &mut self,
        of_gateway: &Arc<Recorder>,
        stop: &watch::Sender<bool>,
    ) -> JoinSet<Result<()>> {
        let mut observers = JoinSet::new();
        for (address, recorder) in [
            (self.world.node.address(), &self.recorder),
            (self.world.gateway_port.address(), of_gateway),
        ] {
            let consumer = Consumer::new(address, URI, Arc::clone(recorder));
            self.consumers.push(consumer.progress());
            observers.spawn(consumer.run(stop.subscribe()));
        }
        let metrics = self.world.capture.node.metrics();
        let durable = move || {
            let metrics = metrics.clone();
            async move { tokio::join!(sampler::durable_lsn(&metrics), sleep(SAMPLE_PAUSE)).0 }
        };
        let (url, recorder) = (
            self.world.capture.server.url("postgres"),
            Arc::clone(&self.recorder),
        );
        observers.spawn(sampler::sample(url, durable, recorder, stop.subscribe()));
        observers
    }

    /// From the first write to the last marker.
    async fn write_and_break(&mut self, plan: &PulsarPlan, journal_file: &Path) -> Result<()> {
        let dsn = self.world.capture.server.url("postgres");
        let sql = Session::connect_again(&dsn).await?;
        for consumer in &mut self.consumers {
            await_subscription(consumer, &sql).await?;
        }
        bank::open_accounts(&sql).await?;
        let load_plan = LoadPlan {
            dsn,
            seed: plan.seed,
            writers: 2,
            rows_per_second: plan.rows_per_second,
            large_transaction_rows: LARGE_ROWS,
            with_rests: true,
            pause_factor: FULL_RATE.div_ceil(plan.rows_per_second.max(1)),
        };
        let journal = Arc::new(JournalWriter::create(journal_file)?);
        let mut load = RunningLoad::start(&load_plan, Arc::clone(&journal));
        tokio::select! {
            broken = self.break_things(plan) => broken?,
            error = load.failed() => return Err(error),
        }
        self.recorder.record(Event::Load(load.stop().await?))?;
        journal.finish()?;
        let sql = Session::connect_again(&load_plan.dsn).await?;
        let lines = ledger::resolve_unknown(&sql, &read_journal(journal_file)?).await?;
        lines.iter().try_for_each(|line| journal.append(line))?;
        journal.finish()?;
        insert_marker(&sql, LAST_MARKER).await
    }

    async fn break_things(&mut self, plan: &PulsarPlan) -> Result<()> {
        let (began, mut rng) = (Instant::now(), StdRng::seed_from_u64(plan.seed));
        let (mut left, mut count, mut made_progress) = (Vec::new(), 0, true);
        while plan.length.goes_on(count, began.elapsed()) {
            if left.is_empty() {
                left = round(&plan.faults, &mut rng);
            }
            let fault = left.pop().context("a round has faults")?;
            let (shortest, longest) = plan.pause_ms;
            sleep(Duration::from_millis(rng.random_range(shortest..=longest))).await;
            self.await_programs().await?;
            let (name, at) = (fault.name(), began.elapsed());
            let strike = self.world.strike(fault, &mut rng).await;
            let strike = strike.with_context(|| format!("at the fault {name}"))?;
            self.recorder.record(Event::Fault {
                name: name.clone(),
                outcome: strike.outcome,
                made_progress,
            })?;
            if let Some((property, what)) = strike.trouble {
                trouble(&self.recorder, &property, what)?;
            }
            let healed = Instant::now();
            self.await_programs().await?;
            // After the death of a walsender it recovers by itself.
            let lsn = until("PostgreSQL", async || {
                let lsn = source_lsn(&self.world.capture.server).await;
                lsn.map_err(|error| format!("{error:#}"))
            });
            let lsn = lsn.await?;
            made_progress = self
                .await_consumers("liveness/no_progress", |it| it.lsn > lsn)
                .await?;
            count += 1;
            eprintln!(
                "fault {count} at {at:.0?}: {name}; new changes {:.1?} after its end",
                healed.elapsed()
            );
        }
        Ok(())
    }

    /// One that has ended by itself is a finding; it is started again so that the run can go on.
    async fn await_programs(&mut self) -> Result<()> {
        for (name, program) in self.world.programs() {
            if let Some(what) = not_ready(program).await {
                trouble(
                    &self.recorder,
                    "liveness/node_not_ready",
                    format!("{name}: {what}"),
                )?;
            }
            if program.process().is_none() {
                program.launch()?;
            }
        }
        Ok(())
    }

    /// Tells whether both consumers came so far in time.
    async fn await_consumers(
        &mut self,
        property: &str,
        is_there: impl Fn(&Progress) -> bool,
    ) -> Result<bool> {
        for consumer in &mut self.consumers {
            if timeout(RECOVERED_WITHIN, consumer.wait_for(&is_there))
                .await
                .is_err()
            {
                let what = format!("after {RECOVERED_WITHIN:?}: {:?}", *consumer.borrow());
                trouble(&self.recorder, property, what)?;
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn header(plan: &PulsarPlan) -> RunHeader {
    RunHeader {
        seed: plan.seed,
        scenario: NAME.to_owned(),
        // The start of a JVM takes its time, and a fault may find no walsender.
        faults_wanted: plan.length.faults_min().div_ceil(2),
        accounts: ACCOUNTS,
        total_balance: i64::from(ACCOUNTS) * BALANCE,
        last_marker: LAST_MARKER,
        rows_per_second_min: plan.rows_per_second / 4,
        transactions_per_second_min: 1,
    }
}
