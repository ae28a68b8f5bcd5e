//! Reads the rows of a range from an external agent with `Agent.StreamDump`.

use std::time::Duration;

use futures_util::StreamExt as _;
use pgcapture_actors::dump::{DumpError, RowBatch, RowEvent};
use pgcapture_engine::{backoff::Backoff, lsn::Lsn};
use pgcapture_proto::pgcapture::{
    AgentDumpRequest, Change, DumpInfoResponse, Message, agent_client::AgentClient, message,
};
use prost::Message as _;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status, Streaming, transport::Channel};

use super::connect::{channel, describe, failed};

/// An agent that sends nothing for this long has failed. The subscription's changes are blocked in
/// the meantime.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A Go agent immediately rejects a range while its database lags. Retry here for this long,
/// because the controller's back-off would let the gateway get ahead of the database again.
const LAG_MAX: Duration = Duration::from_secs(3);
const LAG_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// Maximum row size: a source's default limit, plus room for the enclosing message.
const ROW_BYTES_MAX: usize = 65 << 20;

/// A batch is sent when it reaches this size, or at the end of the range.
const BATCH_BYTES: usize = 256 << 10;

/// An external agent. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Agent {
    address: String,
    client: AgentClient<Channel>,
}

impl Agent {
    pub(super) fn new(address: &str) -> Result<Self, DumpError> {
        let client = AgentClient::new(channel("agent", address)?);
        Ok(Self {
            address: address.to_owned(),
            client: client.max_decoding_message_size(ROW_BYTES_MAX),
        })
    }

    /// Sends the rows of a range from a snapshot that contains every commit before `at_least`.
    /// Stops if `rows` is closed.
    pub(super) async fn read(
        mut self,
        range: DumpInfoResponse,
        at_least: Lsn,
        rows: mpsc::Sender<RowEvent>,
    ) {
        let table = format!("{}.{}", range.schema, range.table);
        let request = AgentDumpRequest {
            min_lsn: at_least.0.saturating_sub(1),
            info: Some(range),
        };
        let read = tokio::select! {
            read = self.copy(&request, &rows) => read,
            () = rows.closed() => return,
        };
        let end = match read {
            Ok(()) => RowEvent::End,
            Err(status) if status.code() == Code::NotFound => {
                tracing::warn!(
                    agent = self.address,
                    table,
                    "skipped a range of a table that the agent does not have"
                );
                RowEvent::End
            }
            Err(status) => {
                let error = failed("agent", &self.address, describe(&status));
                let (code, next) = (error.error_code.code, error.error_code.next);
                tracing::warn!(code, next, table, "cannot read a range: {error}");
                RowEvent::Failed(error)
            }
        };
        // Fails only if the session has abandoned the range.
        drop(rows.send(end).await);
    }

    async fn copy(
        &mut self,
        request: &AgentDumpRequest,
        rows: &mpsc::Sender<RowEvent>,
    ) -> Result<(), Status> {
        let (mut stream, mut next) = self.open(request).await?;
        let (mut bytes, mut spans) = (Vec::new(), Vec::new());
        while let Some(change) = next {
            let r#type = Some(message::Type::Change(change));
            let row = Message { r#type }.encode_to_vec();
            // The offset and the length are both far below 4 GiB.
            spans.push((bytes.len() as u32, row.len() as u32));
            bytes.extend(row);
            // An error after the first row leaves the range incomplete. Map it to `Aborted` so that
            // it is not mistaken for a missing table.
            let received = with_idle_timeout(stream.message()).await;
            next = received.map_err(|status| Status::aborted(describe(&status)))?;
            if next.is_none() || bytes.len() >= BATCH_BYTES {
                let batch = RowBatch {
                    bytes: std::mem::take(&mut bytes).into(),
                    rows: std::mem::take(&mut spans),
                };
                let sent = rows.send(RowEvent::Rows(batch)).await;
                sent.map_err(|_| Status::cancelled("the range was cancelled"))?;
            }
        }
        Ok(())
    }

    /// Returns the stream and its first row: an agent may report an error in either.
    async fn open(
        &mut self,
        request: &AgentDumpRequest,
    ) -> Result<(Streaming<Change>, Option<Change>), Status> {
        let (deadline, mut backoff) = (Instant::now() + LAG_MAX, LAG_BACKOFF);
        loop {
            let opened = with_idle_timeout(async {
                let mut stream = self.client.stream_dump(request.clone()).await?.into_inner();
                let first = stream.next().await.transpose()?;
                Ok((stream, first))
            });
            match opened.await {
                Err(status)
                    if status.code() == Code::FailedPrecondition && Instant::now() < deadline =>
                {
                    sleep(backoff.next_delay(rand::random())).await;
                }
                opened => return opened,
            }
        }
    }
}

async fn with_idle_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let silent = |_| Status::deadline_exceeded(format!("no row received within {IDLE_TIMEOUT:?}"));
    timeout(IDLE_TIMEOUT, call).await.map_err(silent)?
}
