//! `pgcapture pg2pulsar`: captures a database into an Apache Pulsar topic, with the flags of the Go
//! implementation.
//!
//! Runs a dedicated node for that one source. The slot and publication have the same names as in
//! the Go implementation, so either implementation can resume where the other stopped. The node's
//! other state may safely be lost.

use clap::Args;
use pgcapture_cli::{Failure, Global, address};
use pgcapture_config::config::SourceSection;
use pgcapture_engine::{
    cluster::{OnGap, Origin},
    codes::{self, source},
};
use pgcapture_server::{
    app::{Node, Options},
    sources::{PLUGIN, TopicCapture},
};

use super::{
    own_node::OwnNode,
    start::{Parent, serve},
};

/// Arguments of `pg2pulsar`.
#[derive(Args, Debug)]
pub struct Pg2PulsarArgs {
    /// PostgreSQL connection URL, such as postgres://user@host/database.
    ///
    /// Missing settings come from PGHOST, the other PG environment variables and ~/.pgpass.
    #[arg(long = "PGConnURL", value_name = "URL")]
    url: String,
    /// PostgreSQL connection URL for replication, used if --PGConnURL does not allow replication.
    #[arg(long = "PGReplURL", value_name = "URL")]
    replication_url: String,
    /// Pulsar service URL, such as pulsar://host:6650.
    ///
    /// Set the credentials in the `[pulsar]` section of the configuration.
    #[arg(long = "PulsarURL", value_name = "URL")]
    service: String,
    /// Topic to write to; the slot and publication are named after it.
    #[arg(long = "PulsarTopic", value_name = "TOPIC")]
    topic: String,
    /// Output plugin of the slot: pgoutput or pglogical_output.
    #[arg(long = "DecodePlugin", value_name = "PLUGIN", default_value = PLUGIN)]
    plugin: String,
    /// Tables to capture, such as public.users,orders.
    ///
    /// Default: the publication's tables if the publication already exists, otherwise all tables.
    #[arg(long = "Tables", value_name = "TABLES", value_delimiter = ',')]
    tables: Vec<String>,
    /// Action when changes are lost: exit with an error (halt) or resume after the gap (continue).
    #[arg(long, value_name = "ACTION", default_value = "halt", value_parser = on_gap)]
    on_gap: OnGap,
    #[command(flatten)]
    node: OwnNode,
}

fn on_gap(text: &str) -> Result<OnGap, String> {
    text.parse().map_err(|error| format!("{error}"))
}

pub(super) async fn run(global: &Global, args: Pg2PulsarArgs) -> Result<(), Failure> {
    global.start_telemetry("info");
    let capture = TopicCapture {
        url: address::complete(&args.url).map_err(with_go_exit_code)?,
        replication_url: address::complete(&args.replication_url).map_err(with_go_exit_code)?,
        service: args.service,
        topic: args.topic,
        plugin: args.plugin,
        tables: args.tables,
    };
    let section = SourceSection {
        on_gap: Some(args.on_gap),
        ..SourceSection::default()
    };
    let definitions = capture
        .definitions(&section, Origin::Config)
        .map_err(|error| {
            Failure::new(1, error.error_code(), error.to_string()).next(error.next())
        })?;
    let config = args.node.config(&capture.name(), Vec::new())?;
    let work = async |node: &Node| {
        let diagnostic = node.capture(definitions).await;
        let next = match source::GAP.contains(&diagnostic.code) {
            true => format!(
                "to continue after the lost changes and report the gap to consumers, run the same command \
                 with --on-gap continue. Otherwise: {}",
                diagnostic.next
            ),
            false => diagnostic.next,
        };
        let error_code = codes::find(diagnostic.code).unwrap_or(&codes::node::CONFLICT);
        Failure::new(1, error_code, diagnostic.text).next(next)
    };
    serve(
        global,
        &config,
        Options::default(),
        Parent::detached(),
        work,
    )
    .await
}

/// Sets exit code 1: supervisors of the Go implementation expect only 0 or 1.
fn with_go_exit_code(failure: Failure) -> Failure {
    Failure { exit: 1, ..failure }
}
