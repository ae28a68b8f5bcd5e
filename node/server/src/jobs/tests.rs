//! Tests of the runner with a scripted kind of job, and of retries.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pgcapture_engine::{
    backoff::Backoff,
    checkpoint::Epoch,
    cluster::{
        State,
        jobs::{Job, Policy},
    },
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::testing::add_node;

/// One job per source of node `n1`. The test controls how long starts and drains take.
#[derive(Default)]
struct Scripted<const FINISHES: bool = false> {
    state: watch::Sender<Arc<State>>,
    lease: watch::Sender<bool>,
    stop: CancellationToken,
    /// The epoch of each running job.
    table: JobTable<Epoch>,
    /// The begin, end and drain events, in order.
    events: Mutex<Vec<String>>,
    /// Each notification lets one start of `slow`, or one drain of `draining`, finish.
    go: Notify,
    is_failing: AtomicBool,
}

impl<const FINISHES: bool> Scripted<FINISHES> {
    /// Runs the jobs during `script`, then shuts down.
    async fn run(&self, script: impl Future<Output = ()>) {
        self.lease.send_replace(true);
        let runner = Runner {
            node: "n1".to_owned(),
            state: self.state.subscribe(),
            lease: self.lease.subscribe(),
            stop: self.stop.clone(),
        };
        let script = async {
            script.await;
            self.stop.cancel();
        };
        tokio::join!(runner.run(self), script);
        assert!(self.table.borrow().is_empty());
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(|state| change(Arc::make_mut(state)));
    }

    fn want(&self, name: &str, epoch: u64) {
        self.change(|state| {
            let source = state.sources.entry(name.to_owned()).or_default();
            source.definition.epoch = Epoch(epoch);
            source.owner = Some("n1".to_owned());
        });
    }

    fn record(&self, event: &str, name: &str) {
        self.events.lock().unwrap().push(format!("{event} {name}"));
    }

    fn events_of(&self, name: &str) -> Vec<String> {
        let events = self.events.lock().unwrap();
        let own = events.iter().filter(|it| it.ends_with(&format!(" {name}")));
        own.cloned().collect()
    }

    /// Lets the runner do everything that it can, and returns the job's epoch if it is running.
    async fn epoch(&self, name: &str) -> Option<u64> {
        sleep(Duration::from_millis(1)).await;
        self.table.borrow().get(name).map(|epoch| epoch.0)
    }
}

impl<const FINISHES: bool> JobKind for Scripted<FINISHES> {
    type Running = Epoch;

    const POLICY: Policy = Policy {
        needs_lease: true,
        finishes_at_shutdown: FINISHES,
    };

    fn table(&self) -> &JobTable<Epoch> {
        &self.table
    }

    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>> {
        state.sources.iter().map(|(name, source)| Job {
            name,
            source: name,
            is_paused: source.paused,
        })
    }

    fn is_current(&self, name: &str, running: &Epoch, state: &State) -> bool {
        state.definition(name).map(|it| it.epoch) == Some(*running)
    }

    async fn start(&self, name: &str, state: &State) -> Started<Epoch> {
        self.record("begin", name);
        if name == "slow" {
            self.go.notified().await;
        }
        self.record("end", name);
        match self.is_failing.load(Ordering::SeqCst) {
            true => Started::Failed,
            false => Started::Running(state.sources[name].epoch),
        }
    }

    async fn drain(&self, name: &str) {
        if name == "draining" {
            self.go.notified().await;
            self.record("drained", name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_job_blocks_no_other_and_is_not_reconciled_concurrently() {
    let jobs: Scripted = Scripted::default();
    jobs.run(async {
        jobs.want("slow", 1);
        jobs.want("a", 1);
        assert_eq!(jobs.epoch("a").await, Some(1));
        // Change the desired state of a job while it is being reconciled.
        jobs.want("slow", 2);
        jobs.want("a", 2);
        assert_eq!(jobs.epoch("a").await, Some(2));
        jobs.go.notify_one();
        assert_eq!(jobs.epoch("slow").await, None, "epoch 1 has been stopped");
        jobs.go.notify_one();
        assert_eq!(jobs.epoch("slow").await, Some(2));
    })
    .await;
    let expected = ["begin slow", "end slow", "begin slow", "end slow"];
    assert_eq!(jobs.events_of("slow"), expected);
}

#[tokio::test(start_paused = true)]
async fn a_failed_start_is_retried_after_a_delay_or_a_state_change() {
    let jobs: Scripted = Scripted::default();
    jobs.is_failing.store(true, Ordering::SeqCst);
    jobs.want("a", 1);
    let started = Instant::now();
    let count = || jobs.events.lock().unwrap().len();
    jobs.run(async {
        sleep(RETRY_AFTER / 2).await;
        assert_eq!(count(), 2, "the job must not be retried yet");
        jobs.want("b", 1);
        assert_eq!(jobs.epoch("b").await, None);
        assert_eq!(count(), 6, "both");
        jobs.is_failing.store(false, Ordering::SeqCst);
        let mut running = jobs.table.subscribe();
        drop(running.wait_for(|all| all.len() == 2).await.unwrap());
    })
    .await;
    assert!(started.elapsed() >= RETRY_AFTER);
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_running_reconciliations() {
    let jobs: Scripted = Scripted::default();
    jobs.want("slow", 1);
    jobs.run(async {
        assert_eq!(jobs.epoch("slow").await, None);
        jobs.stop.cancel();
        jobs.want("late", 1);
        assert_eq!(jobs.epoch("late").await, None);
        jobs.go.notify_one();
    })
    .await;
    assert_eq!(jobs.events.lock().unwrap().last().unwrap(), "end slow");
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_before_the_next_start_and_blocks_no_other_job() {
    let jobs: Scripted = Scripted::default();
    jobs.want("draining", 1);
    jobs.run(async {
        assert_eq!(jobs.epoch("draining").await, Some(1));
        jobs.want("draining", 2);
        jobs.want("a", 1);
        assert_eq!(jobs.epoch("a").await, Some(1));
        assert_eq!(jobs.epoch("draining").await, Some(1));
        jobs.go.notify_one();
        assert_eq!(jobs.epoch("draining").await, Some(2));
        jobs.go.notify_one();
    })
    .await;
    let once = ["begin draining", "end draining", "drained draining"];
    assert_eq!(jobs.events_of("draining"), [once, once].concat());
}

#[tokio::test(start_paused = true)]
async fn a_job_stops_while_it_is_paused_or_the_lease_is_lost() {
    let jobs: Scripted = Scripted::default();
    for id in [1, 2] {
        jobs.change(|state| assert!(state.apply(add_node(id, "host:7700")).is_ok()));
    }
    jobs.want("a", 1);
    jobs.run(async {
        for (is_paused, epoch) in [(false, Some(1)), (true, None), (false, Some(1))] {
            jobs.change(|state| state.sources.get_mut("a").unwrap().definition.paused = is_paused);
            assert_eq!(jobs.epoch("a").await, epoch);
        }
        for (is_held, epoch) in [(false, None), (true, Some(1))] {
            jobs.lease.send_replace(is_held);
            assert_eq!(jobs.epoch("a").await, epoch);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_locked_job_does_not_start() {
    let jobs: Scripted = Scripted::default();
    let lock = jobs.table.lock("a").await;
    jobs.want("a", 1);
    jobs.run(async {
        assert_eq!(jobs.epoch("a").await, None);
        drop(lock);
        assert_eq!(jobs.epoch("a").await, Some(1));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_job_that_finishes_at_shutdown_runs_until_the_state_drops_it() {
    let jobs = Scripted::<true>::default();
    jobs.want("a", 1);
    jobs.stop.cancel();
    jobs.run(async {
        sleep(RETRY_AFTER * 10).await;
        assert_eq!(jobs.epoch("a").await, Some(1));
        jobs.change(|state| state.sources.clear());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn retry_reports_each_error_and_backs_off() {
    let mut results = [Err(1), Err(2), Ok("done")].into_iter();
    let (mut errors, started) = (Vec::new(), Instant::now());
    let backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
    let attempt = || std::future::ready(results.next().unwrap());
    let value = retry(backoff, attempt, |error| errors.push(error)).await;
    assert_eq!((value, errors), ("done", vec![1, 2]));
    assert!(started.elapsed() >= Duration::from_secs(3));
}
