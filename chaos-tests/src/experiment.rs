//! Infrastructure shared by all chaos scenarios: common options, the run directory, server and node
//! setup, and running a scenario to its result.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use pgcapture_harness::{Node, NodeSetup, SOURCE, Server, ServerSetup};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::signal::unix::{SignalKind, signal};

use crate::run_result::{RunResult, Tally};

/// Small segments and a low catch-up threshold, so that kills also hit segment rotation and the
/// switch between streaming and catch-up.
const CONFIG: &str = r#"
[log]
segment = "1MiB"

[agent]
catch_up_above = "4MiB"
follow_below = "512KiB"
catch_up_chunk = "2MiB"
"#;

/// A chaos scenario, implemented by its options type.
pub trait Experiment: Args {
    /// The scenario's counts and violations.
    type Tally: Tally;

    /// Returns the `scenario` field of the JSON output, if there is one.
    fn name(&self) -> Option<String> {
        None
    }

    /// Runs the scenario and checks it. Product violations go into `tally`. An error is a harness
    /// failure.
    fn run(&self, stage: &RunContext, tally: &mut Self::Tally) -> impl Future<Output = Result<()>>;
}

/// A scenario's options together with the common options.
#[derive(Debug, Args)]
pub struct Invocation<E: Experiment> {
    #[command(flatten)]
    experiment: E,
    /// Seed for all random choices; by default a random seed is chosen and printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Path of the node binary; defaults to `pgcapture` in this program's directory or its parent.
    #[arg(long, env = "PGCAPTURE_BIN")]
    binary: Option<PathBuf>,
    /// Directory of the PostgreSQL binaries; defaults to `PGCAPTURE_PG_BIN`, or else the newest
    /// installed version.
    #[arg(long)]
    pg_bin: Option<PathBuf>,
    /// Keep the run's directory; a failed run always keeps it.
    #[arg(long)]
    keep: bool,
}

impl<E: Experiment> Invocation<E> {
    /// Runs the scenario until it finishes or the process receives SIGINT or SIGTERM.
    pub async fn execute(&self) -> RunResult<E::Tally> {
        let seed = self.seed.unwrap_or_else(rand::random);
        eprintln!("seed {seed}");
        let mut tally = E::Tally::default();
        let ended = Box::pin(self.run(seed, &mut tally)).await;
        RunResult::new(self.experiment.name(), seed, tally, ended)
    }

    /// Runs the scenario in a temporary directory, which is kept on failure or on request.
    async fn run(&self, seed: u64, tally: &mut E::Tally) -> Result<()> {
        let dir = tempfile::Builder::new()
            .prefix("pgcapture-chaos-")
            .tempdir()
            .context("create a directory for the run")?;
        // PostgreSQL's OS user must be able to traverse the directory.
        let open = Permissions::from_mode(0o755);
        std::fs::set_permissions(&dir, open)
            .context("make the run's directory accessible to other users")?;
        let stage = RunContext {
            seed,
            dir: dir.path().to_owned(),
            binary: find_node(self.binary.as_deref())?,
            pg_bin: self.pg_bin.clone(),
        };
        let ended = tokio::select! {
            ended = self.experiment.run(&stage, tally) => ended,
            ended = interrupted() => ended,
        };
        if self.keep || ended.is_err() || tally.has_findings() {
            eprintln!("files of the run: {}", dir.keep().display());
        }
        ended
    }
}

/// Fails on SIGINT or SIGTERM, so that child processes are cleaned up instead of being left behind.
async fn interrupted() -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

/// Finds the node binary. Cargo puts this program in `examples`, one directory below it.
fn find_node(given: Option<&Path>) -> Result<PathBuf> {
    if let Some(given) = given {
        return given.canonicalize().context("the node's binary");
    }
    let own = std::env::current_exe().context("find this program")?;
    let folders = own.ancestors().skip(1).take(2);
    let candidates: Vec<_> = folders.map(|folder| folder.join("pgcapture")).collect();
    let found = candidates.iter().find(|path| path.is_file()).cloned();
    found.with_context(|| format!("none of {candidates:?} exists; use --binary"))
}

/// The environment of a run: its seed, directory and binaries.
#[derive(Debug)]
pub struct RunContext {
    pub(crate) seed: u64,
    /// Directory for the run's files.
    pub(crate) dir: PathBuf,
    pub(crate) binary: PathBuf,
    pg_bin: Option<PathBuf>,
}

impl RunContext {
    /// Returns a new random generator with the run's seed.
    pub(crate) fn random(&self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }

    /// Returns the setup of a server whose files are deleted with it. PostgreSQL checkpoints can be
    /// rare, because only processes are killed, never the machine.
    pub(crate) fn temp_server(&self) -> ServerSetup {
        let server = Server::setup().setting("max_wal_size", "2GB");
        match &self.pg_bin {
            Some(bin) => server.programs(bin),
            None => server,
        }
    }

    /// Returns the setup of a server whose files are kept in the run's directory.
    pub(crate) fn server(&self) -> ServerSetup {
        self.temp_server().within(&self.dir)
    }

    /// Returns the setup of a node whose files are kept in the run's directory.
    pub(crate) fn node(&self) -> NodeSetup {
        self.node_with("")
    }

    /// Like `node`, with further configuration lines, which start in the `[node]` section.
    pub(crate) fn node_with(&self, lines: &str) -> NodeSetup {
        let node = Node::setup(&self.binary).config(lines).config(CONFIG);
        node.within(&self.dir)
    }

    /// Starts a node that captures the `public` schema of `server`.
    pub(crate) async fn node_of(&self, server: &Server) -> Result<Node> {
        let (node, url) = (self.node().start().await?, server.url("postgres"));
        let add = format!("source add {SOURCE} --url {url} --tables 'public.*'");
        node.run(&add).await?;
        Ok(node)
    }
}
