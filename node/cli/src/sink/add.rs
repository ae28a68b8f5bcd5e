//! `pgcapture sink add`: checks a sink, adds it, and waits until it runs or has loaded the existing
//! rows.

use clap::{Args, builder::NonEmptyStringValueParser};
use pgcapture_engine::codes::node;
use pgcapture_proto::admin::v1::{AddSinkRequest, ListSourcesRequest};

use super::{
    calls,
    follow::{self, Goal},
    options::{SinkName, SinkOptions, valid_name},
};
use crate::{
    Failure, Global, connect,
    show::{check::Checks, output},
};

/// Arguments of `sink add`.
#[derive(Args, Debug)]
pub struct AddArgs {
    #[command(flatten)]
    sink: SinkName,
    /// Source whose changes the sink writes; may be omitted if there is exactly one.
    #[arg(long)]
    source: Option<String>,
    /// Destination: kafka://BROKER:9092/PREFIX, clickhouse://USER@HOST:8123/DATABASE, https://… for a
    /// webhook, s3://BUCKET/PREFIX or file:///DIRECTORY.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Format of the events or files; the default depends on the destination.
    #[arg(long, value_parser = ["json", "jsonl", "debezium", "parquet"])]
    format: Option<String>,
    /// Password reference that the node resolves: env:NAME or file:/path.
    #[arg(long, value_name = "REF", allow_hyphen_values = true)]
    password: Option<String>,
    /// Reference to the secret that signs webhook requests: env:NAME or file:/path.
    #[arg(long, value_name = "REF", allow_hyphen_values = true)]
    secret: Option<String>,
    #[command(flatten)]
    rules: RuleArgs,
    /// Write rows that the target rejects to this destination, instead of halting.
    #[arg(long, value_name = "URL")]
    dead_letter: Option<String>,
    /// Set any other option, such as retry_for=24h; may be repeated.
    ///
    /// The error for an unknown name lists the options of the destination.
    #[arg(long = "option", value_name = "NAME=VALUE")]
    options: Vec<String>,
    /// Load the existing rows (backfill) from a dump source, and show the progress.
    #[arg(long)]
    dump: bool,
    /// Do not wait for the sink to start or for its dump to finish.
    #[arg(long)]
    detach: bool,
    /// Run the checks without adding the sink.
    #[arg(long)]
    dry_run: bool,
    /// Use a target that another sink has written; that sink must no longer run.
    #[arg(long)]
    take_over: bool,
    /// First change to write: earliest, latest (the default), an LSN, a time such as
    /// 2026-01-31T08:00:00Z, or a relative time such as -10m.
    #[arg(long, value_name = "AT", allow_hyphen_values = true)]
    start: Option<String>,
}

/// The rules for tables, columns and rows. An empty value is rejected, because an unset shell
/// variable would otherwise disable a rule.
#[derive(Args, Debug)]
struct RuleArgs {
    /// Tables or patterns to write, such as 'public.*' (default: all captured tables); may be
    /// repeated.
    #[arg(long, value_name = "TABLE", value_parser = NonEmptyStringValueParser::new())]
    tables: Vec<String>,
    /// Tables or patterns to leave out; may be repeated.
    #[arg(long, value_name = "TABLE", value_parser = NonEmptyStringValueParser::new())]
    exclude_tables: Vec<String>,
    /// Write only these columns of their tables, such as public.users.id; may be repeated.
    #[arg(long, value_name = "COLUMN", value_parser = NonEmptyStringValueParser::new())]
    columns: Vec<String>,
    /// Columns to leave out, such as '*.*.password'; may be repeated.
    #[arg(long, value_name = "COLUMN", value_parser = NonEmptyStringValueParser::new())]
    exclude_columns: Vec<String>,
    /// Replace a column's values with null, hash or 'text', such as public.users.email=hash; may be
    /// repeated.
    #[arg(long, value_name = "COLUMN=MASK", value_parser = NonEmptyStringValueParser::new())]
    mask: Vec<String>,
    /// Reference to the key of the hash masks: env:NAME or file:/path.
    #[arg(long, value_name = "REF", allow_hyphen_values = true)]
    mask_key: Option<String>,
    /// Write only the rows that match, such as 'public.orders: total > 100'; may be repeated.
    #[arg(long, value_name = "TABLE:CONDITION", value_parser = NonEmptyStringValueParser::new())]
    filter: Vec<String>,
}

impl AddArgs {
    /// Builds the request. Its source is empty if `--source` was omitted.
    pub(super) fn into_request(self) -> Result<AddSinkRequest, Failure> {
        let name = self.sink.validate()?;
        let source = self.source.map(|source| valid_name("source", source));
        let source = source.transpose()?.unwrap_or_default();
        let rules = self.rules;
        let list =
            |parts: Vec<String>, separator| (!parts.is_empty()).then(|| parts.join(separator));
        let mut options = SinkOptions::default();
        for (name, value) in [
            ("to", Some(self.to)),
            ("format", self.format),
            ("password", self.password),
            ("secret", self.secret),
            ("dead_letter", self.dead_letter),
            ("tables", list(rules.tables, ",")),
            ("exclude_tables", list(rules.exclude_tables, ",")),
            ("columns", list(rules.columns, ",")),
            ("exclude_columns", list(rules.exclude_columns, ",")),
            ("mask", list(rules.mask, ",")),
            ("mask_key", rules.mask_key),
            ("filter", list(rules.filter, ";")),
        ] {
            if let Some(value) = value {
                options.set(name, &value)?;
            }
        }
        options.assign(&self.options)?;
        Ok(AddSinkRequest {
            name,
            source,
            options: options.into_map(),
            dump: self.dump,
            dry_run: self.dry_run,
            take_over: self.take_over,
            start: self.start.unwrap_or_default(),
        })
    }
}

pub(super) async fn run(global: &Global, args: AddArgs) -> Result<(), Failure> {
    let detach = args.detach;
    let mut request = args.into_request()?;
    if request.source.is_empty() {
        let mut admin = connect::admin(global).await?;
        let listed = admin.list_sources(ListSourcesRequest {}).await?;
        let sources = listed.into_inner().sources.into_iter();
        let names = sources.filter_map(|source| Some(source.definition?.name));
        request.source = only_source(&names.collect::<Vec<_>>())?;
    }
    let mut client = connect::sinks(global).await?;
    let response = calls::response(client.add_sink(request.clone()).await)?;
    Checks::from(response.checks).report(global, request.dry_run)?;
    if request.dry_run {
        return Ok(());
    }
    let mut sink = calls::view(response.sink)?;
    let goal = if request.dump {
        Goal::Resynced
    } else {
        output::notice(global, &without_dump_text(&request));
        Goal::Running
    };
    if !detach {
        sink = follow::until(global, &sink.name, goal).await?;
    }
    Ok(output::one(global, &sink)?)
}

pub(super) fn only_source(names: &[String]) -> Result<String, Failure> {
    match names {
        [name] => Ok(name.clone()),
        [] => Err(Failure::new(4, &node::NOT_FOUND, "there is no source")
            .next("add one with `pgcapture source add`")),
        _ => {
            let text = format!("there are several sources: {}", names.join(", "));
            Err(Failure::usage(text).next("select one with --source"))
        }
    }
}

fn without_dump_text(request: &AddSinkRequest) -> String {
    let name = &request.name;
    let start = match request.start.as_str() {
        "" | "latest" => "now",
        _ => "--start",
    };
    format!(
        "sink {name} was added and writes only the changes from {start} on\n  to load the existing \
         rows: pgcapture sink resync {name}\n"
    )
}
