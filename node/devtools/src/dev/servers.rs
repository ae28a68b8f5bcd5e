//! The additional servers of `dev`: standbys, logical replicas and an empty upgrade target.

use std::path::PathBuf;

use clap::Args;
use pgcapture_cli::Failure;
use pgcapture_engine::codes;
use pgcapture_harness::{NoPrograms, Server};
use pgcapture_proto::admin::v1::ReplicaDefinition;

use crate::admin_calls;

/// Maximum number of servers of each kind. Each is a separate PostgreSQL instance.
const REPLICAS_MAX: i64 = 4;

/// Options for the additional servers.
#[derive(Args, Debug)]
pub(super) struct ServersArgs {
    /// Number of standbys to start for dumps to read from; with none, dumps read from the source
    /// itself.
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "pg",
          value_parser = clap::value_parser!(u8).range(0..=REPLICAS_MAX))]
    replicas: u8,
    /// Number of logical replicas to start, which receive the shop and all its changes and also
    /// serve dumps.
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "pg",
          value_parser = clap::value_parser!(u8).range(0..=REPLICAS_MAX))]
    followers: u8,
    /// Start an empty server from the initdb and postgres in this directory, for trying
    /// `pgcapture upgrade`.
    #[arg(long, value_name = "DIR", conflicts_with = "pg")]
    upgrade_to: Option<PathBuf>,
}

/// The running servers.
#[derive(Debug, Default)]
pub(super) struct Servers {
    /// Name, kind and server of each replica.
    replicas: Vec<(String, &'static str, Server)>,
    upgrade_to: Option<Server>,
}

impl Servers {
    /// Starts the servers and registers them with the node at `address`. `own` is the source
    /// server, or `None` if the user supplied it.
    pub(super) async fn start(
        &mut self,
        args: &ServersArgs,
        address: &str,
        source: &str,
        url: String,
        own: Option<&Server>,
    ) -> Result<(), Failure> {
        let add = async |name: &str, url: String, kind: &str| {
            let definition = ReplicaDefinition {
                name: name.to_owned(),
                source: source.to_owned(),
                url,
                kind: kind.to_owned(),
                ..ReplicaDefinition::default()
            };
            admin_calls::add_replica(address, definition).await
        };
        let count = args.replicas + args.followers;
        if count == 0 {
            add("self", url, "source").await?;
        }
        let Some(own) = own else { return Ok(()) };
        for number in 1..=count {
            let (kind, server) = match number <= args.replicas {
                true => ("standby", own.standby().await),
                false => (
                    "follower",
                    Server::setup().programs(own.programs()).start().await,
                ),
            };
            let (name, server) = (format!("r{number}"), server.map_err(no_server)?);
            add(&name, server.url("postgres"), kind).await?;
            self.replicas.push((name, kind, server));
        }
        if let Some(programs) = &args.upgrade_to {
            let server = Server::setup().programs(programs).start().await;
            self.upgrade_to = Some(server.map_err(no_server)?);
        }
        Ok(())
    }

    /// Formats the servers' addresses. `source` is the argument text that selects the source in a
    /// suggested command.
    pub(super) fn lines(&self, source: &str) -> String {
        let replicas = self.replicas.iter();
        let replicas =
            replicas.map(|(name, kind, it)| format!("{name} on :{} ({kind})", it.port()));
        let replicas = match self.replicas.len() {
            0 => "the source itself (--replicas 1 creates a standby)".to_owned(),
            _ => replicas.collect::<Vec<_>>().join(", "),
        };
        let upgrade = self.upgrade_to.as_ref().map(|server| {
            let (major, url) = (server.major(), server.url("postgres"));
            format!(
                "  upgrade   to PostgreSQL {major}: pgcapture upgrade plan {source} --to {url}\n            \
                 then the same with start, status, cutover and rollback\n"
            )
        });
        format!("  replicas  {replicas}\n{}", upgrade.unwrap_or_default())
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut Server> {
        let replicas = self.replicas.iter_mut().map(|(_, _, server)| server);
        replicas.chain(&mut self.upgrade_to)
    }

    /// Returns the URL of the upgrade target.
    pub(super) fn upgrade_url(&self) -> Option<String> {
        self.upgrade_to.as_ref().map(|it| it.url("postgres"))
    }
}

pub(super) fn no_server(error: anyhow::Error) -> Failure {
    let code = if error.is::<NoPrograms>() {
        codes::source::NO_BINARIES.code
    } else {
        codes::source::LOCAL_SERVER.code
    };
    Failure::new(1, &codes::node::NO_POSTGRES, format!("{error:#} ({code})"))
}
