//! `pgcapture pg2pulsar`: captures a database into a topic of Apache Pulsar, with the flags of the Go program.
//!
//! Runs a node of its own for that one source, whose slot and publication have the names that the Go program gives
//! them: either program goes on where the other one has ended. What the node keeps beside that may be lost.

use clap::Args;
use pgcapture_commands::{Failure, Global, address};
use pgcapture_engine::{
    cluster::{OnGap, Origin},
    codes::{self, source},
};
use pgcapture_services::{
    app::{Node, Options},
    sources::{PLUGIN, TopicCapture},
};
use pgcapture_settings::config::SourceSection;

use super::{
    own_node::OwnNode,
    start::{Parent, serve, start_telemetry},
};

/// Arguments of `pg2pulsar`.
#[derive(Args, Debug)]
pub struct Pg2PulsarArgs {
    /// Where PostgreSQL is: postgres://user@host/database. What is missing is taken from PGHOST and the others, and
    /// ~/.pgpass.
    #[arg(long = "PGConnURL", value_name = "URL")]
    url: String,
    /// The same for replication; used where the first address does not serve for that.
    #[arg(long = "PGReplURL", value_name = "URL")]
    replication_url: String,
    /// Where Pulsar is: pulsar://host:6650. How to log in stands in the section [pulsar] of the configuration.
    #[arg(long = "PulsarURL", value_name = "URL")]
    service: String,
    /// The topic; slot and publication are named after it.
    #[arg(long = "PulsarTopic", value_name = "TOPIC")]
    topic: String,
    /// The output plugin of the slot: pgoutput or pglogical_output.
    #[arg(long = "DecodePlugin", value_name = "PLUGIN", default_value = PLUGIN)]
    plugin: String,
    /// Tables to capture: public.users,orders; default: what the publication holds where it is there already, else
    /// all tables.
    #[arg(long = "Tables", value_name = "TABLES", value_delimiter = ',')]
    tables: Vec<String>,
    /// What happens when changes are lost: end with an error, or go on behind them.
    #[arg(long, value_name = "ACTION", default_value = "halt", value_parser = on_gap)]
    on_gap: OnGap,
    #[command(flatten)]
    node: OwnNode,
}

fn on_gap(text: &str) -> Result<OnGap, String> {
    text.parse().map_err(|error| format!("{error}"))
}

pub(super) async fn run(global: &Global, args: Pg2PulsarArgs) -> Result<(), Failure> {
    start_telemetry(global, "info");
    let capture = TopicCapture {
        url: address::complete(&args.url).map_err(as_ever)?,
        replication_url: address::complete(&args.replication_url).map_err(as_ever)?,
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
            Failure::new(1, error.explanation(), error.to_string()).next(error.next())
        })?;
    let config = args.node.config(&capture.name(), Vec::new())?;
    let work = async |node: &Node| {
        let trouble = node.capture(definitions).await;
        let next = match source::GAP.contains(&trouble.code) {
            true => format!(
                "to go on behind what is lost, which consumers are told of: the same command with --on-gap continue. \
                 Else: {}",
                trouble.next
            ),
            false => trouble.next,
        };
        let explanation = codes::find(trouble.code).unwrap_or(&codes::node::CONFLICT);
        Failure::new(1, explanation, trouble.text).next(next)
    };
    serve(
        global,
        (&config, Options::default()),
        Parent::nobody(),
        work,
    )
    .await
}

/// Whoever supervises the Go program knows two exit codes.
fn as_ever(failure: Failure) -> Failure {
    Failure { exit: 1, ..failure }
}
