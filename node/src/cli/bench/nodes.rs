//! Nodes that are processes of their own, on empty disks in the directory that is measured.

use anyhow::Context as _;
use pgcapture_world::{Folder, Node, NodeSetup};

use super::{
    context::Bench,
    measure::{Meter, Whose, process_resident_mib},
};

/// They are killed and their folder is removed when this is dropped.
#[derive(Debug)]
pub(super) struct Nodes {
    pub(super) all: Vec<Node>,
    _folder: Folder,
}

impl Nodes {
    /// Starts a cluster of so many; for `None` a node that is alone.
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
        self.all.first().context("the first node")
    }

    /// Begins to count the processor time of all together.
    pub(super) fn meter(&self) -> Meter {
        Whose::Processes(self.all.iter().filter_map(Node::process).collect()).meter()
    }

    /// Resident memory of the largest, in MiB.
    pub(super) fn memory(&self) -> f64 {
        let processes = self.all.iter().filter_map(Node::process);
        processes.map(process_resident_mib).fold(0.0, f64::max)
    }
}

/// Describes a node of this program in a folder.
pub(super) fn setup(folder: &Folder) -> anyhow::Result<NodeSetup> {
    Ok(Node::setup(std::env::current_exe()?).within(folder.path()))
}

/// What a cluster calls a node, counted from 0.
pub(super) fn name(index: usize) -> String {
    format!("n{}", index + 1)
}
