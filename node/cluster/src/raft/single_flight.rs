//! Coalesces concurrent requests into one call.
//!
//! A caller that arrives while a call is in flight does not get that call's result, which could be
//! stale. It shares the next call with all other callers that arrived in the meantime.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// Shares the result of one call among concurrent callers.
#[derive(Debug)]
pub(super) struct SingleFlight<T> {
    /// The number of callers so far. Each caller's ticket is its position in this count.
    tickets: AtomicU64,
    last: Mutex<LastCall<T>>,
}

#[derive(Debug)]
struct LastCall<T> {
    /// The cached result is valid for all tickets up to this one.
    valid_through: u64,
    result: Option<T>,
}

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self {
            tickets: AtomicU64::new(0),
            last: Mutex::new(LastCall {
                valid_through: 0,
                result: None,
            }),
        }
    }
}

impl<T: Clone> SingleFlight<T> {
    /// Returns the result of a call that started after this method was entered. If the running call
    /// is cancelled, the next waiting caller makes a new one.
    pub(super) async fn call<F: Future<Output = T>>(&self, question: impl FnOnce() -> F) -> T {
        let ticket = self.tickets.fetch_add(1, Ordering::SeqCst) + 1;
        let mut turn = self.last.lock().await;
        if let Some(response) = turn
            .result
            .as_ref()
            .filter(|_| turn.valid_through >= ticket)
        {
            return response.clone();
        }
        let until = self.tickets.load(Ordering::SeqCst);
        let response = question().await;
        turn.valid_through = until;
        turn.result = Some(response.clone());
        response
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, poll_fn, ready},
        sync::Arc,
        task::Poll,
    };

    use futures_util::{FutureExt as _, future::join_all};
    use pgcapture_actors::supervise::{TaskKind, spawn};
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn a_thousand_concurrent_requests_cost_two_calls() {
        let together = Arc::new(SingleFlight::default());
        let (count, gate) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let ask = || {
            let (together, count) = (Arc::clone(&together), Arc::clone(&count));
            let gate = Arc::clone(&gate);
            async move {
                together
                    .call(|| async {
                        let number = count.fetch_add(1, Ordering::SeqCst) + 1;
                        gate.acquire().await.unwrap().forget();
                        number
                    })
                    .await
            }
        };
        // The first call is in flight when all other callers arrive.
        let mut first = Box::pin(ask());
        assert!(first.as_mut().now_or_never().is_none());
        let mut others = Box::pin(join_all((0..999).map(|_| ask())));
        poll_fn(|cx| {
            assert!(others.as_mut().poll(cx).is_pending());
            Poll::Ready(())
        })
        .await;
        let mut others = spawn(TaskKind::Tool, "others", others);
        gate.add_permits(1);
        assert_eq!(first.await, 1);
        gate.add_permits(1);
        // No caller gets the result of a call that started before it arrived.
        assert_eq!(others.join().await.unwrap(), vec![2; 999]);
        assert_eq!(count.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn a_cancelled_call_does_not_block_the_next_call() {
        let together = SingleFlight::<u64>::default();
        let dropped = together.call(pending);
        assert!(dropped.now_or_never().is_none());
        assert_eq!(together.call(|| ready(7)).await, 7);
    }
}
