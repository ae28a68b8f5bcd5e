//! Task ownership and actor supervision.
//!
//! Every pgcapture task is spawned here, with a kind and a name. Dropping its [`Task`] aborts it,
//! so no task outlives its owner. `actix::Supervisor` is not used because, when tested, it did not
//! survive a panic and restarted the old actor value. [`supervise`] builds a new actor instead.

use std::{any::Any, time::Duration};

use actix::{Actor, Addr, Context};
use futures_util::future::BoxFuture;
use tokio::{
    sync::{oneshot, watch},
    task::{JoinError, JoinHandle},
};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug_span};

/// The purpose of a task, used as a label in metrics and spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TaskKind {
    /// Builds and rebuilds the pipeline of one source.
    Agent,
    /// Reads and decodes a slot.
    SlotReader,
    /// Reports positions to PostgreSQL.
    StatusUpdates,
    /// Polls the slot and the publication with SQL.
    SlotWatch,
    /// Notifies the decoder of the change log's durable position.
    DurableTail,
    /// Serves one consumer.
    Session,
    /// Delivers dump ranges to one subscription.
    RangeIntake,
    /// Persists committed positions.
    CursorSaver,
    /// Notifies the dump controller of cluster state changes.
    DumpController,
    /// Reads one range of a dump.
    Dumper,
    /// Polls the health of one dump source.
    ReplicaWatch,
    /// Applies a change log to another database.
    Applier,
    /// Tracks a change log as it moves between nodes.
    LogRoute,
    /// Reads one piece of a change log.
    LogRead,
    /// Writes a change log's Pulsar topic.
    TopicWriter,
    /// Receives a change log from another node.
    PeerReader,
    /// Keeps this node registered with the leader's dump controller.
    PeerRanges,
    /// Claims and releases subscription ownership.
    SubscriptionOwners,
    /// Starts and stops agents according to the cluster state.
    Sources,
    /// Keeps logical replicas replicating from their sources.
    Followers,
    /// Writes a source's changes to the targets of its sinks.
    Sinks,
    /// Sends heartbeats to the leader and holds this node's lease.
    Liveness,
    /// Assigns sources to nodes while this node is the leader.
    Placement,
    /// Serves gRPC or HTTP.
    Server,
    /// Runs Raft consensus.
    Raft,
    /// Returns freed memory to the operating system.
    Heap,
    /// Runs work for a CLI command.
    Tool,
}

impl TaskKind {
    /// Returns the stable label value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::SlotReader => "slot_reader",
            Self::StatusUpdates => "status_updates",
            Self::SlotWatch => "slot_watch",
            Self::DurableTail => "durable_tail",
            Self::Session => "session",
            Self::RangeIntake => "range_intake",
            Self::CursorSaver => "cursor_saver",
            Self::DumpController => "dump_controller",
            Self::Dumper => "dumper",
            Self::ReplicaWatch => "replica_watch",
            Self::Applier => "applier",
            Self::LogRoute => "log_route",
            Self::LogRead => "log_read",
            Self::TopicWriter => "topic_writer",
            Self::PeerReader => "peer_reader",
            Self::PeerRanges => "peer_ranges",
            Self::SubscriptionOwners => "homes",
            Self::Sources => "sources",
            Self::Followers => "followers",
            Self::Sinks => "sinks",
            Self::Liveness => "liveness",
            Self::Placement => "placement",
            Self::Server => "server",
            Self::Raft => "raft",
            Self::Heap => "heap",
            Self::Tool => "tool",
        }
    }
}

/// A running task. Dropping it aborts the task, and [`Task::join`] returns its result.
#[derive(Debug)]
pub struct Task<T> {
    handle: JoinHandle<T>,
}

impl<T> Task<T> {
    /// Waits for the task to finish. Cancellation-safe.
    ///
    /// # Panics
    ///
    /// If called again after it has returned, like `JoinHandle`.
    pub async fn join(&mut self) -> Result<T, TaskEnd> {
        (&mut self.handle).await.map_err(TaskEnd::from)
    }

    /// Asks the runtime to drop the task at its next await.
    pub fn abort(&self) {
        self.handle.abort();
    }

    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Why a task ended without a result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskEnd {
    #[error("panicked: {0}")]
    Panicked(String),
    #[error("was aborted")]
    Aborted,
}

impl From<JoinError> for TaskEnd {
    fn from(error: JoinError) -> Self {
        match error.try_into_panic() {
            Ok(panic) => Self::Panicked(panic_text(panic.as_ref())),
            Err(_) => Self::Aborted,
        }
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
        .to_owned()
}

/// Spawns a task on the current runtime.
///
/// # Panics
///
/// Outside a tokio runtime.
pub fn spawn<T: Send + 'static>(
    kind: TaskKind,
    name: &str,
    future: impl Future<Output = T> + Send + 'static,
) -> Task<T> {
    spawn_boxed(kind, name, Box::pin(future))
}

/// tokio instantiates about fifty functions for each spawned future type. Boxing gives most futures
/// the same type.
fn spawn_boxed<T: Send + 'static>(
    kind: TaskKind,
    name: &str,
    future: BoxFuture<'static, T>,
) -> Task<T> {
    let span = debug_span!("task", kind = kind.as_str(), name);
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place where tasks are spawned"
    )]
    let handle = tokio::spawn(future.instrument(span));
    Task { handle }
}

/// Owns the task of an actor that is not restarted. Once the task has ended, reports a panic with
/// the text `failure` and drops `permit`.
///
/// # Panics
///
/// Outside an actix `System` or a `LocalSet`.
pub(crate) fn supervise_once<P: 'static>(
    name: &'static str,
    failure: &'static str,
    mut task: Task<()>,
    permit: P,
) {
    actix::spawn(async move {
        if let Err(error) = task.join().await {
            tracing::error!(%error, "{failure}");
            metrics::counter!("pgcapture_actor_restarts_total", "actor" => name).increment(1);
        }
        drop(permit);
    });
}

/// A token that a supervised actor holds. Dropping it notifies the supervisor that the actor has
/// stopped.
#[derive(Debug)]
pub struct Alive {
    _dropped: oneshot::Sender<()>,
}

impl Alive {
    /// Returns the token for the actor and the receiver for its owner to await.
    #[must_use]
    pub fn pair() -> (Self, oneshot::Receiver<()>) {
        let (dropped_tx, dropped) = oneshot::channel();
        (
            Self {
                _dropped: dropped_tx,
            },
            dropped,
        )
    }
}

/// Starts an actor on the current arbiter. Whenever it stops or panics, builds a new one after
/// `pause`, until `shutdown` is cancelled.
///
/// The receiver holds the current address, or `None` between restarts.
///
/// # Panics
///
/// Outside an actix `System` or a `LocalSet`.
pub fn supervise<A>(
    name: &'static str,
    mut build: impl FnMut(Alive) -> A + 'static,
    pause: Duration,
    shutdown: CancellationToken,
) -> watch::Receiver<Option<Addr<A>>>
where
    A: Actor<Context = Context<A>>,
{
    let (addr_tx, addr) = watch::channel(None);
    actix::spawn(async move {
        while !shutdown.is_cancelled() {
            let (alive, dropped) = Alive::pair();
            addr_tx.send_replace(Some(build(alive).start()));
            tokio::select! {
                _ = dropped => {
                    tracing::error!(actor = name, "actor stopped unexpectedly; restarting it");
                    metrics::counter!("pgcapture_actor_restarts_total", "actor" => name).increment(1);
                }
                () = shutdown.cancelled() => break,
            }
            addr_tx.send_replace(None);
            tokio::select! {
                () = tokio::time::sleep(pause) => (),
                () = shutdown.cancelled() => break,
            }
        }
    });
    addr
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, rc::Rc};

    use actix::{Handler, Message};
    use tokio::task::LocalSet;

    use super::*;

    struct Fragile {
        life: u32,
        _alive: Alive,
    }

    impl Actor for Fragile {
        type Context = Context<Self>;
    }

    #[derive(Message)]
    #[rtype(result = "u32")]
    struct Life;

    #[derive(Message)]
    #[rtype(result = "()")]
    struct Panic;

    impl Handler<Life> for Fragile {
        type Result = u32;
        fn handle(&mut self, _: Life, _: &mut Self::Context) -> u32 {
            self.life
        }
    }

    impl Handler<Panic> for Fragile {
        type Result = ();
        fn handle(&mut self, _: Panic, _: &mut Self::Context) {
            panic!("on purpose");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_panicking_actor_is_restarted() {
        let start_count = Rc::new(Cell::new(0));
        let counted = Rc::clone(&start_count);
        let build = move |alive| {
            counted.set(counted.get() + 1);
            Fragile {
                life: counted.get(),
                _alive: alive,
            }
        };
        LocalSet::new()
            .run_until(async {
                let pause = Duration::from_secs(60);
                let mut addr = supervise("fragile", build, pause, CancellationToken::new());
                let first = addr
                    .wait_for(Option::is_some)
                    .await
                    .unwrap()
                    .clone()
                    .unwrap();
                assert_eq!(first.send(Life).await, Ok(1));
                assert!(first.send(Panic).await.is_err());
                addr.wait_for(Option::is_none).await.unwrap();
                let second = addr
                    .wait_for(Option::is_some)
                    .await
                    .unwrap()
                    .clone()
                    .unwrap();
                assert_eq!(second.send(Life).await, Ok(2));
            })
            .await;
    }

    #[tokio::test]
    async fn a_dropped_task_is_aborted() {
        let (done_tx, done) = oneshot::channel::<()>();
        let task = spawn(TaskKind::Tool, "waits for ever", async move {
            let _done_tx = done_tx;
            std::future::pending::<()>().await;
        });
        drop(task);
        assert!(done.await.is_err(), "the sender is dropped with its task");
    }

    #[tokio::test]
    async fn a_panic_is_reported_with_its_message() {
        let mut task = spawn(TaskKind::Tool, "panics", async { panic!("on purpose") });
        assert_eq!(
            task.join().await,
            Err::<(), _>(TaskEnd::Panicked("on purpose".to_owned()))
        );
    }
}
