//! A simulated cluster network. Each node reaches every other node through a separate [`Link`], so
//! that tests can partition the network.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::{Context as _, Result};

use crate::{
    Node, NodeSetup,
    link::{Link, State},
};

/// Environment variable with the path of a node's routes file. The node rereads the file for every
/// new connection.
const ROUTES: &str = "PGCAPTURE_DEV_ROUTES";

/// The nodes, indexed from 0, and the links between them.
///
/// Call [`Self::update_links`] to update the links after stopping or starting a node, or after changing
/// `groups`.
#[derive(Debug)]
pub struct Network {
    pub nodes: Vec<Node>,
    /// The partitions: sets of nodes that can reach each other. Every node is in exactly one set.
    /// Empty if the network is not partitioned.
    pub groups: Vec<BTreeSet<usize>>,
    /// Keyed by the indexes `(from, to)`.
    links: BTreeMap<(usize, usize), Link>,
}

impl Network {
    /// Starts the nodes as one cluster and waits until they are ready.
    pub async fn start(setups: &[NodeSetup]) -> Result<Self> {
        let mut network = Self::create(setups)?;
        network.nodes.iter_mut().try_for_each(Node::launch)?;
        for node in &mut network.nodes {
            node.ready().await?;
        }
        Ok(network)
    }

    /// Creates the nodes and the links between them, without starting any node.
    pub fn create(setups: &[NodeSetup]) -> Result<Self> {
        let mut network = Self {
            nodes: Vec::new(),
            groups: Vec::new(),
            links: BTreeMap::new(),
        };
        for node in NodeSetup::create_together(setups)? {
            network.connect(node)?;
        }
        Ok(network)
    }

    /// Starts an additional node, which joins the cluster, and waits until it is ready.
    pub async fn add(&mut self, setup: &NodeSetup) -> Result<()> {
        let node = setup.create_joining(&self.nodes)?;
        self.connect(node)?;
        self.start_again(self.nodes.len() - 1).await
    }

    /// Restarts a stopped node on its existing data and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the node does not exist, is already running or does not become ready.
    pub async fn start_again(&mut self, node: usize) -> Result<()> {
        self.nodes.get_mut(node).context("no such node")?.launch()?;
        // The node cannot become ready until the other nodes can reach it.
        self.update_links().await?;
        let started = self.nodes.get_mut(node).context("no such node")?;
        started.ready().await
    }

    /// Returns whether the two nodes are in different partitions.
    #[must_use]
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        let group = |node: usize| self.groups.iter().position(|group| group.contains(&node));
        group(from) != group(to)
    }

    /// Opens the links within each partition, silences the links between partitions, and makes the
    /// links to stopped nodes refuse connections.
    pub async fn update_links(&self) -> Result<()> {
        for ((from, to), link) in &self.links {
            let is_dead = self
                .nodes
                .get(*to)
                .is_none_or(|node| node.process().is_none());
            let state = match (is_dead, self.is_cut(*from, *to)) {
                (true, _) => State::Refused,
                (false, true) => State::Silent,
                (false, false) => State::Open,
            };
            link.set(state).await?;
        }
        Ok(())
    }

    /// Creates the links between a node that is not yet running and the existing nodes, and
    /// rewrites every node's routes file.
    fn connect(&mut self, mut node: Node) -> Result<()> {
        let new = self.nodes.len();
        for (other, there) in self.nodes.iter().enumerate() {
            self.links.insert((new, other), Link::to(there.port())?);
            self.links.insert((other, new), Link::to(node.port())?);
        }
        let routes = node.file("routes").display().to_string();
        node.environment.push((ROUTES.to_owned(), routes));
        self.nodes.push(node);
        (0..self.nodes.len()).try_for_each(|from| self.write_routes(from))
    }

    /// Writes a node's routes file, with one `ADDRESS TARGET` line per link. The file is replaced
    /// atomically, because a running node reads it.
    fn write_routes(&self, from: usize) -> Result<()> {
        let mut routes = String::new();
        for (to, node) in self.nodes.iter().enumerate() {
            if let Some(link) = self.links.get(&(from, to)) {
                routes += &format!("{} 127.0.0.1:{}\n", node.address(), link.port());
            }
        }
        let node = self.nodes.get(from).context("no such node")?;
        let written = fs::write(node.file("routes.new"), routes);
        let written =
            written.and_then(|()| fs::rename(node.file("routes.new"), node.file("routes")));
        written.context("write the node's routes file")
    }
}
