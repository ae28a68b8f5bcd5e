//! `pgcapture configure`: says to an agent what it shall do, again and again, as the command of the Go program does.
//!
//! An agent of that program forgets it with every error, so that this command is what keeps it at work. A node keeps
//! it; there the command only shows how it does.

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

/// Pause between two calls, as scripts know it.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Arguments of `configure`.
#[derive(Args, Debug)]
pub struct ConfigureArgs {
    /// Address of the agent: host:port.
    #[arg(long = "AgentAddr", value_name = "ADDRESS")]
    agent: String,
    /// What it shall do: pg2pulsar, pulsar2pg or status.
    #[arg(long = "AgentCommand", value_name = "COMMAND")]
    command: String,
    /// Where PostgreSQL is.
    #[arg(long = "PGConnURL", value_name = "URL")]
    url: String,
    /// The same for replication.
    #[arg(long = "PGReplURL", value_name = "URL", default_value = "")]
    replication_url: String,
    /// Where Pulsar is.
    #[arg(long = "PulsarURL", value_name = "URL")]
    service: String,
    /// The topic.
    #[arg(long = "PulsarTopic", value_name = "TOPIC")]
    topic: String,
    /// A log of PostgreSQL that says where pulsar2pg begins.
    #[arg(long = "PGLogPath", value_name = "FILE", default_value = "")]
    postgres_log: String,
    /// Where pg2pulsar begins with an empty topic.
    #[arg(long = "StartLSN", value_name = "LSN", default_value = "")]
    start_lsn: String,
    /// How an agent of the Go program finds its place in the topic.
    #[arg(long = "PulsarTracker", value_name = "TRACKER", default_value = "")]
    tracker: String,
    /// How often it notes that.
    #[arg(
        long = "PulsarTrackerInterval",
        value_name = "TIME",
        default_value = ""
    )]
    tracker_interval: String,
    /// Whether other clusters of Pulsar hear of it.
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
    /// The output plugin of the slot: pgoutput or pglogical_output.
    #[arg(
        long = "DecodePlugin",
        value_name = "PLUGIN",
        default_value = "pgoutput"
    )]
    plugin: String,
    /// Transactions that pulsar2pg applies together.
    #[arg(long = "BatchTxSize", value_name = "COUNT", default_value_t = 100)]
    batch_size: u32,
    /// Tables to capture; default: all.
    #[arg(long = "Tables", value_name = "TABLES", value_delimiter = ',')]
    tables: Vec<String>,
    /// Say it once, and end with what the agent answers.
    #[arg(long)]
    once: bool,
}

impl ConfigureArgs {
    /// The parameters, in the types that agents of the Go program expect.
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
/// With `--once` what the agent or the way to it says; else only the end by a signal.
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
            let told = tell(&global, &parameters).await;
            if args.once {
                let report = told?;
                return Ok(output::data(&format!("{report}\n"))?);
            }
            output::talk(&match told {
                Ok(report) => format!("Success {report}\n"),
                Err(failure) => {
                    let (code, text, next) = (&failure.code, plain(&failure.text), &failure.next);
                    format!("Err {code} {text}; next: {next}\n")
                }
            });
            sleep(AGAIN_AFTER).await;
        }
    };
    until_interrupted(poke).await
}

async fn tell(global: &Global, parameters: &Struct) -> Result<String, Failure> {
    let request = AgentConfigRequest {
        parameters: Some(parameters.clone()),
    };
    let answer = connect::agent(global).await?.configure(request).await?;
    let report = answer.into_inner().report.unwrap_or_default();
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
