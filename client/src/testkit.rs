//! A mock gateway for testing consumers. It serves real gRPC on its own port and needs no cluster.
//!
//! ```
//! use pgcapture::{Client, testkit::{Gateway, row}};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> pgcapture::Result<()> {
//! let gateway = Gateway::start().await;
//! gateway.insert(row("public.orders").set("id", 1_i64)).commit();
//!
//! let client = Client::builder(gateway.endpoints()).connect().await?;
//! let mut changes = client.consumer("test").stream("orders").subscribe_raw().await?;
//! changes.try_next().await?.expect("a change").ack().await?;
//! gateway.wait_for_acks(1).await;
//! # Ok(())
//! # }
//! ```
//!
//! The mock keeps one change log for all streams and a committed position per URI. It supports the
//! parameters `Tables`, `Operations`, `Boundaries`, `Truncate`, `Gaps`, `CommitTime`, `BatchSize`
//! and `MaxUnacked`, and ignores all others. Nothing is durable and nothing times out; call
//! `expire` to simulate a timeout. Its methods panic on misuse.

mod dumps;
mod log;
mod rows;
mod session;
mod shared;

use std::{net::SocketAddr, sync::Arc, time::SystemTime};

use pgcapture_proto::{
    admin::v1::dumps_server::DumpsServer,
    pgcapture::{self as proto, change::Operation, db_log_gateway_server::DbLogGatewayServer},
};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, transport::Server};

use log::{change, truncation};
use session::Service;
use shared::Shared;

pub use log::Answer;
pub use rows::{TestRow, row};

/// The same flow-control window as a real node.
const WINDOW: u32 = 8 * 1024 * 1024;

#[derive(Debug)]
struct Node {
    address: SocketAddr,
    down: CancellationToken,
}

/// A mock gateway with one or more nodes. Dropping it stops the nodes.
#[derive(Debug)]
pub struct Gateway {
    shared: Arc<Shared>,
    nodes: Vec<Node>,
    _servers: JoinSet<()>,
}

impl Gateway {
    /// Starts one node on a free port of the loopback interface.
    pub async fn start() -> Self {
        Self::cluster(1).await
    }

    /// Starts several nodes that share all state.
    pub async fn cluster(nodes: usize) -> Self {
        let shared = Arc::new(Shared::default());
        let mut servers = JoinSet::new();
        let mut started = Vec::new();
        for _ in 0..nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let address = listener
                .local_addr()
                .expect("a bound listener has an address");
            let down = CancellationToken::new();
            let service = Service {
                shared: Arc::clone(&shared),
                down: down.clone(),
            };
            let dumps = dumps::Service {
                shared: Arc::clone(&shared),
            };
            let stop = down.clone();
            servers.spawn(async move {
                let served = Server::builder()
                    .initial_stream_window_size(WINDOW)
                    .initial_connection_window_size(WINDOW)
                    .add_service(DbLogGatewayServer::new(service))
                    .add_service(DumpsServer::new(dumps))
                    .serve_with_incoming_shutdown(
                        TcpListenerStream::new(listener),
                        stop.cancelled_owned(),
                    );
                served.await.expect("the mock gateway serves");
            });
            started.push(Node { address, down });
        }
        Self {
            shared,
            nodes: started,
            _servers: servers,
        }
    }

    /// The addresses for [`Client::builder`](crate::Client::builder).
    #[must_use]
    pub fn endpoints(&self) -> String {
        let all: Vec<_> = self
            .nodes
            .iter()
            .map(|node| format!("http://{}", node.address))
            .collect();
        all.join(",")
    }

    /// Stops a node permanently.
    pub fn stop_node(&self, node: usize) -> &Self {
        if let Some(node) = self.nodes.get(node) {
            node.down.cancel();
        }
        self
    }

    /// Adds an INSERT to the open transaction.
    pub fn insert(&self, row: TestRow) -> &Self {
        self.change(Operation::Insert, Some(row), None)
    }

    /// Adds an UPDATE that does not change the key.
    pub fn update(&self, row: TestRow) -> &Self {
        self.change(Operation::Update, Some(row), None)
    }

    /// Adds an UPDATE with the old key, or with the old row under `REPLICA IDENTITY FULL`.
    pub fn update_from(&self, old: TestRow, new: TestRow) -> &Self {
        self.change(Operation::Update, Some(new), Some(old))
    }

    /// Adds a DELETE of the row with this key.
    pub fn delete(&self, key: TestRow) -> &Self {
        self.change(Operation::Delete, None, Some(key))
    }

    /// Adds a TRUNCATE of these tables, each given as `schema.table`.
    pub fn truncate(&self, tables: &[&str]) -> &Self {
        self.shared.log().push(truncation(tables));
        self
    }

    /// Commits the open transaction with the current time, which delivers its changes.
    pub fn commit(&self) -> &Self {
        self.commit_at(SystemTime::now())
    }

    /// Commits the open transaction with the given commit time.
    pub fn commit_at(&self, time: SystemTime) -> &Self {
        self.shared.log().commit(time);
        self.shared.touch();
        self
    }

    /// Delivers these rows as one range of a dump, at the current position between transactions.
    ///
    /// If one of them is requeued or the session is lost, the whole range is redelivered.
    pub fn dump(&self, rows: impl IntoIterator<Item = TestRow>) -> &Self {
        let rows = rows.into_iter().collect();
        self.shared.log().dump(rows, None);
        self.shared.touch();
        self
    }

    /// Adds existing table rows, which are delivered when a consumer requests them with
    /// [`Client::dump`](crate::Client::dump).
    pub fn existing(&self, rows: impl IntoIterator<Item = TestRow>) -> &Self {
        self.shared.log().existing.extend(rows);
        self
    }

    /// Appends a gap.
    pub fn gap(&self, reason: &str) -> &Self {
        self.shared.log().gap(reason);
        self.shared.touch();
        self
    }

    /// Disconnects every stream. Unacknowledged messages are redelivered.
    pub fn disconnect(&self) -> &Self {
        self.shared.disconnects.send_modify(|count| *count += 1);
        self
    }

    /// Redelivers all messages in flight, as if the acknowledgement timeout had expired.
    pub fn expire(&self) -> &Self {
        self.shared.log().expire();
        self.shared.touch();
        self
    }

    /// Forgets all acknowledgements, as if a node had died before storing them.
    pub fn forget_acks(&self) -> &Self {
        self.shared.log().forget_acks();
        self.shared.touch();
        self
    }

    /// Rejects the next attempt to open a stream.
    pub fn reject(&self, code: Code, message: &str) -> &Self {
        self.shared
            .log()
            .rejections
            .push_back((code, message.to_owned()));
        self
    }

    /// The init messages of all sessions, in order.
    #[must_use]
    pub fn inits(&self) -> Vec<proto::CaptureInit> {
        self.shared.log().inits.clone()
    }

    /// The authorization headers of all sessions, in order.
    #[must_use]
    pub fn authorizations(&self) -> Vec<Option<String>> {
        self.shared.log().authorizations.clone()
    }

    /// All acknowledgements and nacks, in arrival order.
    #[must_use]
    pub fn answers(&self) -> Vec<Answer> {
        self.shared.log().answers.clone()
    }

    /// The number of acknowledged messages across all URIs, including all those covered by
    /// cumulative acknowledgements.
    #[must_use]
    pub fn acked(&self) -> usize {
        self.shared.log().acked()
    }

    /// The number of fully acknowledged dump ranges across all URIs.
    #[must_use]
    pub fn finished_ranges(&self) -> usize {
        self.shared.log().finished_ranges()
    }

    /// Waits until `count` messages are acknowledged.
    pub async fn wait_for_acks(&self, count: usize) {
        self.wait_until(|gateway| gateway.acked() >= count).await;
    }

    /// Waits until `holds` returns true. It is evaluated after every change of the gateway's state.
    pub async fn wait_until(&self, mut holds: impl FnMut(&Self) -> bool) {
        let mut version = self.shared.version.subscribe();
        version.borrow_and_update();
        while !holds(self) {
            version
                .changed()
                .await
                .expect("the gateway holds the sender");
        }
    }

    fn change(&self, op: Operation, new: Option<TestRow>, old: Option<TestRow>) -> &Self {
        self.shared.log().push(change(op, new, old));
        self
    }
}
