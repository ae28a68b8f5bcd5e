//! `pgcapture source set`: runs the checks, then changes only the given settings.

use clap::{Args, ValueEnum};
use pgcapture_api::source::{ChangePlanView, SourceView};
use pgcapture_engine::cluster::OnGap;
use pgcapture_proto::admin::v1::{ChangeSourceRequest, Patterns};

use super::{
    options::{self, OptionArgs},
    wal::WalArgs,
};
use crate::{
    Failure, Global, address, connect,
    show::{check::Checks, output},
};

/// Arguments of `source set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// Name of the source.
    name: String,
    /// New PostgreSQL connection string; the node stores any password in it in a separate file.
    #[arg(long)]
    url: Option<String>,
    /// Role to log in as.
    #[arg(long)]
    user: Option<String>,
    /// Password reference that the node resolves: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Table patterns to capture; replaces the current list.
    #[arg(long, value_delimiter = ',')]
    tables: Option<Vec<String>>,
    /// Table patterns to exclude; replaces the current list, and "" clears it.
    #[arg(long, value_delimiter = ',')]
    exclude: Option<Vec<String>>,
    /// Name of the publication.
    #[arg(long)]
    publication: Option<String>,
    #[command(flatten)]
    wal: WalArgs,
    /// Move the change log to another backend: embedded or
    /// pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC.
    ///
    /// Consumers keep their positions. If the brokers have moved, give the current topic with the
    /// new broker addresses.
    #[arg(long, value_name = "PLACE")]
    log: Option<String>,
    /// Action to take when changes are lost.
    #[arg(long, value_enum, value_name = "ACTION")]
    on_gap: Option<OnGapArg>,
    /// How changes are decoded.
    ///
    /// With slot, PostgreSQL decodes through the replication slot. With log, the node decodes the
    /// WAL itself. With auto, the node decodes the WAL only while the slot would fall behind.
    #[arg(long, value_parser = ["slot", "log", "auto"])]
    reader: Option<String>,
    #[command(flatten)]
    options: OptionArgs,
    /// Unset a source option, so that its default applies again; may be repeated.
    #[arg(long, value_name = "NAME")]
    unset_option: Vec<String>,
    /// Take the slot back from another installation; that installation will not receive the changes
    /// consumed here.
    #[arg(long)]
    take_slot: bool,
    /// Confirm that the new address points to a different server; changes that only the old server
    /// had become a gap.
    #[arg(long, requires = "url")]
    other_server: bool,
    /// Run the checks and print the SQL without changing the source.
    #[arg(long)]
    dry_run: bool,
}

/// Action to take when changes are lost.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum OnGapArg {
    /// Declare the gap and halt until an operator decides.
    Halt,
    /// Declare the gap and continue after it.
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
            replace_wal_guard: false,
            on_gap: on_gap.map_or("", OnGap::as_str).to_owned(),
            take_slot: args.take_slot,
            other_server: args.other_server,
            dry_run: args.dry_run,
            log: args.log.unwrap_or_default(),
            reader: args.reader.unwrap_or_default(),
            options: args.options.into_map(),
            unset_options: args.unset_option,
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
    if !request.options.is_empty() || !request.unset_options.is_empty() {
        // An older node would apply the rest of the request and drop the options.
        let probe = ChangeSourceRequest {
            name: request.name.clone(),
            options: request.options.clone(),
            unset_options: request.unset_options.clone(),
            dry_run: true,
            ..ChangeSourceRequest::default()
        };
        if !client
            .change_source(probe)
            .await?
            .get_ref()
            .supports_options
        {
            return Err(options::unsupported());
        }
    }
    let response = client.change_source(request).await?.into_inner();
    let mut reported = String::new();
    let has_checks = !response.checks.is_empty();
    let checks = Checks::from(response.checks);
    if has_checks {
        reported.push_str(&checks.lines());
    }
    reported.push_str(&output::bullets(&response.changes));
    reported.push_str(&output::bullets(&Vec::from_iter(
        response
            .sql
            .iter()
            .flat_map(|it| it.lines())
            .map(str::to_owned),
    )));
    if response.changes.is_empty() {
        reported.push_str("nothing to change: the source already has these settings\n");
    }
    let view = ChangePlanView {
        checks: checks.views(),
        changes: response.changes,
        sql: response.sql,
    };
    output::plan(global, dry_run, &view, &reported)?;
    checks.fail_on_errors()?;
    match response.source {
        Some(source) => Ok(output::one(global, &SourceView::from(source))?),
        None => Ok(()),
    }
}
