//! Starts, kills and restarts the target of the `sink` scenario.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use pgcapture_harness::targets::{
    clickhouse::{self, ClickHouse},
    kafka::Kafka,
    lake::S3,
    webhook::Receiver,
};

use super::ddl::Change;

/// The topic prefix, database or key prefix in the target.
pub(super) const PREFIX: &str = "shop";

/// A flush interval shorter than the default, so that faults often hit the sink while it commits files.
const FILES_OPTIONS: &str = "--option flush_interval=500ms";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    Kafka,
    Clickhouse,
    Files,
    S3,
    Webhook,
}

impl Kind {
    /// Whether the documentation leaves it to the user to resync the table after this change.
    pub(super) const fn needs_resync(self, change: &Change) -> bool {
        match self {
            Self::Clickhouse => false,
            Self::Files | Self::S3 => change.names_table,
            Self::Kafka | Self::Webhook => change.names_table || change.names_column,
        }
    }
}

#[derive(Debug)]
pub(super) enum Target {
    Kafka(Box<Kafka>),
    ClickHouse(ClickHouse),
    Files(PathBuf),
    S3(S3),
    Webhook(Receiver),
}

/// How a sink reaches its target.
#[derive(Debug)]
pub(super) struct Access {
    /// Lines for the node's configuration file.
    pub(super) config: String,
    /// Arguments of `sink add`.
    pub(super) arguments: String,
}

impl Target {
    pub(super) async fn start(kind: Kind, run_dir: &Path) -> Result<Self> {
        Ok(match kind {
            Kind::Kafka => Self::Kafka(Box::new(Kafka::start().await?)),
            Kind::Clickhouse => Self::ClickHouse(ClickHouse::start().await?),
            Kind::Files => {
                let directory = run_dir.join("lake");
                fs::create_dir(&directory).context("create the sink's directory")?;
                Self::Files(directory)
            }
            Kind::S3 => Self::S3(S3::start().await?),
            Kind::Webhook => Self::Webhook(Receiver::start().await?),
        })
    }

    pub(super) fn access(&self) -> Access {
        let file = |path: PathBuf| format!("file:{}", path.display());
        let (mut allowed, mut secret) = (Vec::new(), None);
        let (url, options) = match self {
            Self::Kafka(kafka) => {
                let options = "--option debezium_schema=false --option partitions=3";
                (kafka.url(PREFIX), options.to_owned())
            }
            Self::ClickHouse(server) => {
                let password = secret.insert(file(server.password_file()));
                (server.url(PREFIX), format!("--password {password}"))
            }
            Self::Files(directory) => {
                let url = format!("file://{}", directory.display());
                (url, FILES_OPTIONS.to_owned())
            }
            Self::S3(server) => {
                let (password, endpoint) = (secret.insert(server.password()), server.endpoint());
                let options = format!(
                    "{FILES_OPTIONS} --password {password} --option endpoint={endpoint} \
                     --option access_key_id={}",
                    S3::ACCESS_KEY_ID
                );
                allowed.push(endpoint);
                (server.url(PREFIX), options)
            }
            Self::Webhook(receiver) => {
                let secret = secret.insert(file(receiver.secret_file()));
                (receiver.url("/changes"), format!("--secret {secret}"))
            }
        };
        allowed.push(url.replace(&format!("{}@", clickhouse::USER), ""));
        let secret = secret.as_ref().and_then(|it| it.strip_prefix("file:"));
        let secrets = Vec::from_iter(secret.and_then(|it| Path::new(it).parent()));
        Access {
            config: format!("secrets = {secrets:?}\n[sinks]\nallow = {allowed:?}"),
            arguments: format!("--to {url} {options}"),
        }
    }

    pub(super) async fn kill(&mut self) -> Result<()> {
        match self {
            Self::Kafka(kafka) => kafka.kill().await,
            Self::ClickHouse(server) => server.kill().await,
            Self::Files(_) => Ok(()),
            Self::S3(server) => server.kill().await,
            Self::Webhook(receiver) => receiver.kill().await,
        }
    }

    pub(super) async fn restart(&mut self) -> Result<()> {
        match self {
            Self::Kafka(kafka) => kafka.restart().await,
            Self::ClickHouse(server) => server.restart().await,
            Self::Files(_) => Ok(()),
            Self::S3(server) => server.restart().await,
            Self::Webhook(receiver) => receiver.restart().await,
        }
    }
}
