//! Runs the blocking Kafka clients on a thread of their own.
//!
//! Dropping a future or the sink only signals the thread. The thread ends its current wait, aborts
//! its transaction and destroys its clients. Nothing waits for that: the next producer fences it.

use std::{
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    },
    thread,
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_engine::{
    codes::sink,
    dump::TableName,
    lsn::Lsn,
    sink::{error::SinkError, event::Batch, table::Table},
};
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{check, config::Config, session::Session};
use crate::sink::{Opened, Repairs, Sink, WriteError};

const IDLE_INTERVAL: Duration = Duration::from_secs(5);

struct Request {
    batch: Arc<Batch>,
    /// Whether resync requests are stored for the batch's deleted topics, so that the topics may be recreated.
    has_resyncs: bool,
    caller: oneshot::Sender<Result<Outcome, WriteError>>,
}

enum Outcome {
    Written,
    /// Nothing was written. See [`Session::deleted_topics`].
    DeletedTopics(Vec<(TableName, Lsn)>),
}

struct Worker {
    requests: SyncSender<Request>,
    repairs: Arc<dyn Repairs>,
    _stop: DropGuard,
}

fn spawn(run: impl FnOnce(CancellationToken) + Send + 'static) -> Result<DropGuard, SinkError> {
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    let thread = thread::Builder::new().name("kafka-sink".to_owned());
    match thread.spawn(move || run(stop)) {
        Ok(_) => Ok(guard),
        Err(error) => {
            let message = format!("cannot start a thread: {error}");
            Err(SinkError::new(&sink::UNAVAILABLE, message))
        }
    }
}

fn closed() -> SinkError {
    SinkError::new(&sink::UNAVAILABLE, "the Kafka producer has been closed")
}

/// A caller that has been dropped needs no result.
fn respond<T>(caller: oneshot::Sender<T>, result: T) {
    drop(caller.send(result));
}

pub(super) async fn check(
    config: Arc<Config>,
    tables: Vec<Arc<Table>>,
) -> Result<Vec<String>, SinkError> {
    let (caller, result) = oneshot::channel();
    let _stop = spawn(move |stop| respond(caller, check::check(&config, &tables, &stop)))?;
    result.await.map_err(|_| closed())?
}

pub(super) async fn open(
    config: Arc<Config>,
    repairs: Arc<dyn Repairs>,
) -> Result<Opened, SinkError> {
    let (caller, result) = oneshot::channel();
    let (requests, queue) = mpsc::sync_channel(1);
    let stop = spawn(move |stop| match Session::open(config, stop) {
        Ok(session) => {
            respond(caller, Ok(session.position()));
            serve(session, queue);
        }
        Err(error) => respond(caller, Err(error)),
    })?;
    Ok(Opened {
        position: result.await.map_err(|_| closed())??,
        sink: Box::new(Worker {
            requests,
            repairs,
            _stop: stop,
        }),
        stores_position: true,
    })
}

fn write(session: &mut Session, batch: &Batch, has_resyncs: bool) -> Result<Outcome, WriteError> {
    if !has_resyncs {
        let deleted = session.deleted_topics(batch)?;
        if !deleted.is_empty() {
            return Ok(Outcome::DeletedTopics(deleted));
        }
    }
    session.write(batch).map(|()| Outcome::Written)
}

fn serve(mut session: Session, queue: Receiver<Request>) {
    loop {
        match queue.recv_timeout(IDLE_INTERVAL) {
            Ok(Request {
                batch,
                has_resyncs,
                caller,
            }) => {
                let result = write(&mut session, &batch, has_resyncs);
                let has_failed = matches!(result, Err(WriteError::Failed(_)));
                respond(caller, result);
                if has_failed {
                    return;
                }
            }
            Err(RecvTimeoutError::Timeout) => session.idle(),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[async_trait]
impl Sink for Worker {
    async fn write(&mut self, batch: &Arc<Batch>) -> Result<(), WriteError> {
        let mut has_resyncs = false;
        loop {
            let (batch, (caller, result)) = (Arc::clone(batch), oneshot::channel());
            let sent = self.requests.try_send(Request {
                batch,
                has_resyncs,
                caller,
            });
            sent.map_err(|_| closed())?;
            let Outcome::DeletedTopics(tables) = result.await.map_err(|_| closed())?? else {
                return Ok(());
            };
            for (table, after) in tables {
                self.repairs
                    .request(&table, "its topic was deleted", after)
                    .await?;
            }
            has_resyncs = true;
        }
    }
}
