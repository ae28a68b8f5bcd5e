//! `pgcapture replica skip`, `recopy` and `set`: recover a replica from a failure without repeating
//! the initial copy.

use clap::{ArgGroup, Args};
use pgcapture_api::replica::{RecopyView, ReplicaView, SkipView};
use pgcapture_config::check_interval::{CheckInterval, RowCheck};
use pgcapture_proto::admin::v1::{ChangeReplicaRequest, RecopyTablesRequest, SkipChangeRequest};

use super::add::OnConflict;
use crate::{Failure, Global, connect, show::output};

/// Arguments of `replica recopy`.
#[derive(Args, Debug)]
pub struct RecopyArgs {
    /// Name of the replica.
    name: String,
    /// Tables or table patterns, such as 'sales.*'.
    #[arg(required = true, value_name = "TABLE")]
    tables: Vec<String>,
}

/// Arguments of `replica set`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
pub struct SetArgs {
    /// Name of the replica.
    name: String,
    /// Action to take when a change conflicts with a row of the replica.
    #[arg(long, value_enum, group = "settings")]
    on_conflict: Option<OnConflict>,
    /// How often to compare the replica's schema with the source's, from 1s to 30d, or `off`.
    #[arg(long, value_name = "INTERVAL", group = "settings")]
    schema_check: Option<CheckInterval>,
    /// How often to compare the replica's rows with the source's, from 1s to 30d, or `auto` or `off`.
    ///
    /// With an interval, each check reads all replicated tables in both databases. `auto` compares only the tables that
    /// replication may not preserve exactly, such as those with generated columns. `off` also ends a warning about rows that differ.
    #[arg(long, value_name = "INTERVAL", group = "settings")]
    row_check: Option<RowCheck>,
}

pub(super) async fn skip(global: &Global, name: String) -> Result<(), Failure> {
    let mut client = connect::replicas(global).await?;
    let request = SkipChangeRequest { name: name.clone() };
    let skipped = client.skip_change(request).await?.into_inner().skipped;
    if !global.output.is_human_readable() {
        let result = SkipView {
            replica: name,
            skipped,
        };
        return Ok(output::value(global, &result)?);
    }
    output::data(&format!("skipped: {skipped}\n"))?;
    let advice = format!(
        "{name} may now differ from its source; check it: pgcapture replica verify {name}\n"
    );
    output::notice(global, &advice);
    Ok(())
}

pub(super) async fn recopy(global: &Global, args: RecopyArgs) -> Result<(), Failure> {
    let RecopyArgs { name, tables } = args;
    let mut client = connect::replicas(global).await?;
    let request = RecopyTablesRequest {
        name: name.clone(),
        tables,
    };
    let tables = client.recopy_tables(request).await?.into_inner().tables;
    if !global.output.is_human_readable() {
        let result = RecopyView {
            replica: name,
            tables,
        };
        return Ok(output::value(global, &result)?);
    }
    output::data(&format!(
        "to be copied again:\n{}",
        output::bullets(&tables)
    ))?;
    let advice = format!("watch the copy: pgcapture replica show {name} --watch\n");
    output::notice(global, &advice);
    Ok(())
}

pub(super) async fn set(global: &Global, args: SetArgs) -> Result<(), Failure> {
    let mut client = connect::replicas(global).await?;
    let request = ChangeReplicaRequest {
        name: args.name,
        on_conflict: args.on_conflict.map_or("", OnConflict::as_str).to_owned(),
        schema_check: args.schema_check.map(|it| it.to_string()),
        row_check: args.row_check.map(|it| it.to_string()),
    };
    let changed = client.change_replica(request).await?.into_inner();
    Ok(output::one(global, &ReplicaView::from(changed))?)
}
