//! Node processes for benchmarks, with empty data directories on the disk being measured.

use anyhow::Context as _;
use pgcapture_harness::{Folder, Node, NodeSetup};

use super::{
    context::Bench,
    measure::{CpuScope, Meter, process_resident_mib},
};

/// On drop, the nodes are killed and their directory is removed.
#[derive(Debug)]
pub(super) struct Nodes {
    pub(super) all: Vec<Node>,
    _folder: Folder,
}

impl Nodes {
    /// Starts a cluster of the given size, or a standalone node for `None`.
    pub(super) async fn start(bench: &Bench, cluster: Option<usize>) -> anyhow::Result<Self> {
        let folder = bench.folder()?;
        let all = match cluster {
            Some(count) => setup(&folder)?.start_cluster(count).await?,
            None => vec![setup(&folder)?.start().await?],
        };
        Ok(Self {
            all,
            _folder: folder,
        })
    }

    pub(super) fn first(&self) -> anyhow::Result<&Node> {
        self.all.first().context("there are no nodes")
    }

    /// Starts measuring the total CPU time of all nodes.
    pub(super) fn meter(&self) -> Meter {
        CpuScope::Processes(self.all.iter().filter_map(Node::process).collect()).meter()
    }

    /// Returns the resident memory of the largest node, in MiB.
    pub(super) fn memory(&self) -> f64 {
        let processes = self.all.iter().filter_map(Node::process);
        processes.map(process_resident_mib).fold(0.0, f64::max)
    }
}

/// Returns the setup for a node that runs this binary in `folder`.
pub(super) fn setup(folder: &Folder) -> anyhow::Result<NodeSetup> {
    Ok(Node::setup(std::env::current_exe()?).within(folder.path()))
}

/// Returns the name of the node at a zero-based index.
pub(super) fn name(index: usize) -> String {
    format!("n{}", index + 1)
}
