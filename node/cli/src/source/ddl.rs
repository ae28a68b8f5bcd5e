//! `pgcapture source ddl install|remove`: manages the event triggers that capture a source's DDL.

use clap::{Args, Subcommand, ValueEnum};
use pgcapture_proto::admin::v1::{ListReplicasRequest, SetDdlCaptureRequest};

use crate::{Failure, Global, connect, show::output};

/// Commands that manage DDL capture.
#[derive(Debug, Subcommand)]
pub enum DdlCommand {
    /// Create event triggers that record every DDL statement in pgcapture.ddl_logs, and publish
    /// that table.
    Install(DdlArgs),
    /// Drop the event triggers and the pgcapture.ddl_logs table.
    Remove(DdlArgs),
}

/// Arguments of `source ddl install` and `source ddl remove`.
#[derive(Args, Debug)]
pub struct DdlArgs {
    /// Name of the source.
    name: String,
    /// Print the SQL for a database administrator to run, without running it.
    #[arg(long)]
    print: bool,
}

/// Whether `source add` enables DDL capture.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum DdlArg {
    /// Capture DDL if the role is allowed to create event triggers.
    #[default]
    Auto,
    /// Do not capture DDL.
    Off,
    /// Capture DDL, and do not add the source if that is impossible.
    Require,
}

impl DdlArg {
    /// Returns the value used in the API.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Off => "off",
            Self::Require => "require",
        }
    }
}

pub(super) async fn run(global: &Global, command: DdlCommand) -> Result<(), Failure> {
    let (captured, args) = match command {
        DdlCommand::Install(args) => (true, args),
        DdlCommand::Remove(args) => (false, args),
    };
    let request = SetDdlCaptureRequest {
        name: args.name,
        captured,
        dry_run: args.print,
    };
    let name = request.name.clone();
    let replicas = match args.print {
        true => Vec::new(),
        false => logical_replicas(global, &name).await?,
    };
    let mut client = connect::admin(global).await?;
    let sql = client.set_ddl_capture(request).await?.into_inner().sql;
    if args.print {
        return Ok(output::data(&script(&sql))?);
    }
    if !global.quiet {
        output::stderr(&match (captured, sql.is_empty()) {
            (true, false) => format!(
                "DDL capture is enabled; see the statements with: pgcapture tail {name} --ddl\n"
            ),
            (true, true) => "nothing to do: DDL capture is already enabled\n".to_owned(),
            (false, false) => "DDL capture is disabled\n".to_owned(),
            (false, true) => "nothing to do: DDL capture is already disabled\n".to_owned(),
        });
    }
    for replica in replicas.iter().filter(|_| !sql.is_empty()) {
        output::stderr(&match captured {
            true => format!(
                "warning: replica {replica} lacks any DDL that ran while it was not captured; check with: pgcapture \
                 replica verify {replica}\n"
            ),
            false => format!(
                "warning: replica {replica} no longer receives DDL; run each statement there too\n"
            ),
        });
    }
    Ok(())
}

async fn logical_replicas(global: &Global, source: &str) -> Result<Vec<String>, Failure> {
    let source = source.to_owned();
    let mut client = connect::replicas(global).await?;
    let response = client.list_replicas(ListReplicasRequest { source }).await?;
    let replicas = response.into_inner().replicas.into_iter();
    let definitions = replicas
        .filter(|it| it.follower.is_some())
        .filter_map(|it| it.definition);
    Ok(definitions.map(|it| it.name).collect())
}

/// Formats the statements as a psql script with a single transaction.
fn script(sql: &[String]) -> String {
    if sql.is_empty() {
        return "-- nothing to do: DDL capture is already in the requested state\n".to_owned();
    }
    let statements = sql.iter().map(|it| it.trim_end().trim_end_matches(';'));
    let statements: Vec<_> = statements.collect();
    format!("BEGIN;\n\n{};\n\nCOMMIT;\n", statements.join(";\n\n"))
}
