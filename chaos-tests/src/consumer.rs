//! A test consumer: a plain gRPC client that reconnects after every failure and reports its
//! progress. A [`Behavior`] defines how it handles a session.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use pgcapture_harness::{Capture, Session, TIMEOUT};
use pgcapture_proto::pgcapture::{CaptureAck, capture_request::Type};
use prost_types::Value;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};
use tonic::transport::Endpoint;

/// The consumer disconnects if sending an acknowledgement takes longer than this.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before reconnecting. Short compared with a node's startup time.
const RECONNECT_PAUSE: Duration = Duration::from_millis(30);

/// Interval between the markers that detect when the subscription has started.
const MARKER_PAUSE: Duration = Duration::from_millis(250);

/// A consumer's progress. Each `Behavior` updates only the fields that it tracks.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Sessions opened.
    pub sessions: u32,
    /// Messages received.
    pub messages: u64,
    /// Dumped rows among the messages.
    pub dumped_rows: u64,
    /// Highest commit LSN received.
    pub lsn: u64,
    /// Highest marker id received.
    pub marker: i64,
    /// Rows requeued.
    pub requeued: u32,
    /// Requeued rows that have not been redelivered yet.
    pub awaited: usize,
    /// Why the last session ended or could not be opened.
    pub last_error: String,
}

/// Channel on which a `Behavior` reports its progress.
pub type ProgressSender = watch::Sender<Progress>;

/// A consumer's behavior: its capture parameters and its handling of messages. An error from a
/// method is a harness failure.
pub trait Behavior: Send + 'static {
    /// Returns the parameters of the `Capture` call.
    fn parameters(&self) -> Vec<(&'static str, Value)>;

    /// Reads one session and returns why it ended.
    fn read(
        &mut self,
        stream: Capture,
        reported: &ProgressSender,
    ) -> impl Future<Output = Result<String>> + Send;

    /// Called when a session has ended. `cause` is `None` if the test disconnected the consumer.
    fn on_session_end(&mut self, cause: Option<&str>, reported: &ProgressSender) -> Result<()>;
}

/// Handle of a running consumer.
#[derive(Debug)]
pub struct Consumer<M> {
    /// Every send ends the current session. `true` also stops the consumer from reconnecting.
    leave: watch::Sender<bool>,
    pub(crate) progress: watch::Receiver<Progress>,
    task: JoinSet<Result<M>>,
}

impl<M: Behavior> Consumer<M> {
    /// Starts consuming `uri` from the node at `address`, reconnecting as often as needed.
    pub fn start(address: String, uri: &str, manner: M) -> Self {
        let (leave, is_over) = watch::channel(false);
        let (reported, progress) = watch::channel(Progress::default());
        let mut task = JoinSet::new();
        task.spawn(consume(address, uri.to_owned(), manner, reported, is_over));
        Self {
            leave,
            progress,
            task,
        }
    }

    /// Writes markers until one arrives. From then on, the subscription receives every change.
    pub(crate) async fn subscribe(&mut self, sql: &Session) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            write_marker(sql).await?;
            let Err(last) = self.wait_for(MARKER_PAUSE, |now| now.marker > 0).await else {
                return Ok(());
            };
            ensure!(
                Instant::now() < deadline,
                "no change reached the consumer before any fault: {last}"
            );
        }
    }

    /// Waits until the progress satisfies `is_there` or the consumer has failed. [`Self::stop`]
    /// reports such a failure.
    ///
    /// # Errors
    ///
    /// Returns a description of the current progress on timeout.
    pub async fn wait_for(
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

    /// Closes the connection. The consumer then reconnects.
    pub fn disconnect(&self) {
        self.leave.send_replace(false);
    }

    /// Stops the consumer and returns its `Behavior`, with the collected state, and its final
    /// progress.
    ///
    /// # Errors
    ///
    /// Fails if the consumer failed, which invalidates the run.
    pub async fn stop(mut self) -> Result<(M, Progress)> {
        self.leave.send_replace(true);
        let ended = self
            .task
            .join_next()
            .await
            .context("the consumer task is not running")?;
        let manner = ended?.context("the consumer failed")?;
        Ok((manner, self.progress.borrow().clone()))
    }
}

async fn consume<M: Behavior>(
    address: String,
    uri: String,
    mut manner: M,
    reported: ProgressSender,
    mut leave: watch::Receiver<bool>,
) -> Result<M> {
    loop {
        let (before, parameters) = (reported.borrow().sessions, manner.parameters());
        let session = async {
            match open(&address, &uri, &parameters).await {
                Ok(stream) => {
                    reported.send_modify(|progress| progress.sessions += 1);
                    manner.read(stream, &reported).await
                }
                Err(error) => Ok(format!("{error:#}")),
            }
        };
        let cause = tokio::select! {
            ended = session => Some(ended?),
            _ = leave.changed() => None,
        };
        if reported.borrow().sessions > before {
            manner.on_session_end(cause.as_deref(), &reported)?;
        }
        if let Some(cause) = cause {
            reported.send_modify(|progress| progress.last_error = cause);
        }
        let is_over = leave.wait_for(|is_over| *is_over);
        if timeout(RECONNECT_PAUSE, is_over).await.is_ok() {
            return Ok(manner);
        }
    }
}

/// Opens a capture stream on the node at `address`.
pub(crate) async fn open(
    address: &str,
    uri: &str,
    parameters: &[(&str, Value)],
) -> Result<Capture> {
    // Keepalives end the session if the node is frozen or died without closing the connection.
    let channel = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_secs(2))
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(5))
        .connect()
        .await
        .context("connect")?;
    let stream = Capture::open(channel, uri, parameters).await;
    stream.context("open the stream")
}

/// Sends an acknowledgement. If that fails, returns the reason why the session has ended.
pub(crate) async fn send(stream: &Capture, response: CaptureAck) -> Option<String> {
    match timeout(ACK_TIMEOUT, stream.send(Type::Ack(response))).await {
        Ok(sent) => sent.err().map(|error| format!("{error:#}")),
        Err(_) => Some("timed out sending an ack to the node".to_owned()),
    }
}

/// Inserts a marker row and returns its id. All earlier commits precede the marker in the stream.
pub(crate) async fn write_marker(sql: &Session) -> Result<i64> {
    let next = "INSERT INTO public.marker
        SELECT coalesce(max(id), 0) + 1 FROM public.marker RETURNING id";
    Ok(sql.value(next).await?.parse()?)
}
