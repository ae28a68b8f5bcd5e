//! `pgcapture source add`: check first, show the SQL, then do it.

use std::{convert::Infallible, time::Duration};

use clap::Args;
use pgcapture_engine::{
    codes::{node, source},
    log_place::LogPlace,
};
use pgcapture_proto::admin::v1::{
    AddSourceRequest, GetSetupRequest, OpenTransaction, PlanSourceRequest, Source,
    SourceDefinition, admin_client::AdminClient,
};
use tonic::{Code, Response};

use super::{ddl::DdlArg, wal::WalArgs};
use crate::{
    Failure, Global, address,
    connect::{self, Authorised},
    show::{check::Checks, output, plain::plain, source::SourceView},
};

/// How often the node is asked what it waits for.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Arguments of `source add`.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name of the source.
    name: String,
    /// Where PostgreSQL is: postgres://user@host/database, or host=… dbname=…. What is missing is taken
    /// from PGSERVICE, PGHOST and the others, and ~/.pgpass, as psql does. A password is kept by the node
    /// in a file of its own and never shown again.
    #[arg(
        long,
        env = "PGCAPTURE_SOURCE_URL",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    url: String,
    /// Where the node finds the password: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Patterns of tables to capture: shop.orders, "my.app".*; default: public.*, or what the publication
    /// holds where it is there already.
    #[arg(long, value_delimiter = ',')]
    tables: Vec<String>,
    /// Patterns of tables to leave out.
    #[arg(long, value_delimiter = ',')]
    exclude: Vec<String>,
    /// Name of the stream; default: as the source.
    #[arg(long)]
    stream: Option<String>,
    /// Replication slot; default: NAME_pgcapture.
    #[arg(long)]
    slot: Option<String>,
    /// Output plugin of the slot: pgoutput or pglogical_output; default: that of the slot where it is there
    /// already, else pgoutput.
    #[arg(long)]
    plugin: Option<String>,
    /// Who decodes: PostgreSQL through the slot, the node from the write-ahead log itself, or the log only while the
    /// slot would fall behind; default: as the node's agent.reader says.
    #[arg(long, value_parser = ["slot", "log", "auto"])]
    reader: Option<String>,
    /// Publication; default: pgcapture_NAME.
    #[arg(long)]
    publication: Option<String>,
    /// Where the log is: embedded, on the node that runs the source, or
    /// pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC; default: embedded. With follow: before it the topic is written
    /// elsewhere, by another cluster or `pgcapture pg2pulsar`, and there is no --url.
    #[arg(long, value_name = "PLACE")]
    log: Option<String>,
    /// Make event triggers that record statements which change the schema, so that those come as well.
    #[arg(long, value_enum, value_name = "WHEN", default_value_t)]
    ddl: DdlArg,
    #[command(flatten)]
    wal: WalArgs,
    /// Read a slot on that another installation has read, which then misses what is read here.
    #[arg(long)]
    take_slot: bool,
    /// Only check and show the SQL.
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
    refuse_unheard(&definition, plan.definition.as_ref())?;
    if args.ddl == DdlArg::Require && plan.ddl != ddl {
        let text = "the node is of an older version, which captures no DDL: nothing was added";
        let next = "upgrade every node of the cluster, or leave --ddl out";
        return Err(Failure::new(7, &node::CONFLICT, text).next(next));
    }
    let checks = Checks::from(plan.checks);
    show_plan(global, (&checks, &plan.sql, &plan.tables), args.dry_run)?;
    checks.refuse_errors()?;
    if args.dry_run {
        return Ok(());
    }
    let request = AddSourceRequest {
        definition: Some(definition),
        take_slot,
        ddl,
    };
    let source = add(global, client, request).await?;
    let view = SourceView::from(source);
    if !global.quiet {
        output::talk(&format!(
            "source {} is being captured; see it with: pgcapture tail {}\n",
            view.name, view.name
        ));
    }
    Ok(output::one(global, &view)?)
}

/// Tells whether a log is written elsewhere: then there is no database.
fn is_followed(log: &str) -> bool {
    log.parse().is_ok_and(|place: LogPlace| place.is_followed())
}

/// A node of an older version does not hear of a place for the log, and would keep it itself; nor of a plugin or reader.
fn refuse_unheard(
    wanted: &SourceDefinition,
    heard: Option<&SourceDefinition>,
) -> Result<(), Failure> {
    let (flag, which) = match heard {
        Some(heard) if heard.plugin != wanted.plugin => ("plugin", "reads pgoutput only"),
        Some(heard) if heard.reader != wanted.reader => ("reader", "reads the slot only"),
        _ if !wanted.log.is_empty() && heard.is_none_or(|heard| heard.log.is_empty()) => {
            ("log", "keeps every log itself")
        }
        _ => return Ok(()),
    };
    let text = format!("the node is of an older version, which {which}: nothing was added");
    let next = format!("upgrade every node of the cluster, or leave --{flag} out");
    Err(Failure::new(7, &node::CONFLICT, text).next(next))
}

/// Adds it, and says meanwhile what PostgreSQL waits for. Whoever ends the command ends the work.
async fn add(
    global: &Global,
    mut client: AdminClient<Authorised>,
    request: AddSourceRequest,
) -> Result<Source, Failure> {
    let definition = request.definition.as_ref();
    let name = definition.map_or_else(String::new, |it| it.name.clone());
    let mut waits_for = Vec::new();
    let added = {
        let watched = tell_waits(global, client.clone(), name, &mut waits_for);
        tokio::select! {
            added = client.add_source(request) => added,
            never = watched => match never {},
        }
    };
    added.map(Response::into_inner).map_err(|status| {
        let is_late = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
        match waits_for.first() {
            Some(OpenTransaction { text, end }) if is_late => {
                let text = format!("given up, nothing is left of it: PostgreSQL makes no slot before {text} has ended");
                let next = format!("{end} or wait longer with --timeout");
                Failure::new(6, &source::OPEN_TRANSACTION, text).next(next)
            }
            _ => status.into(),
        }
    })
}

/// Asks again and again what the making of the slot waits for, and says what is new.
async fn tell_waits(
    global: &Global,
    mut client: AdminClient<Authorised>,
    name: String,
    known: &mut Vec<OpenTransaction>,
) -> Infallible {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let request = GetSetupRequest { name: name.clone() };
        // A node of an older version does not know; the source is added all the same.
        let Ok(answer) = client.get_setup(request).await else {
            continue;
        };
        let now = answer.into_inner().waits_for;
        for OpenTransaction { text, end } in now.iter().filter(|open| !known.contains(open)) {
            let (text, end) = (plain(text), plain(end));
            output::tell(global, &format!("waiting for {text}\n  next: {end}\n"));
        }
        *known = now;
    }
}

/// Returns a statement for a list of them: of one that fills pages, what it is.
fn shortened(statement: &str) -> String {
    match statement.split_once('\n') {
        None => format!("{};", plain(statement)),
        Some((first, rest)) => format!(
            "{} … ({} more lines; `-o json` has them)",
            plain(first),
            rest.lines().count()
        ),
    }
}

fn show_plan(
    global: &Global,
    (checks, sql, tables): (&Checks, &[String], &[String]),
    dry_run: bool,
) -> Result<(), Failure> {
    let value = serde_json::json!({"checks": checks.value(), "sql": sql, "tables": tables});
    let mut out = checks.lines();
    if sql.is_empty() {
        out.push_str("nothing to create: publication and slot are there\n");
    } else {
        out.push_str("SQL to run on the source, in this order:\n");
        for statement in sql {
            out.push_str(&format!("  {}\n", shortened(statement)));
        }
    }
    Ok(output::plan(global, dry_run, &value, &out)?)
}
