//! `pgcapture sink resync`: requests a dump of a sink's tables, and shows its progress.

use clap::Args;
use pgcapture_proto::admin::v1::ResyncSinkRequest;

use super::{
    calls,
    follow::{self, Goal},
    options::SinkName,
};
use crate::{Failure, Global, connect, show::output};

/// Arguments of `sink resync`.
#[derive(Args, Debug)]
pub struct ResyncArgs {
    #[command(flatten)]
    sink: SinkName,
    /// Tables or patterns to dump (default: all tables of the sink); may be repeated.
    #[arg(long, value_name = "TABLE", conflicts_with_all = ["stale", "dismiss", "cancel"])]
    tables: Vec<String>,
    /// Dump only the tables that `sink show` lists as stale.
    #[arg(long, conflicts_with_all = ["dismiss", "cancel"])]
    stale: bool,
    /// Accept that the stale tables which wait for approval may differ from the source.
    #[arg(long, conflicts_with = "cancel")]
    dismiss: bool,
    /// Stop the running or pending resync. Its tables stay listed as stale.
    #[arg(long)]
    cancel: bool,
    /// Do not wait for the resync to finish.
    #[arg(long)]
    detach: bool,
}

/// Splits a list at the commas outside of quoted names.
fn split_tables(list: &str) -> impl Iterator<Item = String> {
    let mut is_quoted = false;
    let parts = list.split(move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    });
    parts.map(|part| part.trim().to_owned())
}

/// Returns the names and patterns of all `--tables` flags.
pub(super) fn table_arguments(lists: &[String]) -> Result<Vec<String>, Failure> {
    let tables: Vec<_> = lists.iter().flat_map(|it| split_tables(it)).collect();
    if tables.iter().any(String::is_empty) {
        return Err(Failure::usage("a list of tables contains an empty name"));
    }
    Ok(tables)
}

impl ResyncArgs {
    pub(super) fn into_request(self) -> Result<ResyncSinkRequest, Failure> {
        let tables = table_arguments(&self.tables)?;
        Ok(ResyncSinkRequest {
            name: self.sink.validate()?,
            tables,
            stale_only: self.stale,
            dismiss: self.dismiss,
            cancel: self.cancel,
        })
    }
}

pub(super) async fn run(global: &Global, args: ResyncArgs) -> Result<(), Failure> {
    let (waits, is_stale_only) = (!args.detach && !args.dismiss && !args.cancel, args.stale);
    let request = args.into_request()?;
    let mut client = connect::sinks(global).await?;
    let mut sink = calls::view(calls::response(client.resync_sink(request).await)?.sink)?;
    if is_stale_only && sink.stale.is_empty() {
        output::notice(global, &format!("sink {} has no stale tables\n", sink.name));
    } else if waits {
        sink = follow::until(global, &sink.name, Goal::Resynced).await?;
    }
    Ok(output::one(global, &sink)?)
}
