//! `pgcapture dev`: a temporary PostgreSQL, a sample shop, a write load, and either one in-process
//! node or several node processes.
//!
//! All data is in temporary directories and is removed on exit, however the exit is requested. With
//! `--pg URL` an existing server is used, and the slot, publication and sample schema are dropped
//! on exit. Nodes are called over gRPC, as a user would. Other commands control a cluster through
//! its Unix socket (see `control`).

mod cluster;
mod commands;
mod control;
mod servers;
mod shop;
mod sinks;

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Args;
use pgcapture_cli::{Failure, Global, address, interrupt::Interrupt, show::output};
use pgcapture_config::config::{Config, DEFAULT_PORT};
use pgcapture_engine::codes;
use pgcapture_harness::{Folder, Pulsar, Server, Stop};
use pgcapture_proto::admin::v1::SourceDefinition;
use pgcapture_server::app;
use tokio_util::sync::CancellationToken;

pub use self::commands::every_node;
use self::{
    cluster::{Cluster, NODES_MAX, ports},
    commands::DevCommand,
    control::{NodeState, NodeView},
    servers::{Servers, ServersArgs, no_server},
    shop::{Load, Shop, start_load},
    sinks::{Sinks, SinksArgs},
};
use crate::admin_calls;

/// Name of the source and its stream.
const STREAM: &str = "orders";

/// Name of the node in single-node mode.
const NAME: &str = "dev";

/// Slot and publication name on a user-supplied server, chosen not to collide with a real source's
/// names.
const FOREIGN_NAME: &str = "pgcapture_dev";

/// Only the owner may access the directory.
const FOLDER_MODE: u32 = 0o700;

/// Arguments of `dev`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DevArgs {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Number of nodes; more than one run as separate processes and form a cluster.
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Generate writes to a table at a fixed rate, such as orders:500/s
    #[arg(long, value_name = "TABLE:RATE")]
    load: Option<Load>,
    /// Use an existing PostgreSQL server; the slot, publication and sample schema are dropped on
    /// exit.
    ///
    /// Settings missing from the URL come from PGPASSWORD, the other PG environment variables and
    /// ~/.pgpass, as in psql.
    #[arg(long, value_name = "URL", conflicts_with = "pg_bin")]
    pg: Option<String>,
    /// Directory that contains initdb and postgres.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    #[command(flatten)]
    servers: ServersArgs,
    #[command(flatten)]
    sinks: SinksArgs,
    /// Store the change log in Apache Pulsar, given a topic or a namespace
    /// (pulsar://BROKER:6650/TENANT/NAMESPACE).
    #[arg(long, value_name = "PLACE")]
    log: Option<String>,
    /// Store the change log in a temporary Apache Pulsar, started from the distribution in
    /// PGCAPTURE_PULSAR_HOME.
    #[arg(long, conflicts_with = "log")]
    pulsar: bool,
    /// Put the node's files under this directory instead of the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Client port of the first node; 0 selects free ports.
    ///
    /// Further nodes use the following ports. Each node's metrics port is its client port plus 90.
    #[arg(long, default_value_t = pgcapture_config::config::DEFAULT_PORT)]
    port: u16,
    /// Accepted for scripts; has no effect, because no browser is opened.
    #[arg(long)]
    headless: bool,
}

impl DevArgs {
    /// Returns whether the command runs nodes. Its subcommands only control nodes that already run.
    #[must_use]
    pub const fn runs_node(&self) -> bool {
        self.command.is_none()
    }
}

/// The nodes that run the source.
#[derive(Debug)]
enum Nodes {
    /// One node in this process.
    One(Box<app::Node>),
    /// A cluster of node processes.
    Several(Box<Cluster>),
}

/// Everything that `dev` has started.
#[derive(Debug)]
struct Dev {
    /// The control socket. Set only for a cluster, once everything is running.
    control: Option<control::Server>,
    nodes: Nodes,
    /// `None` until the shop is created.
    shop: Option<Shop>,
    servers: Servers,
    sinks: Sinks,
    /// `None` for a user-supplied server.
    source: Option<Server>,
    /// The temporary Pulsar, with `--pulsar`.
    pulsar: Option<Pulsar>,
    // Declared last so that the directory is removed last.
    _folder: Folder,
}

/// Runs the development environment, or a subcommand that controls a running one.
pub async fn run(global: &Global, args: DevArgs) -> Result<(), Failure> {
    if let Some(command) = args.command {
        return commands::run(global, command).await;
    }
    global.start_telemetry("warn");
    let started = Instant::now();
    let mut interrupt = Interrupt::listen()?;
    let mut dev = tokio::select! {
        dev = Box::pin(Dev::start(global, &args)) => dev?,
        () = interrupt.recv() => return Err(Failure::interrupted()),
    };
    dev.serve(&args, started, &mut interrupt).await;
    dev.stop().await
}

impl Dev {
    async fn start(global: &Global, args: &DevArgs) -> Result<Self, Failure> {
        let sinks = Sinks::new(&args.sinks)?;
        let folder = make_folder(args)?;
        let nodes = start_nodes(global, args, &sinks, folder.path());
        let (source, pulsar, nodes) = tokio::join!(start_source(args), start_pulsar(args), nodes);
        let nodes = nodes?;
        let mut dev = Self {
            control: None,
            nodes,
            shop: None,
            servers: Servers::default(),
            sinks,
            source: None,
            pulsar: None,
            _folder: folder,
        };
        let prepared = match (source, pulsar) {
            (Ok(source), Ok(pulsar)) => {
                (dev.source, dev.pulsar) = (source, pulsar);
                dev.prepare(args).await
            }
            (Err(failure), _) | (_, Err(failure)) => Err(failure),
        };
        if let Err(failure) = prepared {
            // Report the original failure, not one from the cleanup.
            drop(dev.stop().await);
            return Err(failure);
        }
        Ok(dev)
    }

    /// Creates the sample shop, adds the source, its dump sources and its sink, and opens the control
    /// socket.
    async fn prepare(&mut self, args: &DevArgs) -> Result<(), Failure> {
        let (url, name) = match (&self.source, &args.pg) {
            (Some(server), _) => (server.url("postgres"), ""),
            (None, Some(url)) => (address::complete(url)?, FOREIGN_NAME),
            (None, None) => return Err(Failure::usage("no PostgreSQL server to use")),
        };
        let shop = Shop::create(&url, self.source.is_none()).await?;
        let tables = vec![format!("{}.*", shop.schema)];
        self.shop = Some(shop);
        let first = self.first();
        let definition = SourceDefinition {
            name: STREAM.to_owned(),
            stream: STREAM.to_owned(),
            url: url.clone(),
            slot: name.to_owned(),
            publication: name.to_owned(),
            tables,
            log: self.log(args),
            ..SourceDefinition::default()
        };
        // Do not install event triggers on a user-supplied server.
        let ddl = if self.source.is_some() { "auto" } else { "off" };
        admin_calls::add_source_with_ddl(&first, definition, ddl).await?;
        let own = self.source.as_ref();
        self.servers
            .start(&args.servers, &first, STREAM, url, own)
            .await?;
        self.sinks.add(&first, STREAM).await?;
        if matches!(self.nodes, Nodes::Several(_)) {
            let port = first.rsplit(':').next().and_then(|port| port.parse().ok());
            let port = port.unwrap_or_default();
            self.control = Some(control::Server::start(control::path(port)).await?);
        }
        Ok(())
    }

    /// Returns the first node's address.
    fn first(&self) -> String {
        let first = self.nodes.view().into_iter().next();
        first.map(|node| node.endpoint).unwrap_or_default()
    }

    /// Prints the addresses and generates the load until interrupted.
    async fn serve(&mut self, args: &DevArgs, started: Instant, interrupt: &mut Interrupt) {
        let Some(shop) = &self.shop else { return };
        // The address block is this command's data, so it goes to stdout for scripts. A closed
        // stdout is not a reason to exit.
        if let Err(error) = output::data(&self.block(shop, started)) {
            output::stderr(&format!("cannot print the addresses: {error}\n"));
        }
        let stop_load = CancellationToken::new();
        let moved = self.servers.upgrade_url().and_then(|url| shop.at(&url));
        let shops = [shop.clone()].into_iter().chain(moved).collect();
        let mut load = args
            .load
            .map(|load| start_load(load, shops, stop_load.clone()));
        match (&mut self.nodes, &self.control) {
            (Nodes::Several(cluster), Some(control)) => tokio::select! {
                () = interrupt.recv() => (),
                () = cluster.serve(control) => (),
            },
            _ => interrupt.recv().await,
        }
        output::stderr("stopping …\n");
        stop_load.cancel();
        if let Some(load) = &mut load
            && let Err(end) = load.join().await
        {
            tracing::warn!(%end, "the load generator did not stop cleanly");
        }
    }

    /// Returns the change log's topic, or an empty string for the node's disk.
    fn log(&self, args: &DevArgs) -> String {
        let started = self.pulsar.as_ref().map(|pulsar| pulsar.topic(STREAM));
        let named = || args.log.as_deref().map(topic);
        started.or_else(named).unwrap_or_default()
    }

    fn block(&self, shop: &Shop, started: Instant) -> String {
        let seconds = started.elapsed().as_secs_f64();
        let dev = format!("pgcapture {} dev", env!("CARGO_PKG_VERSION"));
        let ready =
            format!("data in a temporary folder (deleted on exit)    ready in {seconds:.1} s");
        let at = |address: &str| format!(" --endpoint {address}");
        let first = self.first();
        let is_default = first.ends_with(&format!(":{DEFAULT_PORT}"));
        let endpoint = if is_default {
            String::new()
        } else {
            at(&first)
        };
        let nodes = self.nodes.view().into_iter();
        let (listen, metrics): (Vec<_>, Vec<_>) =
            nodes.map(|it| (it.endpoint, it.metrics_url)).unzip();
        let console = metrics
            .first()
            .map_or("", |it| it.trim_end_matches("metrics"))
            .to_owned();
        let (count, last) = (listen.len(), at(listen.last().unwrap_or(&first)));
        let (listen, metrics) = (listen.join(", "), metrics.join(", "));
        let dump = format!(
            "pgcapture dump start {STREAM} --table {}.orders{endpoint}",
            shop.schema
        );
        let (head, tries) = if count == 1 {
            (
                format!(
                    "{dev} – {ready}\n  gRPC      {listen} (reflection on)    metrics  {metrics}"
                ),
                format!(
                    "try:  pgcapture tail {STREAM}{endpoint}    pgcapture source ls{endpoint}    pgcapture dev status -o env{endpoint}\n  \
                     or:   {dump}"
                ),
            )
        } else {
            (
                format!(
                    "{dev} cluster, {count} nodes – {ready}\n  gRPC      {listen} (reflection on)\n  metrics   {metrics}"
                ),
                format!(
                    "try:  pgcapture tail {STREAM}{last}    pgcapture slot ls{endpoint}    pgcapture cluster status{endpoint}\n  \
                     then: pgcapture dev kill 2{endpoint}    pgcapture dev start 2{endpoint}    pgcapture dev partition 1 2,3{endpoint}    pgcapture dev heal{endpoint}\n  \
                     or:   {dump}    pgcapture dev status{endpoint}"
                ),
            )
        };
        let postgres = match &self.source {
            Some(server) => format!("postgres on :{} (started by pgcapture)", server.port()),
            None => "the PostgreSQL server that you specified".to_owned(),
        };
        let servers = self.servers.lines(&format!("{STREAM}{endpoint}"));
        let sinks = self.sinks.lines(&endpoint);
        let pulsar = self.pulsar.as_ref().map(|pulsar| {
            let (topic, admin) = (pulsar.topic(STREAM), pulsar.admin());
            format!("  log       {topic}    its admin API  {admin}\n")
        });
        let pulsar = pulsar.unwrap_or_default();
        format!(
            "  {head}\n  console   {console}\n  source    {postgres}    stream  {STREAM}\n  database  {}\n{servers}{sinks}{pulsar}  {tries}\n  \
             NOT FOR PRODUCTION: no TLS, data deleted on exit. Ctrl-C ends it.\n",
            shop.url
        )
    }

    /// Shuts down in this order: the control socket, our objects on a user-supplied server, the
    /// nodes, our own servers.
    async fn stop(mut self) -> Result<(), Failure> {
        self.control = None;
        let cleaned = match &self.shop {
            Some(shop) if self.source.is_none() => self.clean_foreign_server(shop).await,
            _ => Ok(()),
        };
        let stopped = self.nodes.stop().await;
        for server in self.servers.all().chain(&mut self.source) {
            if let Err(error) = server.stop(Stop::Fast).await {
                tracing::warn!(%error, "PostgreSQL did not shut down gracefully and is being killed");
            }
        }
        cleaned.and(stopped)
    }

    /// Drops the objects created on a user-supplied server, through any running node.
    async fn clean_foreign_server(&self, shop: &Shop) -> Result<(), Failure> {
        let removed = match self.nodes.view().into_iter().find(NodeView::is_running) {
            Some(node) => admin_calls::remove_source(&node.endpoint, STREAM).await,
            None => Err(Failure::usage(format!(
                "no node is running: slot and publication {FOREIGN_NAME} were not dropped"
            ))
            .next("drop them in PostgreSQL")),
        };
        let dropped = shop.drop().await.map_err(|error| {
            let text = format!("{error}: the sample schema was not dropped");
            Failure::new(1, error.error_code(), text)
        });
        removed.and(dropped)
    }
}

impl Nodes {
    fn view(&self) -> Vec<NodeView> {
        match self {
            Self::One(node) => vec![NodeView {
                node: 1,
                name: NAME.to_owned(),
                state: NodeState::Running,
                endpoint: node.listen.to_string(),
                metrics_url: format!("http://{}/metrics", node.metrics),
                pid: Some(std::process::id()),
                cut_off_from: Vec::new(),
            }],
            Self::Several(cluster) => cluster.view(),
        }
    }

    async fn stop(self) -> Result<(), Failure> {
        match self {
            Self::One(node) => {
                let unclean = &codes::node::UNCLEAN_STOP;
                let is_clean = node.stop().await;
                is_clean
                    .then_some(())
                    .ok_or_else(|| Failure::new(1, unclean, unclean.title))
            }
            Self::Several(cluster) => {
                cluster.stop().await;
                Ok(())
            }
        }
    }
}

async fn start_nodes(
    global: &Global,
    args: &DevArgs,
    sinks: &Sinks,
    folder: &Path,
) -> Result<Nodes, Failure> {
    if args.nodes > 1 {
        let cluster = Cluster::start(folder, args.nodes, args.port, global.verbose, sinks).await?;
        return Ok(Nodes::Several(Box::new(cluster)));
    }
    let mut config =
        Config::from_text("dev", &format!("[node]\n{}", sinks.config())).map_err(|error| {
            output::stderr(&format!("{error}\n"));
            Failure::silent(2)
        })?;
    NAME.clone_into(&mut config.node.name);
    config.node.data_dir = folder.to_owned();
    let (listen, metrics) = ports(args.port, 1)?;
    config.node.listen = SocketAddr::from((Ipv4Addr::LOCALHOST, listen));
    config.node.metrics = SocketAddr::from((Ipv4Addr::LOCALHOST, metrics));
    let node = app::start(&config).await;
    node.map(|node| Nodes::One(Box::new(node)))
        .map_err(|error| Failure::cannot_start(&error, app::error_code(&error)))
}

/// Appends the topic name if `url` is a namespace. Any other value is returned unchanged and
/// unvalidated.
fn topic(url: &str) -> String {
    let path = url.split_once("://").map(|(_, path)| path);
    match path.map(|path| path.trim_end_matches('/').split('/').count()) {
        Some(3) => format!("{}/{STREAM}", url.trim_end_matches('/')),
        _ => url.to_owned(),
    }
}

/// Starts the source server, unless the user supplied one.
async fn start_source(args: &DevArgs) -> Result<Option<Server>, Failure> {
    if args.pg.is_some() {
        return Ok(None);
    }
    let mut setup = Server::setup();
    if let Some(programs) = &args.pg_bin {
        setup = setup.programs(programs);
    }
    setup.start().await.map(Some).map_err(no_server)
}

/// Starts a temporary Pulsar if `--pulsar` is set.
async fn start_pulsar(args: &DevArgs) -> Result<Option<Pulsar>, Failure> {
    let none = |text: String| Failure::new(1, &codes::node::NO_PULSAR, text);
    if !args.pulsar {
        return Ok(None);
    }
    if Pulsar::find().is_none() {
        return Err(none("no Apache Pulsar distribution was found".to_owned()));
    }
    let started = Pulsar::setup().optimized().start().await;
    started.map_err(|error| none(format!("{error:#}")))
}

/// Creates the nodes' data directory. It is private to the owner because it contains passwords and
/// rows.
fn make_folder(args: &DevArgs) -> Result<Folder, Failure> {
    let make = || {
        let parent = args.data.as_deref();
        parent.map(fs::create_dir_all).transpose()?;
        let folder = Folder::new(parent)?;
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(FOLDER_MODE))?;
        anyhow::Ok(folder)
    };
    make().map_err(|error| {
        let text = format!("cannot create a temporary directory: {error:#}");
        Failure::new(1, &codes::node::DATA_DIR_UNWRITABLE, text)
    })
}
