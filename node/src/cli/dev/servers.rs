//! The servers beside the source: standbys, replicas that follow, and an empty one to upgrade to.

use std::path::PathBuf;

use clap::Args;
use pgcapture_commands::Failure;
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::ReplicaDefinition;
use pgcapture_world::{NoPrograms, Server};

use crate::cli::orders;

/// At most this many of a kind; each is a PostgreSQL of its own.
const REPLICAS_MAX: i64 = 4;

/// Which of them are wanted.
#[derive(Args, Debug)]
pub(super) struct ServersArgs {
    /// Standbys beside the PostgreSQL, from which existing rows are read; without any they are read
    /// from the PostgreSQL itself.
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "pg",
          value_parser = clap::value_parser!(u8).range(0..=REPLICAS_MAX))]
    replicas: u8,
    /// Replicas that follow: servers that get the shop and every change of it, and serve existing rows.
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "pg",
          value_parser = clap::value_parser!(u8).range(0..=REPLICAS_MAX))]
    followers: u8,
    /// Start an empty server with the initdb and postgres of this directory, to try `pgcapture upgrade`.
    #[arg(long, value_name = "DIR", conflicts_with = "pg")]
    upgrade_to: Option<PathBuf>,
}

/// Those that run.
#[derive(Debug, Default)]
pub(super) struct Servers {
    /// Each with its name and its kind.
    replicas: Vec<(String, &'static str, Server)>,
    upgrade_to: Option<Server>,
}

impl Servers {
    /// Starts them and tells the node at `address`. `own` is the server of the source, unless the user named one.
    pub(super) async fn start(
        &mut self,
        args: &ServersArgs,
        (address, source, url): (&str, &str, String),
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
            orders::add_replica(address, definition).await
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

    /// Says where they are; `source` ends a command that names the source.
    pub(super) fn lines(&self, source: &str) -> String {
        let replicas = self.replicas.iter();
        let replicas =
            replicas.map(|(name, kind, it)| format!("{name} on :{} ({kind})", it.port()));
        let replicas = match self.replicas.len() {
            0 => "the source itself (--replicas 1 makes a standby)".to_owned(),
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

    /// The address of the server to upgrade to.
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
