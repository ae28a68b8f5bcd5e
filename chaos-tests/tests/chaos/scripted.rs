//! A mock gateway that runs a test's script, and builders for its messages.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use pgcapture_proto::pgcapture::{
    CaptureAck, CaptureMessage, CaptureRequest, Change, Checkpoint, Field,
    capture_request::Type,
    db_log_gateway_server::{DbLogGateway, DbLogGatewayServer},
    field::Value,
};
use tokio::{net::TcpListener, sync::mpsc, task::JoinSet};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming, transport::Server};

/// The gateway's side of one session.
pub(crate) struct Call {
    /// Session number, starting at 1.
    pub(crate) number: usize,
    pub(crate) is_peek: bool,
    pub(crate) acks: Acks,
    pub(crate) messages: mpsc::Sender<Result<CaptureMessage, Status>>,
}

/// The consumer's acknowledgements.
pub(crate) struct Acks(Streaming<CaptureRequest>);

impl Acks {
    /// Returns `None` once the consumer has disconnected.
    pub(crate) async fn next(&mut self) -> Option<CaptureAck> {
        loop {
            if let Some(Type::Ack(ack)) = self.0.message().await.ok()??.r#type {
                return Some(ack);
            }
        }
    }
}

/// Serves until it is dropped.
pub(crate) struct Gateway {
    pub(crate) address: String,
    pub(crate) sessions: Arc<AtomicUsize>,
    _server: JoinSet<()>,
}

impl Gateway {
    /// Starts a gateway that runs `script` for each session.
    pub(crate) async fn start<Played>(
        script: impl Fn(Call) -> Played + Send + Sync + 'static,
    ) -> Self
    where
        Played: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let sessions = Arc::default();
        let service = DbLogGatewayServer::new(Service(script, Arc::clone(&sessions)));
        let served =
            Server::builder().serve_with_incoming(service, TcpListenerStream::new(listener));
        let mut server = JoinSet::new();
        server.spawn(async { served.await.unwrap() });
        Self {
            address,
            sessions,
            _server: server,
        }
    }
}

struct Service<Script>(Script, Arc<AtomicUsize>);

#[tonic::async_trait]
impl<Script, Played> DbLogGateway for Service<Script>
where
    Script: Fn(Call) -> Played + Send + Sync + 'static,
    Played: Future<Output = ()> + Send + 'static,
{
    type CaptureStream = ReceiverStream<Result<CaptureMessage, Status>>;

    async fn capture(
        &self,
        request: Request<Streaming<CaptureRequest>>,
    ) -> Result<Response<Self::CaptureStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|request| request.r#type);
        let Some(Type::Init(init)) = first else {
            return Err(Status::invalid_argument("no init"));
        };
        let parameters = init.parameters.unwrap_or_default();
        let (messages, stream) = mpsc::channel(16);
        // The session's task ends with its stream, or at the latest with the test's runtime.
        let mut task = JoinSet::new();
        task.spawn(self.0(Call {
            number: self.1.fetch_add(1, Ordering::Relaxed) + 1,
            is_peek: parameters.fields.contains_key("Peek"),
            acks: Acks(requests),
            messages,
        }));
        task.detach_all();
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Returns a message that has only a checkpoint.
pub(crate) fn at(lsn: u64, seq: u32) -> CaptureMessage {
    CaptureMessage {
        checkpoint: Some(Checkpoint {
            lsn,
            seq,
            ..Checkpoint::default()
        }),
        ..CaptureMessage::default()
    }
}

/// Returns a transaction's single row, which has only an `id` column.
pub(crate) fn row(lsn: u64, table: &str, id: i64) -> CaptureMessage {
    let id = Field {
        name: "id".to_owned(),
        oid: 20,
        value: Some(Value::Binary(id.to_be_bytes().to_vec().into())),
        ..Field::default()
    };
    CaptureMessage {
        change: Some(Change {
            schema: "public".to_owned(),
            table: table.to_owned(),
            new: vec![id],
            ..Change::default()
        }),
        ..at(lsn, 1)
    }
}
