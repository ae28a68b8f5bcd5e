//! `pgcapture dev`: a throw-away PostgreSQL, a sample shop, a load, and one node in this process or
//! several that are processes of their own.
//!
//! Everything lies in temporary folders and is gone on exit, however it is asked to end. With
//! `--pg URL` a running server is used: its slot, publication and sample schema are dropped again.
//! Nodes are asked over gRPC, as users do; other commands reach a cluster over its socket (`control`).

mod cluster;
mod commands;
mod control;
mod servers;
mod shop;

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Instant,
};

use clap::Args;
use pgcapture_commands::{Failure, Global, address, interrupt::Interrupt, show::output};
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::SourceDefinition;
use pgcapture_services::app;
use pgcapture_settings::config::{Config, DEFAULT_PORT};
use pgcapture_world::{Folder, Pulsar, Server, Stop};
use tokio_util::sync::CancellationToken;

pub(super) use self::commands::{DevCommand, every_node};
use self::{
    cluster::{Cluster, NODES_MAX, ports},
    control::{NodeState, NodeView},
    servers::{Servers, ServersArgs, no_server},
    shop::{Load, Shop, start_load},
};
use super::{config::cannot_start, orders, start::start_telemetry};

/// Name of the source and of its stream.
const STREAM: &str = "orders";

/// Name of a node that is alone.
const NAME: &str = "dev";

/// Slot and publication in a server that is not ours: not the names that a real source would have.
const FOREIGN_NAME: &str = "pgcapture_dev";

/// Rights of the folder: its user's alone.
const FOLDER_MODE: u32 = 0o700;

/// Arguments of `dev`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DevArgs {
    #[command(subcommand)]
    pub(super) command: Option<DevCommand>,
    /// Nodes; more than one are processes of their own and form a cluster.
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Write to a table at a rate: orders:500/s
    #[arg(long, value_name = "TABLE:RATE")]
    load: Option<Load>,
    /// Use a running PostgreSQL; slot, publication and sample schema are dropped on exit. What the URL does
    /// not say comes from PGPASSWORD and the others, and ~/.pgpass, as for psql.
    #[arg(long, value_name = "URL", conflicts_with = "pg_bin")]
    pg: Option<String>,
    /// Directory of initdb and postgres.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    #[command(flatten)]
    servers: ServersArgs,
    /// Keep the log in Apache Pulsar: in a topic, or in a namespace, pulsar://BROKER:6650/TENANT/NAMESPACE.
    #[arg(long, value_name = "PLACE")]
    log: Option<String>,
    /// Keep the log in a throw-away Apache Pulsar, from the distribution that PGCAPTURE_PULSAR_HOME names.
    #[arg(long, conflicts_with = "log")]
    pulsar: bool,
    /// Keep the node's files here instead of in a temporary folder.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Port for clients, and the following ones for more nodes; metrics are 90 above. 0 takes free
    /// ones.
    #[arg(long, default_value_t = pgcapture_settings::config::DEFAULT_PORT)]
    port: u16,
    /// For scripts: accepted and without effect while there is no console.
    #[arg(long)]
    headless: bool,
}

/// What runs the source.
#[derive(Debug)]
enum Nodes {
    /// One, in this process.
    One(Box<app::Node>),
    /// Several processes.
    Several(Box<Cluster>),
}

/// What `dev` runs.
#[derive(Debug)]
struct Dev {
    /// Takes orders for a cluster once everything runs.
    control: Option<control::Server>,
    nodes: Nodes,
    /// `None` until it is made.
    shop: Option<Shop>,
    servers: Servers,
    /// `None` when the user named a server.
    source: Option<Server>,
    /// Has the log, when it was asked for.
    pulsar: Option<Pulsar>,
    // Held so that the folder is removed last.
    _folder: Folder,
}

pub(super) async fn run(global: &Global, args: DevArgs) -> Result<(), Failure> {
    if let Some(command) = args.command {
        return commands::run(global, command).await;
    }
    start_telemetry(global, "warn");
    let began = Instant::now();
    let mut interrupt = Interrupt::listen()?;
    let mut dev = tokio::select! {
        dev = Box::pin(Dev::start(global, &args)) => dev?,
        () = interrupt.heard() => return Err(Failure::interrupted()),
    };
    dev.serve(&args, began, &mut interrupt).await;
    dev.stop().await
}

impl Dev {
    async fn start(global: &Global, args: &DevArgs) -> Result<Self, Failure> {
        let folder = make_folder(args)?;
        let nodes = start_nodes(global, args, folder.path());
        let (source, pulsar, nodes) = tokio::join!(start_source(args), start_pulsar(args), nodes);
        let nodes = nodes?;
        let mut dev = Self {
            control: None,
            nodes,
            shop: None,
            servers: Servers::default(),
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
            // The failure that is shown is the first one.
            drop(dev.stop().await);
            return Err(failure);
        }
        Ok(dev)
    }

    /// Makes the sample shop, captures it, registers where its rows are read from, and begins to take orders.
    async fn prepare(&mut self, args: &DevArgs) -> Result<(), Failure> {
        let (url, name) = match (&self.source, &args.pg) {
            (Some(server), _) => (server.url("postgres"), ""),
            (None, Some(url)) => (address::complete(url)?, FOREIGN_NAME),
            (None, None) => return Err(Failure::usage("no PostgreSQL to use")),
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
        // No event triggers in a server that is not ours.
        let ddl = if self.source.is_some() { "auto" } else { "off" };
        orders::add_source_with_ddl(&first, definition, ddl).await?;
        let (source, own) = ((first.as_str(), STREAM, url), self.source.as_ref());
        self.servers.start(&args.servers, source, own).await?;
        if matches!(self.nodes, Nodes::Several(_)) {
            let port = first.rsplit(':').next().and_then(|port| port.parse().ok());
            let port = port.unwrap_or_default();
            self.control = Some(control::Server::start(control::path(port)).await?);
        }
        Ok(())
    }

    /// Where the first node listens.
    fn first(&self) -> String {
        let first = self.nodes.view().into_iter().next();
        first.map(|node| node.endpoint).unwrap_or_default()
    }

    /// Prints the addresses and writes the load until it is told to stop.
    async fn serve(&mut self, args: &DevArgs, began: Instant, interrupt: &mut Interrupt) {
        let Some(shop) = &self.shop else { return };
        // The block is what the command is asked for: to stdout, where scripts find it. A stdout that
        // is gone is no reason to end.
        if let Err(error) = output::data(&self.block(shop, began)) {
            output::talk(&format!("cannot print the addresses: {error}\n"));
        }
        let stop_load = CancellationToken::new();
        let moved = self.servers.upgrade_url().and_then(|url| shop.at(&url));
        let shops = [shop.clone()].into_iter().chain(moved).collect();
        let mut load = args
            .load
            .map(|load| start_load(load, shops, stop_load.clone()));
        match (&mut self.nodes, &self.control) {
            (Nodes::Several(cluster), Some(control)) => tokio::select! {
                () = interrupt.heard() => (),
                () = cluster.serve(control) => (),
            },
            _ => interrupt.heard().await,
        }
        output::talk("stopping …\n");
        stop_load.cancel();
        if let Some(load) = &mut load
            && let Err(end) = load.join().await
        {
            tracing::warn!(%end, "the load did not end well");
        }
    }

    /// Where the log is kept; empty for the node's disk.
    fn log(&self, args: &DevArgs) -> String {
        let started = self.pulsar.as_ref().map(|pulsar| pulsar.topic(STREAM));
        let named = || args.log.as_deref().map(topic);
        started.or_else(named).unwrap_or_default()
    }

    fn block(&self, shop: &Shop, began: Instant) -> String {
        let seconds = began.elapsed().as_secs_f64();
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
            None => "the PostgreSQL that you named".to_owned(),
        };
        let servers = self.servers.lines(&format!("{STREAM}{endpoint}"));
        let pulsar = self.pulsar.as_ref().map(|pulsar| {
            let (topic, admin) = (pulsar.topic(STREAM), pulsar.admin());
            format!("  log       {topic}    its admin API  {admin}\n")
        });
        let pulsar = pulsar.unwrap_or_default();
        format!(
            "  {head}\n  source    {postgres}    stream  {STREAM}\n  database  {}\n{servers}{pulsar}  {tries}\n  \
             NOT FOR PRODUCTION: no TLS, data deleted on exit. Ctrl-C ends it.\n",
            shop.url
        )
    }

    /// Stops in order: orders, what we made in a foreign server, the nodes, our own servers.
    async fn stop(mut self) -> Result<(), Failure> {
        self.control = None;
        let cleaned = match &self.shop {
            Some(shop) if self.source.is_none() => self.leave_foreign_server(shop).await,
            _ => Ok(()),
        };
        let stopped = self.nodes.stop().await;
        for server in self.servers.all().chain(&mut self.source) {
            if let Err(error) = server.stop(Stop::Fast).await {
                tracing::warn!(%error, "PostgreSQL did not stop by itself and is killed");
            }
        }
        cleaned.and(stopped)
    }

    /// Drops what we made in a server that is not ours, through any node that lives.
    async fn leave_foreign_server(&self, shop: &Shop) -> Result<(), Failure> {
        let removed = match self.nodes.view().into_iter().find(NodeView::is_running) {
            Some(node) => orders::remove_source(&node.endpoint, STREAM).await,
            None => Err(Failure::usage(format!(
                "no node lives: slot and publication {FOREIGN_NAME} are left"
            ))
            .next("drop them in PostgreSQL")),
        };
        let dropped = shop.drop().await.map_err(|error| {
            let text = format!("{error}: the sample schema is left");
            Failure::new(1, error.explanation(), text)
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

async fn start_nodes(global: &Global, args: &DevArgs, folder: &Path) -> Result<Nodes, Failure> {
    if args.nodes > 1 {
        let cluster = Cluster::start(folder, args.nodes, args.port, global.verbose).await?;
        return Ok(Nodes::Several(Box::new(cluster)));
    }
    let mut config = Config::from_text("dev", "").map_err(|error| {
        output::talk(&format!("{error}\n"));
        Failure::silent(2)
    })?;
    NAME.clone_into(&mut config.node.name);
    config.node.data_dir = folder.to_owned();
    let (listen, metrics) = ports(args.port, 1)?;
    config.node.listen = SocketAddr::from((Ipv4Addr::LOCALHOST, listen));
    config.node.metrics = SocketAddr::from((Ipv4Addr::LOCALHOST, metrics));
    let node = app::start(&config).await;
    node.map(|node| Nodes::One(Box::new(node)))
        .map_err(|error| cannot_start(&error))
}

/// Names a topic in a namespace; leaves everything else as it is, right or wrong.
fn topic(place: &str) -> String {
    let path = place.split_once("://").map(|(_, path)| path);
    match path.map(|path| path.trim_end_matches('/').split('/').count()) {
        Some(3) => format!("{}/{STREAM}", place.trim_end_matches('/')),
        _ => place.to_owned(),
    }
}

/// Starts the source, unless the user named one.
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

/// Starts what has the log, when it was asked for.
async fn start_pulsar(args: &DevArgs) -> Result<Option<Pulsar>, Failure> {
    let none = |text: String| Failure::new(1, &codes::node::NO_PULSAR, text);
    if !args.pulsar {
        return Ok(None);
    }
    if Pulsar::find().is_none() {
        return Err(none("no distribution of Apache Pulsar is there".to_owned()));
    }
    let started = Pulsar::setup().optimized().start().await;
    started.map_err(|error| none(format!("{error:#}")))
}

/// Makes the folder of everything that the nodes keep. Passwords and rows lie in it: nobody else may look.
fn make_folder(args: &DevArgs) -> Result<Folder, Failure> {
    let make = || {
        let parent = args.data.as_deref();
        parent.map(fs::create_dir_all).transpose()?;
        let folder = Folder::new(parent)?;
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(FOLDER_MODE))?;
        anyhow::Ok(folder)
    };
    make().map_err(|error| {
        let text = format!("no temporary folder: {error:#}");
        Failure::new(1, &codes::node::DATA_DIR_UNWRITABLE, text)
    })
}
