//! The standard test fixture: one server behind a link, one node and one source.

use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::{Consumer, Link, Load, Node, NodeSetup, Server, ServerSetup, Writer, writer::SCHEMA};

/// The name of the source and of its stream.
pub const SOURCE: &str = "shop";

/// A server, a link to it, and a node whose commands get the link's URL in `$URL`.
#[derive(Debug)]
pub struct Harness {
    pub server: Server,
    /// The proxy through which the node and the writer reach the server.
    pub link: Link,
    pub node: Node,
}

impl Harness {
    /// Starts the server, the link and the node, and captures the writer's tables as source `shop`.
    /// `program` is the node's binary.
    pub async fn start(program: impl AsRef<Path>) -> Result<Self> {
        Self::of(program, SCHEMA).await
    }

    /// Like `start`, with the tables that the SQL in `schema` creates.
    pub async fn of(program: impl AsRef<Path>, schema: &str) -> Result<Self> {
        let harness = Self::bare(Server::setup(), Node::setup(program)).await?;
        harness.captures(schema, "").await?;
        Ok(harness)
    }

    /// Starts the server, the link and the node, without adding a source.
    pub async fn bare(server: ServerSetup, node: NodeSetup) -> Result<Self> {
        let (server, node) = tokio::try_join!(server.start(), node.start())?;
        Self::with(server, node)
    }

    /// Combines an existing server and node, without adding a source.
    pub fn with(server: Server, mut node: Node) -> Result<Self> {
        let link = Link::to(server.port())?;
        node.set("URL", &link.url("postgres"));
        Ok(Self { server, link, node })
    }

    /// Creates the tables in `schema`, adds them as source `shop`, and waits for the state
    /// `following`. `options` is appended to `source add`.
    pub async fn captures(&self, schema: &str, options: &str) -> Result<()> {
        self.server.sql(schema).await?;
        let add = format!("source add {SOURCE} --url $URL {options}");
        self.node.run(&add).await?;
        self.node.until_state(SOURCE, "following").await?;
        Ok(())
    }

    /// Opens a consumer of all changes since the source was added.
    pub async fn consumer(&self) -> Result<Consumer> {
        Consumer::of(SOURCE).open(&[&self.node]).await
    }

    /// Starts a writer that connects through the link, and waits for its first commits.
    pub async fn writer(&self) -> Result<Writer> {
        let writer = Writer::start(&self.link.url("postgres"), Load::default());
        writer.commits(10).await?;
        Ok(writer)
    }

    /// Waits until all transactions committed so far are durable in the change log.
    pub async fn caught_up(&self) -> Result<()> {
        let mark = "SELECT pg_logical_emit_message(true, 'mark', '')";
        self.server.sql(mark).await?;
        let end = "SELECT pg_current_wal_flush_lsn() - '0/0'";
        let end: u64 = self.server.value(end).await?.parse()?;
        let what = "the change log to contain all committed transactions";
        let has_all = |status: &pgcapture_proto::admin::v1::SourceStatus| status.durable_lsn >= end;
        self.node.until_source(SOURCE, what, has_all).await?;
        Ok(())
    }

    /// Returns the whole change log, as the `tail` command prints it.
    pub async fn tail(&self) -> Result<Vec<Value>> {
        let all = format!("tail {SOURCE} --from earliest --exit-at-end");
        self.node.rows(&all).await
    }

    /// Waits for the change log to catch up, then returns the ids of all rows inserted into `t`, in
    /// change log order.
    pub async fn logged_ids(&self) -> Result<Vec<i64>> {
        self.caught_up().await?;
        let lines = self.tail().await?;
        let inserts = lines.iter().filter(|line| {
            let is = |name: &str, value: &str| line.get(name).is_some_and(|it| it == value);
            is("op", "INSERT") && is("table", "t")
        });
        let ids = inserts.map(|line| line.pointer("/new/id").and_then(Value::as_i64));
        ids.collect::<Option<_>>().context("a row has no id")
    }
}
