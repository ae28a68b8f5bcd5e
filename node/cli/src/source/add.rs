//! `pgcapture source add`: runs the checks, prints the setup SQL, then adds the source.

use std::{convert::Infallible, time::Duration};

use clap::Args;
use pgcapture_api::source::{AddPlanView, SourceView};
use pgcapture_engine::{
    codes::{node, source, source_ddl},
    log::backend::LogBackend,
};
use pgcapture_proto::admin::v1::{
    AddSourceRequest, GetSetupRequest, OpenTransaction, PlanSourceRequest, Source,
    SourceDefinition, admin_client::AdminClient,
};
use tonic::{Code, Response};

use super::{
    ddl::DdlArg,
    options::{self, OptionArgs},
    wal::WalArgs,
};
use crate::{
    Failure, Global, address,
    connect::{self, Authorised},
    failure::is_disconnected,
    show::{check::Checks, output, plain::plain},
};

/// Interval for polling the node for transactions that block slot creation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The longest extension of `--timeout` for a database with slow event triggers.
const EXTENSION_MAX: Duration = Duration::from_secs(600);

/// Arguments of `source add`.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name of the source.
    name: String,
    /// PostgreSQL connection string: postgres://user@host/database, or host=… dbname=….
    ///
    /// As in psql, missing parameters are taken from PGSERVICE, PGHOST and related variables, and
    /// from ~/.pgpass. The node stores a password in a separate file and never displays it.
    #[arg(
        long,
        env = "PGCAPTURE_SOURCE_URL",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    url: String,
    /// Password reference that the node resolves: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Table patterns to capture, such as shop.orders or "my.app".* (default: public.*, or the
    /// tables of the publication if it already exists).
    #[arg(long, value_delimiter = ',')]
    tables: Vec<String>,
    /// Table patterns to exclude.
    #[arg(long, value_delimiter = ',')]
    exclude: Vec<String>,
    /// Name of the stream (default: the source name).
    #[arg(long)]
    stream: Option<String>,
    /// Name of the replication slot (default: NAME_pgcapture).
    #[arg(long)]
    slot: Option<String>,
    /// Output plugin of the slot: pgoutput or pglogical_output (default: the plugin of the slot if
    /// it already exists, otherwise pgoutput).
    #[arg(long)]
    plugin: Option<String>,
    /// How changes are decoded (default: the node's agent.reader setting).
    ///
    /// With slot, PostgreSQL decodes through the replication slot. With log, the node decodes the
    /// WAL itself. With auto, the node decodes the WAL only while the slot would fall behind.
    #[arg(long, value_parser = ["slot", "log", "auto"])]
    reader: Option<String>,
    /// Name of the publication (default: pgcapture_NAME).
    #[arg(long)]
    publication: Option<String>,
    /// Change log backend: embedded or pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC (default:
    /// embedded).
    ///
    /// An embedded change log is stored on the node that runs the source. Prefix a topic with
    /// follow: if another cluster or `pgcapture pg2pulsar` writes it; in that case, omit --url.
    #[arg(long, value_name = "PLACE")]
    log: Option<String>,
    /// Whether to capture DDL by creating event triggers that record schema changes.
    #[arg(long, value_enum, value_name = "WHEN", default_value_t)]
    ddl: DdlArg,
    #[command(flatten)]
    wal: WalArgs,
    #[command(flatten)]
    options: OptionArgs,
    /// Take over a replication slot that another installation has used; that installation will not
    /// receive the changes consumed here.
    #[arg(long)]
    take_slot: bool,
    /// Run the checks and print the SQL without adding the source.
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(global: &Global, args: AddArgs) -> Result<(), Failure> {
    let definition = SourceDefinition {
        name: args.name,
        stream: args.stream.unwrap_or_default(),
        url: match args.log.as_deref().is_some_and(is_followed) && args.url.is_empty() {
            true => String::new(),
            false => address::complete(&args.url)?,
        },
        password: args.password.unwrap_or_default(),
        slot: args.slot.unwrap_or_default(),
        publication: args.publication.unwrap_or_default(),
        tables: args.tables,
        exclude: args.exclude,
        wal_guard: args.wal.guard(),
        log: args.log.unwrap_or_default(),
        plugin: args.plugin.unwrap_or_default(),
        reader: args.reader.unwrap_or_default(),
        options: args.options.into_map(),
    };
    let take_slot = args.take_slot;
    let ddl = args.ddl.as_str().to_owned();
    let mut client = connect::admin(global).await?;
    let request = PlanSourceRequest {
        definition: Some(definition.clone()),
        take_slot,
        ddl: ddl.clone(),
    };
    let plan = client.plan_source(request).await?.into_inner();
    reject_ignored_options(&definition, plan.definition.as_ref())?;
    if args.ddl == DdlArg::Require && plan.ddl != ddl {
        let text =
            "the node runs an older version that does not support DDL capture; nothing was added";
        let next = "upgrade every node in the cluster, or omit --ddl";
        return Err(Failure::new(7, &node::CONFLICT, text).next(next));
    }
    let checks = Checks::from(plan.checks);
    show_plan(global, &checks, &plan.sql, &plan.tables, args.dry_run)?;
    checks.fail_on_errors()?;
    if args.dry_run {
        return Ok(());
    }
    let request = AddSourceRequest {
        definition: Some(definition),
        take_slot,
        ddl,
    };
    let estimate = Duration::from_micros(plan.estimated_micros.try_into().unwrap_or(0));
    if !estimate.is_zero() {
        let extension = (estimate * 2).min(EXTENSION_MAX);
        client = connect::admin_within(global, global.timeout.0.saturating_add(extension)).await?;
    }
    let mut view = SourceView::from(add(global, client, request, estimate).await?);
    // Show the planned tables, because the agent reports its tables only some seconds after it has started.
    if view.status.tables.is_none() && global.output.is_human_readable() {
        view.captured_tables = plan.tables;
    }
    if !global.quiet {
        let name = &view.name;
        output::stderr(&match view.paused {
            true => format!(
                "source {name} already exists and is paused; see its state with: pgcapture source show {name}\n"
            ),
            false => {
                format!("source {name} is being captured; see it with: pgcapture tail {name}\n")
            }
        });
    }
    Ok(output::one(global, &view)?)
}

/// Returns whether another process writes the change log. Such a source has no database.
fn is_followed(log: &str) -> bool {
    log.parse()
        .is_ok_and(|backend: LogBackend| backend.is_followed())
}

/// Fails if the node ignored the log backend, plugin, reader setting or options.
///
/// An older node drops fields that it does not know. For example, it would silently use the
/// embedded backend.
fn reject_ignored_options(
    wanted: &SourceDefinition,
    echoed: Option<&SourceDefinition>,
) -> Result<(), Failure> {
    if !wanted.options.is_empty() && echoed.is_none_or(|echoed| echoed.options.is_empty()) {
        return Err(options::unsupported());
    }
    let (flag, which) = match echoed {
        Some(echoed) if echoed.plugin != wanted.plugin => ("plugin", "supports only pgoutput"),
        Some(echoed) if echoed.reader.is_empty() && !wanted.reader.is_empty() => {
            ("reader", "can only read from the slot")
        }
        _ if !wanted.log.is_empty() && echoed.is_none_or(|echoed| echoed.log.is_empty()) => {
            ("log", "supports only the embedded change log")
        }
        _ => return Ok(()),
    };
    let text = format!("the node runs an older version that {which}; nothing was added");
    let next = format!("upgrade every node in the cluster, or omit --{flag}");
    Err(Failure::new(7, &node::CONFLICT, text).next(next))
}

/// Adds the source and reports the transactions that block slot creation. Cancelling the command
/// cancels the operation on the node. `estimate` is zero unless the plan has found slow event triggers.
pub(crate) async fn add(
    global: &Global,
    mut client: AdminClient<Authorised>,
    request: AddSourceRequest,
    estimate: Duration,
) -> Result<Source, Failure> {
    let definition = request.definition.as_ref();
    let name = definition.map_or_else(String::new, |it| it.name.clone());
    let mut waits_for = Vec::new();
    let added = {
        let watched = report_blockers(global, client.clone(), name.clone(), &mut waits_for);
        tokio::select! {
            added = client.add_source(request) => added,
            never = watched => match never {},
        }
    };
    added.map(Response::into_inner).map_err(|status| {
        let is_late = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
        match waits_for.first() {
            Some(OpenTransaction { text, end }) if is_late => {
                let text = format!(
                    "timed out and rolled back: PostgreSQL cannot create the slot until \
                     {text} has ended"
                );
                let next = format!("{end} or wait longer with --timeout");
                Failure::new(6, &source::OPEN_TRANSACTION, text).next(next)
            }
            None if is_late && !estimate.is_zero() => {
                let problem = &source_ddl::SLOW_EVENT_TRIGGERS;
                let text = format!("timed out and rolled back: {}", problem.title);
                Failure::new(6, problem, text)
            }
            // A node that was killed has not dropped the objects that it had created.
            _ if is_disconnected(&status) => Failure::from(status).next(format!(
                "the replication slot, the publications and DDL capture may remain in the database, even if the \
                 source was not added, and the slot retains WAL. When the node is back, repeat this command. If you \
                 do not want the source, then run `pgcapture source rm {name} --yes`"
            )),
            _ => status.into(),
        }
    })
}

/// Polls for transactions that block slot creation and reports each new one.
async fn report_blockers(
    global: &Global,
    mut client: AdminClient<Authorised>,
    name: String,
    known: &mut Vec<OpenTransaction>,
) -> Infallible {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = GetSetupRequest { name: name.clone() };
        // An older node does not implement this call. Adding the source still works.
        let Ok(response) = client.get_setup(request).await else {
            continue;
        };
        let now = response.into_inner().waits_for;
        for OpenTransaction { text, end } in now.iter().filter(|open| !known.contains(open)) {
            let (text, end) = (plain(text), plain(end));
            output::notice(global, &format!("waiting for {text}\n  next: {end}\n"));
        }
        *known = now;
    }
}

/// Formats a statement for a list. A multi-line statement is shortened to its first line.
fn shortened(statement: &str) -> String {
    match statement.split_once('\n') {
        None => format!("{};", plain(statement)),
        Some((first, rest)) => format!(
            "{} … ({} more lines; `-o json` shows them)",
            plain(first),
            rest.lines().count()
        ),
    }
}

fn show_plan(
    global: &Global,
    checks: &Checks,
    sql: &[String],
    tables: &[String],
    dry_run: bool,
) -> Result<(), Failure> {
    let view = AddPlanView {
        checks: checks.views(),
        sql: sql.to_vec(),
        tables: tables.to_vec(),
    };
    let mut out = checks.lines();
    let will_run = !dry_run && checks.fail_on_errors().is_ok();
    if sql.is_empty() {
        out.push_str("nothing to create on the source\n");
    } else {
        let verb = if will_run { "runs" } else { "would run" };
        out.push_str(&format!(
            "pgcapture {verb} this SQL on the source, in this order:\n"
        ));
        for statement in sql {
            out.push_str(&format!("  {}\n", shortened(statement)));
        }
    }
    Ok(output::plan(global, dry_run, &view, &out)?)
}
