//! What all experiments share: the options of a call, a folder, how servers and nodes are set up, and the way from
//! there to the verdict.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use pgcapture_world::{Node, NodeSetup, SOURCE, Server, ServerSetup};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::signal::unix::{SignalKind, signal};

use crate::verdict::{Tally, Verdict};

/// Small segments and a small catch-up threshold, so that kills also hit the change from one segment to
/// the next and from one way of reading the slot to the other.
const CONFIG: &str = r#"
[log]
segment = "1MiB"

[agent]
catch_up_above = "4MiB"
follow_below = "512KiB"
catch_up_chunk = "2MiB"
"#;

/// An experiment, known by its own options.
pub trait Experiment: Args {
    /// What it counts and finds.
    type Tally: Tally;

    /// Returns the `scenario` of its line, where that has one.
    fn name(&self) -> Option<String> {
        None
    }

    /// Runs and judges. What the product does wrong goes into `tally`; an error is a failure of the harness.
    fn run(&self, stage: &Stage, tally: &mut Self::Tally) -> impl Future<Output = Result<()>>;
}

/// An experiment with the options that all have.
#[derive(Debug, Args)]
pub struct Call<E: Experiment> {
    #[command(flatten)]
    experiment: E,
    /// Seed of all random choices; drawn and printed when not given.
    #[arg(long)]
    seed: Option<u64>,
    /// The built node; otherwise the `pgcapture` beside this program or in the folder above.
    #[arg(long, env = "PGCAPTURE_BIN")]
    binary: Option<PathBuf>,
    /// Directory of PostgreSQL's programs; otherwise what `PGCAPTURE_PG_BIN` names, or the newest installed.
    #[arg(long)]
    pg_bin: Option<PathBuf>,
    /// Keep the directory of the run; a run that fails keeps it anyway.
    #[arg(long)]
    keep: bool,
}

impl<E: Experiment> Call<E> {
    /// Runs the experiment to its end, or until this process is told to end.
    pub async fn verdict(&self) -> Verdict<E::Tally> {
        let seed = self.seed.unwrap_or_else(rand::random);
        eprintln!("seed {seed}");
        let mut tally = E::Tally::default();
        let ended = Box::pin(self.run(seed, &mut tally)).await;
        Verdict::new(self.experiment.name(), seed, tally, ended)
    }

    /// Runs in a directory of its own and decides whether that stays.
    async fn run(&self, seed: u64, tally: &mut E::Tally) -> Result<()> {
        let dir = tempfile::Builder::new()
            .prefix("pgcapture-chaos-")
            .tempdir()
            .context("create a directory for the run")?;
        // PostgreSQL's user must be able to traverse it.
        let open = Permissions::from_mode(0o755);
        std::fs::set_permissions(&dir, open).context("open it to others")?;
        let stage = Stage {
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

/// Fails when the run should be given up: processes are then ended in order, not left behind.
async fn interrupted() -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

/// Cargo puts this program into `examples`, one folder below the node.
fn find_node(given: Option<&Path>) -> Result<PathBuf> {
    if let Some(given) = given {
        return given.canonicalize().context("the node's binary");
    }
    let own = std::env::current_exe().context("find this program")?;
    let folders = own.ancestors().skip(1).take(2);
    let places: Vec<_> = folders.map(|folder| folder.join("pgcapture")).collect();
    let found = places.iter().find(|place| place.is_file()).cloned();
    found.with_context(|| format!("there is none of {places:?}; use --binary"))
}

/// What a run is set up with.
#[derive(Debug)]
pub struct Stage {
    pub(crate) seed: u64,
    /// Where the files of the run lie.
    pub(crate) dir: PathBuf,
    pub(crate) binary: PathBuf,
    pg_bin: Option<PathBuf>,
}

impl Stage {
    /// Returns the run's choices from their beginning.
    pub(crate) fn random(&self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }

    /// Describes a server whose files go with it. Checkpoints are rare: processes are killed here, never the machine.
    pub(crate) fn passing_server(&self) -> ServerSetup {
        let server = Server::setup().setting("max_wal_size", "2GB");
        match &self.pg_bin {
            Some(bin) => server.programs(bin),
            None => server,
        }
    }

    /// Describes a server whose files stay with those of the run.
    pub(crate) fn server(&self) -> ServerSetup {
        self.passing_server().within(&self.dir)
    }

    /// Describes such a node.
    pub(crate) fn node(&self) -> NodeSetup {
        Node::setup(&self.binary).config(CONFIG).within(&self.dir)
    }

    /// Starts a node that captures the schema `public` of a server.
    pub(crate) async fn node_of(&self, server: &Server) -> Result<Node> {
        let (node, url) = (self.node().start().await?, server.url("postgres"));
        let add = format!("source add {SOURCE} --url {url} --tables 'public.*'");
        node.run(&add).await?;
        Ok(node)
    }
}
