//! `pgcapture configure`: repeatedly sends an agent its configuration, like the same command of the
//! Go implementation.
//!
//! A Go agent loses its configuration after every error, so this command is what keeps it running.
//! A node keeps its configuration, so against a node the repeated calls only report its status.

use std::time::Duration;

use clap::{ArgAction, Args};
use pgcapture_proto::pgcapture::AgentConfigRequest;
use prost_types::{Struct, Value, value::Kind};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    Failure, Global, connect,
    interrupt::until_interrupted,
    show::{output, plain::plain},
};

/// The interval between calls that existing scripts expect.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments of `configure`.
#[derive(Args, Debug)]
pub struct ConfigureArgs {
    /// Address of the agent, as host:port.
    #[arg(long = "AgentAddr", value_name = "ADDRESS")]
    agent: String,
    /// Command for the agent: pg2pulsar, pulsar2pg or status.
    #[arg(long = "AgentCommand", value_name = "COMMAND")]
    command: String,
    /// PostgreSQL connection URL.
    #[arg(long = "PGConnURL", value_name = "URL")]
    url: String,
    /// PostgreSQL connection URL for replication.
    #[arg(long = "PGReplURL", value_name = "URL", default_value = "")]
    replication_url: String,
    /// Pulsar service URL.
    #[arg(long = "PulsarURL", value_name = "URL")]
    service: String,
    /// Pulsar topic.
    #[arg(long = "PulsarTopic", value_name = "TOPIC")]
    topic: String,
    /// PostgreSQL log file from which pulsar2pg determines its start position.
    #[arg(long = "PGLogPath", value_name = "FILE", default_value = "")]
    postgres_log: String,
    /// LSN at which pg2pulsar starts if the topic is empty.
    #[arg(long = "StartLSN", value_name = "LSN", default_value = "")]
    start_lsn: String,
    /// Method by which a Go agent tracks its position in the topic.
    #[arg(long = "PulsarTracker", value_name = "TRACKER", default_value = "")]
    tracker: String,
    /// Interval at which the tracker saves the position.
    #[arg(
        long = "PulsarTrackerInterval",
        value_name = "TIME",
        default_value = ""
    )]
    tracker_interval: String,
    /// Whether to replicate the tracker's state to other Pulsar clusters.
    #[arg(
        long = "PulsarTrackerReplicateState",
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_value = "false",
        default_missing_value = "true",
        action = ArgAction::Set
    )]
    tracker_replicates: bool,
    /// Output plugin of the replication slot: pgoutput or pglogical_output.
    #[arg(
        long = "DecodePlugin",
        value_name = "PLUGIN",
        default_value = "pgoutput"
    )]
    plugin: String,
    /// Number of transactions that pulsar2pg applies in one batch.
    #[arg(long = "BatchTxSize", value_name = "COUNT", default_value_t = 100)]
    batch_size: u32,
    /// Tables to capture (default: all).
    #[arg(long = "Tables", value_name = "TABLES", value_delimiter = ',')]
    tables: Vec<String>,
    /// Send the configuration once, print the agent's response and exit.
    #[arg(long)]
    once: bool,
}

impl ConfigureArgs {
    /// Builds the parameters, with the types that Go agents expect.
    fn parameters(&self) -> Struct {
        let tables = self.tables.join(",");
        let texts = [
            ("Command", self.command.as_str()),
            ("PGConnURL", &self.url),
            ("PGReplURL", &self.replication_url),
            ("PulsarURL", &self.service),
            ("PulsarTopic", &self.topic),
            ("PGLogPath", &self.postgres_log),
            ("StartLSN", &self.start_lsn),
            ("PulsarTracker", &self.tracker),
            ("PulsarTrackerInterval", &self.tracker_interval),
            ("DecodePlugin", &self.plugin),
            ("Tables", &tables),
        ];
        let texts = texts.map(|(name, text)| (name, Kind::StringValue(text.to_owned())));
        let others = [
            (
                "PulsarTrackerReplicateState",
                Kind::BoolValue(self.tracker_replicates),
            ),
            ("BatchTxSize", Kind::NumberValue(self.batch_size.into())),
        ];
        let fields = texts.into_iter().chain(others);
        let value = |(name, kind): (&str, Kind)| (name.to_owned(), Value { kind: Some(kind) });
        Struct {
            fields: fields.map(value).collect(),
        }
    }
}

/// Runs the command.
///
/// # Errors
///
/// With `--once`, returns the agent's error or a connection error. Otherwise fails only when
/// interrupted by a signal.
pub async fn run(global: &Global, args: ConfigureArgs) -> Result<(), Failure> {
    let endpoint = match args.agent.strip_prefix(':') {
        Some(port) => format!("127.0.0.1:{port}"),
        None => args.agent.clone(),
    };
    let global = Global {
        endpoint,
        ..global.clone()
    };
    let parameters = args.parameters();
    let poke = async {
        loop {
            let reported = send_config(&global, &parameters).await;
            if args.once {
                let report = reported?;
                return Ok(output::data(&format!("{report}\n"))?);
            }
            output::stderr(&match reported {
                Ok(report) => format!("Success {report}\n"),
                Err(failure) => {
                    let (code, text, next) = (&failure.code, plain(&failure.text), &failure.next);
                    format!("Err {code} {text}; next: {next}\n")
                }
            });
            sleep(RESEND_INTERVAL).await;
        }
    };
    until_interrupted(poke).await
}

async fn send_config(global: &Global, parameters: &Struct) -> Result<String, Failure> {
    let request = AgentConfigRequest {
        parameters: Some(parameters.clone()),
    };
    let response = connect::agent(global).await?.configure(request).await?;
    let report = response.into_inner().report.unwrap_or_default();
    let fields = report.fields.into_iter().map(|(name, value)| {
        let value = match value.kind {
            Some(Kind::StringValue(text)) => json!(text),
            Some(Kind::NumberValue(number)) => json!(number),
            Some(Kind::BoolValue(flag)) => json!(flag),
            Some(Kind::NullValue(_) | Kind::ListValue(_) | Kind::StructValue(_)) | None => {
                serde_json::Value::Null
            }
        };
        (name, value)
    });
    Ok(serde_json::Value::Object(fields.collect()).to_string())
}
