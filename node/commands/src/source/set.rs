//! `pgcapture source set`: check first, then change what was said and nothing else.

use clap::{Args, ValueEnum};
use pgcapture_engine::cluster::OnGap;
use pgcapture_proto::admin::v1::{ChangeSourceRequest, Patterns};

use super::wal::WalArgs;
use crate::{
    Failure, Global, address, connect,
    show::{check::Checks, output, source::SourceView},
};

/// Arguments of `source set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// The source.
    name: String,
    /// Where PostgreSQL is from now on; a password in it is kept by the node in a file of its own.
    #[arg(long)]
    url: Option<String>,
    /// The role that logs in.
    #[arg(long)]
    user: Option<String>,
    /// Where the node finds the password: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Patterns of tables to capture, all of them.
    #[arg(long, value_delimiter = ',')]
    tables: Option<Vec<String>>,
    /// Patterns of tables to leave out, all of them; "" for none.
    #[arg(long, value_delimiter = ',')]
    exclude: Option<Vec<String>>,
    /// Publication.
    #[arg(long)]
    publication: Option<String>,
    #[command(flatten)]
    wal: WalArgs,
    /// Move the log: to embedded, or to pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC. Consumers keep their positions.
    /// The topic that it is in, with other brokers, says that these have moved.
    #[arg(long, value_name = "PLACE")]
    log: Option<String>,
    /// What happens when changes are lost.
    #[arg(long, value_enum, value_name = "ACTION")]
    on_gap: Option<OnGapArg>,
    /// Who decodes: PostgreSQL through the slot, the node from the write-ahead log itself, or the log only while the
    /// slot would fall behind.
    #[arg(long, value_parser = ["slot", "log", "auto"])]
    reader: Option<String>,
    /// Read the slot on although another installation has taken it, which then misses what is read here.
    #[arg(long)]
    take_slot: bool,
    /// The address leads to another server than before: what only that one had is a gap.
    #[arg(long, requires = "url")]
    other_server: bool,
    /// Only check, and show the SQL.
    #[arg(long)]
    dry_run: bool,
}

/// What happens when changes are lost.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum OnGapArg {
    /// Declare the gap and stop; somebody decides.
    Halt,
    /// Declare the gap and go on after it.
    Continue,
}

impl From<OnGapArg> for OnGap {
    fn from(on_gap: OnGapArg) -> Self {
        match on_gap {
            OnGapArg::Halt => Self::Halt,
            OnGapArg::Continue => Self::Continue,
        }
    }
}

fn patterns(given: Option<Vec<String>>) -> Option<Patterns> {
    let patterns = given?.into_iter().filter(|pattern| !pattern.is_empty());
    let patterns = patterns.collect();
    Some(Patterns { patterns })
}

impl From<SetArgs> for ChangeSourceRequest {
    fn from(args: SetArgs) -> Self {
        let on_gap = args.on_gap.map(OnGap::from);
        Self {
            name: args.name,
            url: args.url.unwrap_or_default(),
            user: args.user.unwrap_or_default(),
            password: args.password.unwrap_or_default(),
            tables: patterns(args.tables),
            exclude: patterns(args.exclude),
            publication: args.publication.unwrap_or_default(),
            wal_guard: args.wal.guard(),
            on_gap: on_gap.map_or("", OnGap::as_str).to_owned(),
            take_slot: args.take_slot,
            other_server: args.other_server,
            dry_run: args.dry_run,
            log: args.log.unwrap_or_default(),
            reader: args.reader.unwrap_or_default(),
        }
    }
}

pub(super) async fn run(global: &Global, args: SetArgs) -> Result<(), Failure> {
    let mut request = ChangeSourceRequest::from(args);
    if !request.url.is_empty() {
        request.url = address::complete(&request.url)?;
    }
    let dry_run = request.dry_run;
    let mut client = connect::admin(global).await?;
    let answer = client.change_source(request).await?.into_inner();
    let mut told = String::new();
    let has_checks = !answer.checks.is_empty();
    let checks = Checks::from(answer.checks);
    if has_checks {
        told.push_str(&checks.lines());
    }
    told.push_str(&output::bullets(&answer.changes));
    told.push_str(&output::bullets(&answer.sql));
    if answer.changes.is_empty() {
        told.push_str("nothing to change: the source is so already\n");
    }
    let (changes, sql) = (&answer.changes, &answer.sql);
    let value = serde_json::json!({"checks": checks.value(), "changes": changes, "sql": sql});
    output::plan(global, dry_run, &value, &told)?;
    checks.refuse_errors()?;
    match answer.source {
        Some(source) => Ok(output::one(global, &SourceView::from(source))?),
        None => Ok(()),
    }
}
