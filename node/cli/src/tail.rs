//! `pgcapture tail STREAM`: prints the changes of a stream, one per line, until Ctrl-C.
//!
//! Opens a Capture stream with `Peek`, which creates no subscription, needs no acknowledgements and
//! does not affect consumers. With several endpoints, it fails over to the next node and resumes
//! after the last change printed. If no change has been printed yet, `--from now` refers to the
//! current position on the node that responds.

mod line;
mod printer;
mod template;
mod types;

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::Args;
use pgcapture_engine::{apply::effects::stale_message, codes};
use pgcapture_proto::pgcapture::{CaptureInit, CaptureMessage, CaptureRequest, capture_request};
use pgcapture_proto::status::{CODE_KEY, reason_for_failure};
use prost_types::{ListValue, Struct, Value, value::Kind};

use tonic::{Code, Status};

use self::{
    line::{Lines, VALUE_CHARS_MAX},
    printer::Printer,
    template::Template,
};
use crate::{
    Failure, Format, Global, connect, interrupt,
    show::{output, plain::plain},
};

/// Changes per message. Batching reduces wake-ups without adding a noticeable delay.
const BATCH_SIZE: f64 = 256.0;

/// Maximum rounds over all endpoints without receiving a change. With the back-off this takes about
/// 30 seconds, which is ample time for a cluster to elect a leader and reassign the source.
const ROUNDS_MAX: usize = 10;

/// Back-off added for each consecutive endpoint that delivered nothing.
const BACKOFF_STEP: Duration = Duration::from_millis(100);

/// Maximum back-off. It is short because the command is interactive.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Arguments of `tail`.
#[derive(Args, Debug)]
pub struct TailArgs {
    /// Name of the stream.
    stream: String,
    /// Show only these tables, such as orders, shop.orders or public.*
    #[arg(long, value_delimiter = ',')]
    table: Vec<String>,
    /// Show only these operations: insert, update, delete.
    #[arg(long, value_delimiter = ',')]
    op: Vec<String>,
    /// Also show DDL statements, as rows of pgcapture.ddl_logs.
    #[arg(long)]
    ddl: bool,
    /// Start position: now, earliest, an LSN, a time such as 2026-01-31T08:00:00Z, or a relative
    /// time such as -10m. A checkpoint such as '16/B374D848|1f' continues after that change.
    #[arg(long, default_value = "now", allow_hyphen_values = true)]
    from: String,
    /// Stop after the last transaction that commits at or before this LSN.
    #[arg(long, value_name = "LSN")]
    to: Option<String>,
    /// Stop at the end of the change log.
    #[arg(long, conflicts_with = "to")]
    exit_at_end: bool,
    /// Stop after this many changes.
    #[arg(short = 'n', long, value_name = "COUNT")]
    count: Option<u64>,
    /// Line format of row changes: %t time, %o operation, %T table, %k key, %j row, %O old values, %l LSN, %s
    /// sequence number in the transaction, %c checkpoint, %% percent sign, \n and \t.
    #[arg(short = 'f', long, value_name = "FMT")]
    format: Option<String>,
    /// Do not truncate long values on a terminal.
    #[arg(long)]
    full: bool,
}

/// Runs `tail`.
pub async fn run(global: &Global, args: TailArgs) -> Result<(), Failure> {
    let printing = async {
        tokio::select! {
            done = tail(global, &args) => done,
            () = printer::stdout_closed() => Ok(()),
        }
    };
    interrupt::until_interrupted(printing).await
}

async fn tail(global: &Global, args: &TailArgs) -> Result<(), Failure> {
    let template = match (&args.format, global.output) {
        (Some(format), _) => Some(Template::parse(format).map_err(Failure::usage)?),
        (None, Format::Table | Format::Wide) => Some(Template::standard()),
        (None, Format::Json | Format::Ndjson | Format::Yaml | Format::Env) => None,
    };
    let is_cut = !args.full && io::stdout().is_terminal();
    let after = args
        .from
        .parse::<pgcapture_engine::checkpoint::Checkpoint>()
        .ok();
    let mut state = TailState {
        lines: Lines::new(template, is_cut.then_some(VALUE_CHARS_MAX)),
        printer: Printer::start()?,
        remaining: args.count.unwrap_or(u64::MAX),
        last: after.map(|it| (it.lsn.0, it.seq)),
        failures: 0,
    };
    let endpoints = connect::endpoints(global)?;
    let mut rotation = endpoints.iter().cycle();
    while state.remaining > 0 {
        let Some(node) = rotation.next() else {
            return Err(Failure::usage("no endpoint"));
        };
        let failure = match follow(global, node, args, &mut state).await {
            Ok(()) => return Ok(()),
            Err(failure) => failure,
        };
        // Exit code 6 means that the node is unreachable or the connection was lost. Any other
        // failure is the node's response.
        let rounds = usize::try_from(state.failures).unwrap_or(usize::MAX) / endpoints.len().max(1);
        if failure.exit != 6 || endpoints.len() == 1 || rounds >= ROUNDS_MAX {
            return Err(failure);
        }
        if !global.quiet {
            output::stderr(&format!(
                "{}: {}; trying the next node\n",
                node.name, failure.text
            ));
        }
        let pause = BACKOFF_STEP.saturating_mul(state.failures).min(BACKOFF_MAX);
        state.failures += 1;
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

/// Output state, preserved across failovers between nodes.
struct TailState {
    lines: Lines,
    printer: Printer,
    /// Number of changes still to print.
    remaining: u64,
    /// The last checkpoint received. After a failover, output resumes after it.
    last: Option<(u64, u32)>,
    /// Number of consecutive nodes that delivered nothing.
    failures: u32,
}

impl TailState {
    /// Prints the messages that have not been printed yet.
    async fn show(&mut self, messages: &[CaptureMessage]) -> Result<(), Failure> {
        let mut out = String::new();
        for message in messages {
            let position = message.checkpoint.as_ref().map(|it| (it.lsn, it.seq));
            // After a failover, the interrupted transaction is sent again from its start.
            if position.is_some() && position <= self.last {
                continue;
            }
            self.last = position.or(self.last);
            self.failures = 0;
            if let Some(warning) = missing_rows(message) {
                output::stderr(&warning);
            }
            if self.remaining > 0 && self.lines.write(&mut out, message) {
                self.remaining -= 1;
            }
        }
        Ok(self.printer.print(out).await?)
    }
}

/// Returns a warning if `message` reports that the stream is missing rows of a table.
fn missing_rows(message: &CaptureMessage) -> Option<String> {
    let logical = message.logical.as_ref()?;
    let table = stale_message(&logical.prefix, &logical.content)?.name;
    Some(format!(
        "warning: the stream is missing rows or values that {} has at this point; `pgcapture dump start` \
         delivers them\n",
        plain(&table.to_string())
    ))
}

/// Prints changes from one node until the count is reached or the stream ends.
async fn follow(
    global: &Global,
    node: &connect::NodeEndpoint,
    args: &TailArgs,
    state: &mut TailState,
) -> Result<(), Failure> {
    let mut client = connect::gateway(global, node).await?;
    let init = CaptureRequest {
        r#type: Some(capture_request::Type::Init(CaptureInit {
            uri: args.stream.clone(),
            parameters: Some(parameters(args, state.last)),
        })),
    };
    // Keep the request stream open while receiving.
    let requests = futures_util::StreamExt::chain(
        futures_util::stream::once(std::future::ready(init)),
        futures_util::stream::pending(),
    );
    let opened = client.capture(requests).await.map_err(stream_failure)?;
    let mut messages = opened.into_inner();
    while state.remaining > 0 {
        let received = messages.message().await;
        let received = received.map_err(|error| reason_for_failure(&mut messages, error));
        let Some(message) = received.map_err(stream_failure)? else {
            return check_stream_end(args);
        };

        // Types belong to the stream, so ignore a `/consumer` suffix.
        let stream = args.stream.split('/').next().unwrap_or_default();
        for part in types::by_incarnation(&unpack(message)) {
            state.lines.types.fetch_missing(global, stream, part).await;
            state.show(part).await?;
        }
    }
    Ok(())
}

/// Maps a broken connection to an unreachable node. A status that the node itself sent is kept.
fn stream_failure(status: Status) -> Failure {
    let is_own = status.metadata().contains_key(CODE_KEY);
    let breaks = matches!(
        status.code(),
        Code::Unknown | Code::Internal | Code::Cancelled
    );
    if breaks && !is_own {
        return Failure::from(Status::unavailable(status.message()));
    }
    Failure::from(status)
}

/// Handles the end of the stream, which is an error unless an end position was requested.
fn check_stream_end(args: &TailArgs) -> Result<(), Failure> {
    if args.exit_at_end || args.to.is_some() {
        return Ok(());
    }
    Err(Failure::new(
        6,
        &codes::node::UNREACHABLE,
        "the node closed the stream",
    ))
}

fn unpack(mut message: CaptureMessage) -> Vec<CaptureMessage> {
    match message.batch.take() {
        Some(batch) => batch.messages,
        None => vec![message],
    }
}

/// Builds the capture parameters. `last` is the checkpoint after which to continue.
fn parameters(args: &TailArgs, last: Option<(u64, u32)>) -> Struct {
    let value = |kind| Value { kind: Some(kind) };
    let text = |text: &str| value(Kind::StringValue(text.to_owned()));
    let list = |texts: &[String]| {
        let values = texts.iter().map(|item| text(item)).collect();
        value(Kind::ListValue(ListValue { values }))
    };
    let yes = || value(Kind::BoolValue(true));
    let from = match (last, args.from.as_str()) {
        (Some((lsn, _)), _) => pgcapture_engine::lsn::Lsn(lsn).to_string(),
        (None, "now") => "latest".to_owned(),
        (None, from) => from.to_owned(),
    };
    let mut fields = std::collections::BTreeMap::from([
        ("Peek".to_owned(), yes()),
        ("CommitTime".to_owned(), yes()),
        ("Truncate".to_owned(), yes()),
        ("Gaps".to_owned(), yes()),
        ("LogicalMessages".to_owned(), yes()),
        ("BatchSize".to_owned(), value(Kind::NumberValue(BATCH_SIZE))),
        ("Start".to_owned(), text(&from)),
    ]);
    if !args.table.is_empty() {
        // An unqualified name such as `orders` matches that table in any schema.
        let patterns = args.table.iter().map(|table| match table.contains('.') {
            true => table.clone(),
            false => format!("*.{table}"),
        });
        fields.insert("Tables".to_owned(), list(&patterns.collect::<Vec<_>>()));
    }
    if args.ddl {
        fields.insert("Ddl".to_owned(), yes());
    }
    if !args.op.is_empty() {
        fields.insert("Operations".to_owned(), list(&args.op));
    }
    if args.exit_at_end {
        fields.insert("End".to_owned(), text("tail"));
    }
    if let Some(to) = &args.to {
        fields.insert("End".to_owned(), text(to));
    }
    Struct { fields }
}
