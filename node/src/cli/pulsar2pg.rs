//! `pgcapture pulsar2pg`: applies an Apache Pulsar topic to a database, with the flags of the Go
//! implementation.
//!
//! Its only state is its position, which it stores in the database in the same place as the Go
//! implementation. Either implementation can resume where the other stopped.

use std::path::PathBuf;

use clap::Args;
use pgcapture_actors::{
    apply::{ApplyStatus, OnConflict},
    causes::with_causes,
    postgres::Config as Database,
};
use pgcapture_cli::{Failure, Global, address, interrupt::Interrupt, show::output};
use pgcapture_cluster::logs::Logs;
use pgcapture_engine::codes::{self, ErrorCode, source};
use pgcapture_server::topic_apply::TopicApply;

use super::{
    config::FileArgs,
    own_node::{state_directory, warn_ignored},
};

const AFTER_LOSS: &str = "the database is missing the removed changes: copy its tables from the source \
                          again, and set its position in pgcapture.sources as described under \"Restart \
                          pulsar2pg after a loss\" in docs/go-program.md";

/// Arguments of `pulsar2pg`.
#[derive(Args, Debug)]
pub struct Pulsar2PgArgs {
    /// Connection URL of the target database, such as postgres://user@host/database.
    ///
    /// Missing settings come from PGHOST, the other PG environment variables and ~/.pgpass.
    #[arg(long = "PGConnURL", value_name = "URL")]
    url: String,
    /// Pulsar service URL, such as pulsar://host:6650.
    ///
    /// Set the credentials in the `[pulsar]` section of the configuration.
    #[arg(long = "PulsarURL", value_name = "URL")]
    service: String,
    /// Topic to read from.
    #[arg(long = "PulsarTopic", value_name = "TOPIC")]
    topic: String,
    /// Server log of a promoted physical standby, used to determine which changes the database
    /// already has.
    #[arg(long = "PGLogPath", value_name = "FILE")]
    server_log: Option<PathBuf>,
    /// Maximum number of source transactions committed together.
    #[arg(long = "BatchTxSize", value_name = "NUMBER", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    transactions_max: u32,
    /// Prefix for the reader's subscription name, for brokers with subscriptionAuthMode=Prefix.
    ///
    /// Overrides pulsar.subscription_prefix.
    #[arg(long = "ReaderPrefix", value_name = "PREFIX")]
    reader_prefix: Option<String>,
    /// Accepted for compatibility and ignored; process priorities are not changed.
    #[arg(
        long = "Renice",
        value_name = "NUMBER",
        allow_hyphen_values = true,
        hide = true
    )]
    renice: Option<i64>,
    /// Accepted for compatibility and ignored; there is no profiler.
    #[arg(long = "ProfilerListenAddr", value_name = "ADDRESS", hide = true)]
    profiler: Option<String>,
    /// Action when a change conflicts with the database: exit with an error (halt), drop the change
    /// (skip), or write the source's version (overwrite).
    #[arg(long, value_name = "ACTION", default_value = "halt", value_parser = on_conflict)]
    on_conflict: OnConflict,
    /// Directory for topic metadata, used after a restart to detect whether the broker has deleted
    /// changes written by the Go implementation.
    ///
    /// Default: the directory in `$STATE_DIRECTORY`, otherwise none.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    files: FileArgs,
}

fn on_conflict(text: &str) -> Result<OnConflict, String> {
    match text {
        "halt" => Ok(OnConflict::Halt),
        "skip" => Ok(OnConflict::Skip),
        "overwrite" => Ok(OnConflict::Overwrite),
        _ => Err("expected halt, skip or overwrite".to_owned()),
    }
}

pub(super) async fn run(global: &Global, args: Pulsar2PgArgs) -> Result<(), Failure> {
    global.start_telemetry("info");
    let mut interrupt = Interrupt::listen()?;
    for (flag, is_set, why) in [
        (
            "--Renice",
            args.renice.is_some(),
            "process priorities are not changed",
        ),
        (
            "--ProfilerListenAddr",
            args.profiler.is_some(),
            "there is no profiler",
        ),
    ] {
        if is_set {
            warn_ignored(flag, why);
        }
    }
    let url = address::complete(&args.url).map_err(|failure| Failure { exit: 1, ..failure })?;
    let target = Database::parse(&url).map_err(|error| failed(&source::BAD_URL, &error))?;
    let mut config = args.files.load(&[])?;
    if let Some(prefix) = args.reader_prefix.filter(|prefix| !prefix.is_empty()) {
        config.pulsar.subscription_prefix = Some(prefix);
    }
    let logs = Logs::new(&config).with_notes_in(args.data_dir.or_else(state_directory));
    let spec = TopicApply {
        target,
        service: args.service,
        topic: args.topic,
        server_log: args.server_log,
        transactions_max: args.transactions_max,
        on_conflict: args.on_conflict,
    };
    let started = tokio::select! {
        () = interrupt.recv() => return Ok(()),
        started = spec.start(&logs) => started,
    };
    let (mut applier, _) = started.map_err(|diagnostic| {
        let error_code = codes::find(diagnostic.code).unwrap_or(&codes::node::BAD_REQUEST);
        Failure::new(1, error_code, diagnostic.text)
    })?;
    let ended = tokio::select! {
        () = interrupt.recv() => {
            applier.stop();
            applier.join().await
        }
        ended = applier.join() => ended,
    };
    print_summary(global, &applier.status().borrow());
    match ended {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) if error.error_code().code == codes::log::REMOVED.code => Err(Failure {
            next: AFTER_LOSS.to_owned(),
            ..failed(error.error_code(), &error)
        }),
        Ok(Err(error)) => Err(failed(error.error_code(), &error)),
        Err(end) => Err(failed(&codes::node::STORE_FAILED, &end)),
    }
}

fn print_summary(global: &Global, status: &ApplyStatus) {
    if !global.quiet {
        let (transactions, changes) = (status.transaction_count, status.change_count);
        output::stderr(&format!(
            "applied {transactions} transactions with {changes} changes\n"
        ));
    }
}

/// Always uses exit code 1: supervisors of the Go implementation expect only 0 or 1.
fn failed(error_code: &ErrorCode, error: &dyn std::error::Error) -> Failure {
    Failure::new(1, error_code, with_causes(error))
}
