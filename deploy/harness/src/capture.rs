//! A low-level `Capture` call, as legacy clients make it. The test controls which requests are sent
//! and when.

use anyhow::{Context as _, Result, ensure};
use pgcapture_proto::{
    pgcapture::{
        CaptureAck, CaptureInit, CaptureMessage, CaptureRequest, Checkpoint, capture_request::Type,
        db_log_gateway_client::DbLogGatewayClient,
    },
    status::reason_for_failure,
};
use prost_types::{Struct, Value};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{Code, Status, Streaming, transport::Channel};

use crate::{consumer::text, wait::TIMEOUT};

/// The limit that legacy clients set, because a row can be large.
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Capacity of the outgoing request queue.
const REQUESTS_MAX: usize = 1_024;

/// An open `Capture` stream. Dropping it disconnects the consumer.
#[derive(Debug)]
pub struct Capture {
    requests: Option<mpsc::Sender<CaptureRequest>>,
    stream: Streaming<CaptureMessage>,
}

impl Capture {
    /// Opens a stream and sends the init request with `uri` and any parameters.
    pub async fn open(
        channel: Channel,
        uri: &str,
        parameters: &[(&str, Value)],
    ) -> Result<Self, Status> {
        let fields = parameters.iter();
        let fields = fields.map(|(name, value)| ((*name).to_owned(), value.clone()));
        let init = Type::Init(CaptureInit {
            uri: uri.to_owned(),
            parameters: (!parameters.is_empty()).then(|| Struct {
                fields: fields.collect(),
            }),
        });
        Self::call(channel, Some(init)).await
    }

    /// Opens a stream without sending an init request.
    pub async fn without_init(channel: Channel) -> Result<Self, Status> {
        Self::call(channel, None).await
    }

    /// Queues the first request before making the call, because a gateway may wait for that request
    /// before it responds.
    async fn call(channel: Channel, first: Option<Type>) -> Result<Self, Status> {
        let (requests, outbound) = mpsc::channel(REQUESTS_MAX);
        let first = first.map(|first| CaptureRequest {
            r#type: Some(first),
        });
        let outbound = tokio_stream::iter(first).chain(ReceiverStream::new(outbound));
        let client = DbLogGatewayClient::new(channel);
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
        let stream = client.capture(outbound).await?;
        Ok(Self {
            requests: Some(requests),
            stream: stream.into_inner(),
        })
    }

    /// Sends an arbitrary request.
    ///
    /// # Errors
    ///
    /// Fails if the request stream is closed.
    pub async fn send(&self, request: Type) -> Result<()> {
        let requests = self
            .requests
            .as_ref()
            .context("the request stream is closed")?;
        let r#type = Some(request);
        let sent = requests.send(CaptureRequest { r#type }).await;
        sent.ok()
            .context("the node no longer accepts requests on this stream")
    }

    /// Waits for the next message, without a timeout.
    ///
    /// # Errors
    ///
    /// Returns the final status when the stream ends. A normal end has [`Code::Ok`].
    pub async fn try_next(&mut self) -> Result<CaptureMessage, Status> {
        let message = self.stream.message().await;
        let message = message.map_err(|error| reason_for_failure(&mut self.stream, error))?;
        message.ok_or_else(|| Status::ok("the stream has ended"))
    }

    /// Waits for the next message.
    ///
    /// # Errors
    ///
    /// Fails on a timeout or if the stream ends.
    pub async fn next(&mut self) -> Result<CaptureMessage> {
        let message = timeout(TIMEOUT, self.try_next()).await;
        Ok(message.context("timed out waiting for a message")??)
    }

    /// Acknowledges one message.
    pub async fn ack(&self, message: &CaptureMessage) -> Result<()> {
        self.send_ack(message.checkpoint.clone(), "", false).await
    }

    /// Acknowledges a message and all earlier messages (a cumulative acknowledgement).
    pub async fn ack_up_to(&self, message: &CaptureMessage) -> Result<()> {
        self.send_ack(message.checkpoint.clone(), "", true).await
    }

    /// Requeues a message for redelivery.
    pub async fn requeue(&self, message: &CaptureMessage, reason: &str) -> Result<()> {
        self.send_ack(message.checkpoint.clone(), reason, false)
            .await
    }

    pub(crate) async fn send_ack(
        &self,
        checkpoint: Option<Checkpoint>,
        reason: &str,
        cumulative: bool,
    ) -> Result<()> {
        self.send(Type::Ack(CaptureAck {
            checkpoint,
            requeue_reason: reason.to_owned(),
            cumulative,
        }))
        .await
    }

    /// Receives the next message, acknowledges it and returns it.
    pub async fn take(&mut self) -> Result<CaptureMessage> {
        let message = self.next().await?;
        self.ack(&message).await?;
        Ok(message)
    }

    /// Receives and acknowledges messages up to the one with id `last`, and returns all their ids.
    ///
    /// # Errors
    ///
    /// Fails if the stream ends first, or if no message arrives in time.
    pub async fn take_until(&mut self, last: i64) -> Result<Vec<i64>> {
        let mut ids = Vec::new();
        while ids.last() != Some(&last) {
            ids.push(id(&self.take().await?));
        }
        Ok(ids)
    }

    /// Receives and acknowledges messages forever, while the test waits for something else.
    ///
    /// # Errors
    ///
    /// Fails if the stream ends, or if no message arrives in time.
    pub async fn take_forever(&mut self) -> Result<()> {
        loop {
            self.take().await?;
        }
    }

    /// Discards messages until the stream ends, and returns its final status.
    ///
    /// # Errors
    ///
    /// Fails if the stream does not end in time.
    pub async fn end(&mut self) -> Result<Status> {
        let end = async {
            loop {
                if let Err(status) = self.try_next().await {
                    return status;
                }
            }
        };
        timeout(TIMEOUT, end)
            .await
            .context("timed out waiting for the stream to end")
    }

    /// Closes the request stream (half-close).
    pub fn finish(&mut self) {
        self.requests = None;
    }

    /// Closes the request stream, waits for the response stream to end, and returns its final
    /// status.
    ///
    /// # Errors
    ///
    /// Fails if the stream does not end in time.
    pub async fn finish_and_wait(&mut self) -> Result<Status> {
        self.finish();
        self.end().await
    }

    /// Closes the stream gracefully. On success, all acknowledgements are durable.
    ///
    /// # Errors
    ///
    /// Fails unless the stream ends with status OK.
    pub async fn close(mut self) -> Result<()> {
        let status = self.finish_and_wait().await?;
        ensure!(status.code() == Code::Ok, "{status}");
        Ok(())
    }
}

/// Returns the first column of the message's row as an integer, or 0 if there is no such integer.
#[must_use]
pub fn id(message: &CaptureMessage) -> i64 {
    let change = message.change.as_ref();
    let rows = change.map(|change| [&change.new, &change.old]);
    let field = rows.and_then(|rows| rows.into_iter().flatten().next());
    let number = field.and_then(text).and_then(|text| text.parse().ok());
    number.unwrap_or_default()
}
