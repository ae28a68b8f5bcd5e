//! Effects of the dump schedule, run in the background: replanning a rewritten table, and failing a
//! table permanently.

use std::sync::Arc;

use pgcapture_engine::{
    cluster::{
        Command, Dump, DumpCommand, DumpTable, FinishedRange, NewLayout, State, TableFailure,
    },
    codes,
    dump::{
        DumpId,
        matching::{ByName, BySiblings},
        schedule::Effect,
    },
};

use crate::{
    clock,
    dump::{
        DumpError, RangeRetryPolicy, ReadTarget, ResolvedTable, ResolvedTables,
        hub::Hub,
        spread::{self, Spread},
        targets::{self, TargetError},
    },
};

/// Runs an effect. Does nothing if its dump or table no longer exists.
pub(super) async fn run(
    hub: Arc<Hub>,
    effect: Effect,
    first: Option<String>,
) -> Result<(), DumpError> {
    let state = hub.state();
    let (id, index, generation) = effect.target();
    let Some(dump) = state.dumps.get(&id) else {
        return Ok(());
    };
    let command = match effect {
        Effect::Fail { failure, .. } => fail(id, index, generation, failure),
        Effect::Replan { .. } => {
            let Some(table) = dump.table(index) else {
                return Ok(());
            };
            match resolve_table_again(&hub, &state, dump, table, first).await {
                Ok(Some((found, replica))) => replan(id, index, generation, table, found, replica),
                Ok(None) => finish(id, index, generation, table),
                Err(error) if error.retry_policy == RangeRetryPolicy::Fail => {
                    fail(id, index, generation, error.into())
                }
                Err(error) => return Err(error),
            }
        }
    };
    hub.consensus.propose(Command::Dump(command)).await?;
    Ok(())
}

/// Looks up the table again. Also returns the logical replica, if any, on which that layout was
/// found. Returns `None` for a partition that has left its partitioned table and the publication.
async fn resolve_table_again(
    hub: &Hub,
    state: &State,
    dump: &Dump,
    table: &DumpTable,
    first: Option<String>,
) -> Result<Option<(ResolvedTable, Option<String>)>, DumpError> {
    let (name, pin) = (&table.heap.name, table.wanted.pin());
    let mut targets: Vec<ReadTarget> =
        targets::of_source(state, &dump.source, &dump.consumer, first.as_deref()).map_err(
            |error| match error {
                // Retry instead of failing, because an operator may add a dump source again.
                TargetError::NoReplica(error) => DumpError {
                    retry_policy: RangeRetryPolicy::Retry,
                    ..error
                },
                TargetError::NoSource(error) => error,
            },
        )?;
    targets.retain(|target| pin.is_some() || !target.replica.is_logical());
    let (found, spread) =
        spread::resolve_tables(hub, targets.clone(), &[name.to_string()], false).await?;
    let namesake = match found.lookup(spread.first()).by_name(table) {
        ByName::Found(index) => return Ok(chosen(&found, &spread, index)),
        ByName::Unclear { namesake } => namesake.and_then(|index| chosen(&found, &spread, index)),
        ByName::Gone => {
            let replaced = || {
                dropped(format!(
                    "table {name} no longer exists; a different table now has its name"
                ))
            };
            return Err(found.problems.into_iter().next().unwrap_or_else(replaced));
        }
    };
    let label = [table.heap.label.to_string()];
    let (siblings, spread) = spread::resolve_tables(hub, targets, &label, false).await?;
    match siblings
        .lookup(spread.first())
        .by_siblings(table, &dump.tables)
    {
        BySiblings::Renamed(index) => Ok(chosen(&siblings, &spread, index)),
        BySiblings::Unplanned(other) => Err(dropped(format!(
            "cannot identify partition {name} again; its rows may now be in {other}, which is not in the dump"
        ))),
        BySiblings::Covered => siblings
            .problems
            .into_iter()
            .next()
            .map_or(Ok(namesake), Err),
    }
}

fn chosen(
    found: &ResolvedTables,
    spread: &Spread,
    index: usize,
) -> Option<(ResolvedTable, Option<String>)> {
    Some((
        found.tables.get(index)?.clone(),
        spread.first().map(str::to_owned),
    ))
}

fn dropped(message: String) -> DumpError {
    DumpError {
        error_code: &codes::dump::DROPPED,
        message,
        retry_policy: RangeRetryPolicy::Fail,
    }
}

fn replan(
    dump: DumpId,
    table: u32,
    generation: u32,
    before: &DumpTable,
    found: ResolvedTable,
    replica: Option<String>,
) -> DumpCommand {
    tracing::info!(
        %dump,
        table = %found.heap.name,
        pages = found.layout.pages_end,
        filenode = found.layout.filenode,
        "dump table replanned"
    );
    let plan = Box::new(NewLayout {
        heap: found.heap,
        layout: found.layout,
        needs_sweep: found.needs_sweep || replica.is_some(),
    });
    let at = clock::now();
    match before.wanted.pin() {
        Some(_) => DumpCommand::RepinTable {
            dump,
            table,
            generation,
            plan,
            replica,
            at,
        },
        None => DumpCommand::ReplanTable {
            dump,
            table,
            generation,
            plan,
            at,
        },
    }
}

/// Finishes a table without further rows.
fn finish(dump: DumpId, table: u32, generation: u32, before: &DumpTable) -> DumpCommand {
    tracing::info!(%dump, table = %before.heap.name, "dump skips a partition that has left its table");
    let ranges = FinishedRange::all_remaining(dump, table, generation, before.layout.since_xid);
    DumpCommand::FinishRanges {
        ranges,
        at: clock::now(),
    }
}

fn fail(dump: DumpId, table: u32, generation: u32, failure: TableFailure) -> DumpCommand {
    tracing::warn!(
        %dump,
        table,
        code = failure.code,
        error = failure.text,
        "dump table failed; the other tables continue"
    );
    DumpCommand::FailTable {
        dump,
        table,
        generation,
        failure,
        at: clock::now(),
    }
}
