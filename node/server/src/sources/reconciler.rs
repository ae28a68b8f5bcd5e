//! Reconciliation loop that makes each source match the cluster state, independently of the others.
//!
//! A single task checks which sources need work when the state changes, when a source finishes, and
//! when a retry is due. It processes those sources concurrently.
//!
//! Each source has at most one reconciliation in progress, so its drain completes before its next
//! start. No source waits for another source's drain.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use pgcapture_engine::cluster::State;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

/// Delay before a failed source is retried. It is short so that a fixed password file takes effect
/// quickly, but each failed attempt logs a line.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The sources that the reconciler manages.
pub(super) trait Hosting {
    /// Returns the sources that do not match `state`.
    fn due(&self, state: &State) -> Vec<String>;

    /// Makes one source match the latest state. Returns true if nothing needs a retry.
    async fn reconcile(&self, source: &str) -> bool;
}

/// Reconciles until `stop`, or until the state's sender is dropped. Waits for work in progress
/// before it returns.
pub(super) async fn reconcile_until(
    hosting: &impl Hosting,
    mut state: watch::Receiver<Arc<State>>,
    stop: &CancellationToken,
) {
    let mut settling = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    // Sources already reconciled under the current state. They are skipped until the state changes
    // or, after a failure, until the retry delay has passed.
    let mut tried = BTreeSet::new();
    let mut retry_at: Option<Instant> = None;
    while !stop.is_cancelled() {
        if state.has_changed().unwrap_or(false) {
            tried.clear();
        }
        let wanted = Arc::clone(&state.borrow_and_update());
        for source in hosting.due(&wanted) {
            if !tried.contains(&source) && busy.insert(source.clone()) {
                let wanted = Arc::clone(&wanted);
                settling.push(async move {
                    let is_done = hosting.reconcile(&source).await;
                    (source, wanted, is_done)
                });
            }
        }
        let retry = async {
            match retry_at {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = state.changed() => {
                if changed.is_err() {
                    break;
                }
                tried.clear();
            }
            Some((source, seen, is_done)) = settling.next(), if !settling.is_empty() => {
                busy.remove(&source);
                if !is_done {
                    retry_at.get_or_insert_with(|| Instant::now() + RETRY_AFTER);
                }
                // Work done under an older state may not match the current one.
                if Arc::ptr_eq(&seen, &wanted) {
                    tried.insert(source);
                }
            }
            () = retry => {
                retry_at = None;
                tried.clear();
            }
            () = stop.cancelled() => (),
        }
    }
    while settling.next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        sync::{
            Mutex,
            atomic::{AtomicBool, Ordering},
        },
    };

    use tokio::sync::Notify;

    use super::*;

    /// Fake sources whose reconciliation time the test controls.
    #[derive(Default)]
    struct Scripted {
        /// The desired epoch of each source. `runs` has the running epochs.
        wanted: Mutex<BTreeMap<String, u64>>,
        runs: watch::Sender<BTreeMap<String, u64>>,
        /// The begin and end events, in order.
        events: Mutex<Vec<String>>,
        /// Each notification lets one reconciliation of `slow` finish.
        go: Notify,
        is_failing: AtomicBool,
    }

    impl Scripted {
        fn want(&self, state: &watch::Sender<Arc<State>>, source: &str, epoch: u64) {
            self.wanted.lock().unwrap().insert(source.to_owned(), epoch);
            state.send_replace(Arc::default());
        }

        fn record(&self, what: &str, source: &str) {
            self.events.lock().unwrap().push(format!("{what} {source}"));
        }

        async fn until(&self, source: &str, epoch: u64) {
            let mut runs = self.runs.subscribe();
            let is_there = |runs: &BTreeMap<String, u64>| runs.get(source) == Some(&epoch);
            drop(runs.wait_for(is_there).await.unwrap());
        }
    }

    impl Hosting for Scripted {
        fn due(&self, _: &State) -> Vec<String> {
            let (wanted, runs) = (self.wanted.lock().unwrap(), self.runs.borrow());
            let due = wanted
                .iter()
                .filter(|(name, epoch)| runs.get(*name) != Some(epoch));
            due.map(|(name, _)| name.clone()).collect()
        }

        async fn reconcile(&self, source: &str) -> bool {
            self.record("begin", source);
            let epoch = self
                .wanted
                .lock()
                .unwrap()
                .get(source)
                .copied()
                .unwrap_or(0);
            if source == "slow" {
                self.go.notified().await;
            }
            self.record("end", source);
            if self.is_failing.load(Ordering::SeqCst) {
                return false;
            }
            self.runs.send_modify(|runs| {
                runs.insert(source.to_owned(), epoch);
            });
            true
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_source_blocks_no_other_and_is_not_reconciled_concurrently() {
        let (hosting, stop) = (Scripted::default(), CancellationToken::new());
        let (state, states) = watch::channel(Arc::default());
        let orders = async {
            hosting.want(&state, "slow", 1);
            hosting.want(&state, "a", 1);
            hosting.until("a", 1).await;
            // Change the desired state of a source while it is being reconciled.
            hosting.want(&state, "slow", 2);
            hosting.want(&state, "a", 2);
            hosting.until("a", 2).await;
            hosting.go.notify_one();
            hosting.until("slow", 1).await;
            hosting.go.notify_one();
            hosting.until("slow", 2).await;
            stop.cancel();
        };
        tokio::join!(reconcile_until(&hosting, states, &stop), orders);
        let reported = hosting.events.lock().unwrap();
        let slow: Vec<_> = reported.iter().filter(|it| it.ends_with("slow")).collect();
        assert_eq!(slow, ["begin slow", "end slow", "begin slow", "end slow"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_reconciliation_is_retried_after_a_delay_or_a_state_change() {
        let (hosting, stop) = (Scripted::default(), CancellationToken::new());
        hosting.is_failing.store(true, Ordering::SeqCst);
        let (state, states) = watch::channel(Arc::default());
        hosting.want(&state, "a", 1);
        let started = Instant::now();
        let count = || hosting.events.lock().unwrap().len();
        let orders = async {
            tokio::time::advance(RETRY_AFTER / 2).await;
            assert_eq!(count(), 2, "tried once");
            hosting.want(&state, "b", 1);
            tokio::time::advance(Duration::from_millis(1)).await;
            assert_eq!(count(), 6, "both");
            hosting.is_failing.store(false, Ordering::SeqCst);
            hosting.until("a", 1).await;
            hosting.until("b", 1).await;
            stop.cancel();
        };
        tokio::join!(reconcile_until(&hosting, states, &stop), orders);
        assert!(started.elapsed() >= RETRY_AFTER);
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_running_reconciliations() {
        let (hosting, stop) = (Scripted::default(), CancellationToken::new());
        let (state, states) = watch::channel(Arc::default());
        hosting.want(&state, "slow", 1);
        let orders = async {
            tokio::task::yield_now().await;
            stop.cancel();
            tokio::task::yield_now().await;
            hosting.go.notify_one();
        };
        tokio::join!(reconcile_until(&hosting, states, &stop), orders);
        assert_eq!(hosting.events.lock().unwrap().last().unwrap(), "end slow");
    }
}
