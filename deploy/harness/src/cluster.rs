//! A test cluster: one PostgreSQL server and three nodes. Node indexes start at 0, so node 0 is
//! `n1`.

use anyhow::Result;

use crate::{Node, NodeSetup, SOURCE, Server, ServerSetup, wait::until};

/// Lists the nodes that are streaming from the server. The node name is the second part of
/// `application_name`.
const READERS: &str = "SELECT string_agg(split_part(application_name, '/', 2), ' ') \
     FROM pg_stat_replication WHERE application_name LIKE 'pgcapture/%' AND state = 'streaming'";

/// A PostgreSQL server and its nodes. Commands run on any node get the server's URL in `$URL`.
#[derive(Debug)]
pub struct Cluster {
    pub server: Server,
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Starts the server and the nodes, without adding a source.
    pub async fn start(server: ServerSetup, nodes: Vec<NodeSetup>) -> Result<Self> {
        let nodes = NodeSetup::start_together(nodes);
        let (server, mut nodes) = tokio::try_join!(server.start(), nodes)?;
        let url = server.url("postgres");
        nodes.iter_mut().for_each(|node| node.set("URL", &url));
        Ok(Self { server, nodes })
    }

    /// Creates the tables in `schema` and adds them as source `shop` through the first node.
    /// `options` is appended to `source add`.
    pub async fn captures(&self, schema: &str, options: &str) -> Result<()> {
        self.server.sql(schema).await?;
        let add = format!("source add {SOURCE} --url $URL {options}");
        self.node(0).run(&add).await?;
        Ok(())
    }

    /// Returns the node at `index`.
    ///
    /// # Panics
    ///
    /// Panics if `index` is out of range.
    #[must_use]
    #[expect(
        clippy::indexing_slicing,
        reason = "a test names nodes that it started"
    )]
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// Waits until the server reports a node that reads the slot, and returns that node's index.
    pub async fn owner(&self) -> Result<usize> {
        self.owner_when(|_| true).await
    }

    /// Waits until a node other than `before` reads the slot, and returns that node's index.
    pub async fn owner_after(&self, before: usize) -> Result<usize> {
        self.owner_when(|owner| owner != before).await
    }

    /// Returns the node that currently reads the slot, or `None` if no node does or the source is
    /// moving.
    pub async fn owner_now(&self) -> Result<Option<usize>> {
        // During a move the query briefly returns two names: the new reader has started before the
        // old one has exited.
        Ok(index_of(&self.server.value(READERS).await?))
    }

    async fn owner_when(&self, is_wanted: impl Fn(usize) -> bool) -> Result<usize> {
        until("an owner", async || {
            let owner = self.owner_now().await;
            let owner = owner.map_err(|error| format!("{error:#}"))?;
            let wanted = owner.filter(|owner| is_wanted(*owner));
            wanted.ok_or_else(|| format!("{owner:?}"))
        })
        .await
    }

    /// Moves the source to node `to` by running `slot move` on node `via`. Retries until the
    /// server reports the new owner.
    ///
    /// # Errors
    ///
    /// Fails on a timeout, with the output of the last command.
    pub async fn move_source(&self, via: usize, to: usize) -> Result<()> {
        let line = format!("slot move {SOURCE} n{}", to + 1);
        until(&line, async || {
            let owner = self.owner().await;
            if owner.map_err(|error| format!("{error:#}"))? == to {
                return Ok(());
            }
            let moved = self.node(via).output(&line).await;
            Err(format!("{moved:?}"))
        })
        .await
    }

    /// Waits until node `seen_by` reports a leader that is running, and returns the leader's index
    /// and term.
    pub async fn leader(&self, seen_by: usize) -> Result<(usize, u64)> {
        let leads = |health: &serde_json::Value| {
            let leader = health.get("leader")?.as_str().and_then(index_of)?;
            let is_alive = self.nodes.get(leader)?.process().is_some();
            let term = health.get("term")?.as_u64()?;
            is_alive.then_some((leader, term))
        };
        until("a leader", async || {
            let health = self.node(seen_by).output("cluster health -o json").await;
            let health = health.map_err(|error| format!("{error:#}"))?;
            let response = serde_json::from_str(&health.stdout).unwrap_or_default();
            leads(&response).ok_or_else(|| format!("{health:?}"))
        })
        .await
    }
}

fn index_of(name: &str) -> Option<usize> {
    name.strip_prefix('n')?
        .parse::<usize>()
        .ok()?
        .checked_sub(1)
}
