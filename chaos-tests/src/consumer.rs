//! A consumer: a plain gRPC client of the contract that comes back after every failure, and tells how far it is. What
//! it does with a session is its [`Manner`].

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use pgcapture_proto::pgcapture::{CaptureAck, capture_request::Type};
use pgcapture_world::{Capture, PATIENCE, Session};
use prost_types::Value;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};
use tonic::transport::Endpoint;

/// A consumer that cannot send an acknowledgement for this long leaves.
const ACK_WITHIN: Duration = Duration::from_secs(10);

/// Pause before the consumer connects again: short beside a node's start.
const RECONNECT_PAUSE: Duration = Duration::from_millis(30);

/// Pause between two of the markers that find out when the subscription has begun.
const MARKER_PAUSE: Duration = Duration::from_millis(250);

/// How far a consumer is; each manner tells what it counts.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Sessions it opened.
    pub sessions: u32,
    /// Messages it got.
    pub messages: u64,
    /// Existing rows among them.
    pub existing_rows: u64,
    /// Largest commit LSN it got.
    pub lsn: u64,
    /// Largest marker it got.
    pub marker: i64,
    /// Rows it sent back.
    pub sent_back: u32,
    /// Those of them that have not come again.
    pub awaited: usize,
    /// Why the last session ended or could not be opened.
    pub last_error: String,
}

/// Where a manner tells its progress.
pub type Told = watch::Sender<Progress>;

/// What a consumer asks for, and what it does with what comes. Its errors are failures of the harness.
pub trait Manner: Send + 'static {
    /// Returns the parameters of the call.
    fn wishes(&self) -> Vec<(&'static str, Value)>;

    /// Reads one session and returns why it ended.
    fn read(&mut self, stream: Capture, told: &Told)
    -> impl Future<Output = Result<String>> + Send;

    /// A session is over; without a cause when the consumer was told to leave it.
    fn ended(&mut self, cause: Option<&str>, told: &Told) -> Result<()>;
}

/// A consumer that runs.
#[derive(Debug)]
pub struct Consumer<M> {
    /// Every word ends the session; `true` says that none follows.
    leave: watch::Sender<bool>,
    pub(crate) progress: watch::Receiver<Progress>,
    task: JoinSet<Result<M>>,
}

impl<M: Manner> Consumer<M> {
    /// Consumes a uri at a node's address, over as many sessions as it takes.
    pub fn start(address: String, uri: &str, manner: M) -> Self {
        let (leave, is_over) = watch::channel(false);
        let (told, progress) = watch::channel(Progress::default());
        let mut task = JoinSet::new();
        task.spawn(consume(address, uri.to_owned(), manner, told, is_over));
        Self {
            leave,
            progress,
            task,
        }
    }

    /// Writes markers until one arrives: from then on the subscription misses nothing.
    pub(crate) async fn subscribe(&mut self, sql: &Session) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            write_marker(sql).await?;
            let Err(last) = self.reaches(MARKER_PAUSE, |now| now.marker > 0).await else {
                return Ok(());
            };
            ensure!(
                Instant::now() < deadline,
                "no change reached the consumer before any fault: {last}"
            );
        }
    }

    /// Waits until it has come so far, or has failed, which [`Self::stop`] then tells.
    ///
    /// # Errors
    ///
    /// When it has not in time; says how far it is.
    pub async fn reaches(
        &mut self,
        within: Duration,
        is_there: impl Fn(&Progress) -> bool,
    ) -> Result<(), String> {
        let is_in_time = timeout(within, self.progress.wait_for(is_there))
            .await
            .is_ok();
        let last = || format!("after {within:?}: {:?}", *self.progress.borrow());
        is_in_time.then_some(()).ok_or_else(last)
    }

    /// Cuts its connection; it comes back.
    pub fn cut(&self) {
        self.leave.send_replace(false);
    }

    /// Lets it leave; returns its manner, with what that has kept, and how far it came.
    ///
    /// # Errors
    ///
    /// When it has failed: the run is void.
    pub async fn stop(mut self) -> Result<(M, Progress)> {
        self.leave.send_replace(true);
        let ended = self.task.join_next().await.context("the consumer runs")?;
        let manner = ended?.context("the consumer failed")?;
        Ok((manner, self.progress.borrow().clone()))
    }
}

async fn consume<M: Manner>(
    address: String,
    uri: String,
    mut manner: M,
    told: Told,
    mut leave: watch::Receiver<bool>,
) -> Result<M> {
    loop {
        let (before, wishes) = (told.borrow().sessions, manner.wishes());
        let session = async {
            match open(&address, &uri, &wishes).await {
                Ok(stream) => {
                    told.send_modify(|progress| progress.sessions += 1);
                    manner.read(stream, &told).await
                }
                Err(error) => Ok(format!("{error:#}")),
            }
        };
        let cause = tokio::select! {
            ended = session => Some(ended?),
            _ = leave.changed() => None,
        };
        if told.borrow().sessions > before {
            manner.ended(cause.as_deref(), &told)?;
        }
        if let Some(cause) = cause {
            told.send_modify(|progress| progress.last_error = cause);
        }
        let is_over = leave.wait_for(|is_over| *is_over);
        if timeout(RECONNECT_PAUSE, is_over).await.is_ok() {
            return Ok(manner);
        }
    }
}

/// Opens a stream at a node's address.
pub(crate) async fn open(address: &str, uri: &str, wishes: &[(&str, Value)]) -> Result<Capture> {
    // Keepalives end a session on a node that is frozen or gone without a word.
    let channel = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_secs(2))
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(5))
        .connect()
        .await
        .context("connect")?;
    let stream = Capture::open(channel, uri, wishes).await;
    stream.context("open the stream")
}

/// Sends an answer; returns why the session is over when it cannot.
pub(crate) async fn send(stream: &Capture, answer: CaptureAck) -> Option<String> {
    match timeout(ACK_WITHIN, stream.send(Type::Ack(answer))).await {
        Ok(sent) => sent.err().map(|error| format!("{error:#}")),
        Err(_) => Some("the node takes no acks".to_owned()),
    }
}

/// Writes a row that says "everything before me has been written"; returns its id.
pub(crate) async fn write_marker(sql: &Session) -> Result<i64> {
    let next = "INSERT INTO public.marker
        SELECT coalesce(max(id), 0) + 1 FROM public.marker RETURNING id";
    Ok(sql.value(next).await?.parse()?)
}
