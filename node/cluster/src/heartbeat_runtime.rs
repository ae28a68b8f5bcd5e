//! Dedicated thread for Raft and heartbeats, so that load cannot delay them.
//!
//! Raft, the heartbeats to the leader, and other nodes' dedicated heartbeat connections run on this
//! thread, with its own runtime. Opening ten thousand sessions or starting the agents of a hundred
//! sources keeps the other threads busy for seconds. A healthy node that sent no heartbeat for that
//! long would be considered down. The OS scheduler also favours a mostly idle thread when CPUs are
//! scarce. A frozen node is still detected, because all its threads freeze together.
//!
//! Nothing that takes long or waits for a disk may run on this thread.

use std::{
    io,
    thread::{Builder, JoinHandle},
};

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use tokio::runtime::{self, Handle};
use tokio_util::sync::CancellationToken;

/// The heartbeat thread. Dropping it stops the thread and all its tasks.
#[derive(Debug)]
pub struct HeartbeatRuntime {
    runtime: Handle,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl HeartbeatRuntime {
    pub fn start() -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .thread_name("vital-blocking")
            .build()?;
        let (handle, stop) = (runtime.handle().clone(), CancellationToken::new());
        let stopped = stop.clone();
        let run = move || {
            runtime.block_on(stopped.cancelled());
            // Do not wait for blocking tasks, which may be waiting for a full disk.
            runtime.shutdown_background();
        };
        let thread = Builder::new().name("vital".to_owned()).spawn(run)?;
        Ok(Self {
            runtime: handle,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the handle of the thread's runtime.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.runtime
    }

    /// Runs `begin` on the calling thread within the heartbeat runtime's context, so that the tasks and connections it
    /// creates run on the heartbeat thread.
    pub fn enter<T>(&self, begin: impl FnOnce() -> T) -> T {
        let _there = self.runtime.enter();
        begin()
    }

    /// Spawns a task on the heartbeat thread.
    pub fn spawn<T: Send + 'static>(
        &self,
        kind: TaskKind,
        name: &str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        self.enter(|| spawn(kind, name, work))
    }
}

impl Drop for HeartbeatRuntime {
    fn drop(&mut self) {
        self.stop.cancel();
        // Join the thread so that its tasks are dropped, because they hold the lock on the data
        // directory.
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the heartbeat thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;

    #[test]
    fn the_runtime_makes_progress_while_every_other_thread_is_busy() {
        let runtime = HeartbeatRuntime::start().unwrap();
        let others = runtime::Builder::new_current_thread().build().unwrap();
        others.block_on(async {
            let (done, finished) = mpsc::channel();
            let name = runtime.spawn(TaskKind::Tool, "sign", async move {
                tokio::task::yield_now().await;
                let name = thread::current().name().map(str::to_owned);
                done.send(name).unwrap();
            });
            // Block this runtime until the heartbeat thread has run the task.
            assert_eq!(finished.recv().unwrap().as_deref(), Some("vital"));
            drop(name);
        });
    }

    #[tokio::test]
    async fn dropping_the_runtime_drops_its_tasks() {
        struct NotifyOnDrop(mpsc::Sender<()>);
        impl Drop for NotifyOnDrop {
            fn drop(&mut self) {
                self.0.send(()).unwrap();
            }
        }
        let runtime = HeartbeatRuntime::start().unwrap();
        let (reported, dropped) = mpsc::channel();
        let reported = NotifyOnDrop(reported);
        let mut task = runtime.spawn(TaskKind::Tool, "waits", async move {
            let _on_drop = reported;
            std::future::pending::<()>().await;
        });
        drop(runtime);
        assert_eq!(dropped.try_recv(), Ok(()));
        assert!(task.join().await.is_err());
    }
}
