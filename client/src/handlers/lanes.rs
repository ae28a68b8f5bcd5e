//! Lanes: tasks that each run handlers sequentially.

use std::pin::Pin;

use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::error::Error;

/// Queue capacity of a lane: enough to keep it busy while the stream fills the other lanes.
const LANE_QUEUE: usize = 64;

/// The future that handles one change.
pub(super) type Running = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

enum Job {
    Handle(Running),
    /// Signalled when all earlier jobs of the lane are done.
    Barrier(oneshot::Sender<()>),
}

pub(super) struct Lanes {
    queues: Vec<mpsc::Sender<Job>>,
    tasks: JoinSet<Result<(), Error>>,
}

impl Lanes {
    pub(super) fn start(count: usize) -> Self {
        let mut lanes = Self {
            queues: Vec::with_capacity(count),
            tasks: JoinSet::new(),
        };
        for _ in 0..count {
            let (queue, jobs) = mpsc::channel(LANE_QUEUE);
            lanes.queues.push(queue);
            lanes.tasks.spawn(run(jobs));
        }
        lanes
    }

    /// Waits for a lane to exit early and returns its error. Cancellation-safe.
    pub(super) async fn failed(&mut self) -> Error {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(())) | Err(_)) | None => Error::HandlerPanicked,
        }
    }

    pub(super) async fn send(&mut self, hash: u64, running: Running) -> Result<(), Error> {
        let lane = usize::try_from(hash % self.queues.len().max(1) as u64).unwrap_or_default();
        let queue = self.queues.get(lane).ok_or(Error::Closed)?;
        if queue.send(Job::Handle(running)).await.is_err() {
            return Err(self.failed().await);
        }
        Ok(())
    }

    /// Waits until every lane has finished its queued jobs.
    pub(super) async fn barrier(&mut self) -> Result<(), Error> {
        let mut done = Vec::with_capacity(self.queues.len());
        for queue in &self.queues {
            let (sender, receiver) = oneshot::channel();
            // If a lane has exited, either this send fails and `done` stays short, or its sender is dropped.
            if queue.send(Job::Barrier(sender)).await.is_ok() {
                done.push(receiver);
            }
        }
        let lanes = done.len();
        for receiver in done {
            if receiver.await.is_err() {
                return Err(self.failed().await);
            }
        }
        if lanes < self.queues.len() {
            Err(self.failed().await)
        } else {
            Ok(())
        }
    }

    /// Closes the queues and waits for the lanes to finish their jobs.
    pub(super) async fn finish(mut self) -> Result<(), Error> {
        self.queues.clear();
        let mut result = Ok(());
        while let Some(ended) = self.tasks.join_next().await {
            result = result.and(ended.unwrap_or(Err(Error::HandlerPanicked)));
        }
        result
    }
}

async fn run(mut jobs: mpsc::Receiver<Job>) -> Result<(), Error> {
    while let Some(job) = jobs.recv().await {
        match job {
            Job::Handle(running) => running.await?,
            Job::Barrier(done) => {
                // The receiver is gone if the runner has already ended.
                done.send(()).unwrap_or(());
            }
        }
    }
    Ok(())
}
