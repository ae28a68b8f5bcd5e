//! Effects of the dump schedule, run in the background: replanning a rewritten table, and failing a
//! table permanently.

use std::sync::Arc;

use pgcapture_engine::{
    cluster::{Command, Dump, DumpCommand, DumpTable, NewLayout, State, TableFailure},
    codes,
    dump::{DumpId, schedule::Errand},
};

use crate::{
    clock,
    dump::{
        DumpError, FoundTable, RangeRemedy, ReadTarget,
        hub::Hub,
        spread,
        targets::{self, TargetError},
    },
};

/// Runs an effect. Does nothing if its dump or table no longer exists.
pub(super) async fn run(
    hub: Arc<Hub>,
    errand: Errand,
    first: Option<String>,
) -> Result<(), DumpError> {
    let state = hub.state();
    let (id, index, generation) = errand.about();
    let Some(dump) = state.dumps.get(&id) else {
        return Ok(());
    };
    let command = match errand {
        Errand::Fail { failure, .. } => fail((id, index, generation), failure),
        Errand::Replan { .. } => {
            let Some(table) = dump.table(index) else {
                return Ok(());
            };
            let about = (id, index, generation);
            match look_again(&hub, &state, dump, table, first).await {
                Ok((found, replica)) => replan(about, table, found, replica),
                Err(error) if error.remedy == RangeRemedy::Fail => {
                    fail((id, index, generation), error.into())
                }
                Err(error) => return Err(error),
            }
        }
    };
    hub.consensus.propose(Command::Dump(command)).await?;
    Ok(())
}

/// Looks up the table again. Also returns the logical replica, if any, on which that layout was
/// found.
async fn look_again(
    hub: &Hub,
    state: &State,
    dump: &Dump,
    table: &DumpTable,
    first: Option<String>,
) -> Result<(FoundTable, Option<String>), DumpError> {
    let (name, pin) = (&table.heap.name, table.wanted.pin());
    let mut targets: Vec<ReadTarget> = targets::of_source(state, &dump.source, first.as_deref())
        .map_err(|error| match error {
            // A dump source may be added again, so the dump waits.
            TargetError::NoReplica(error) => DumpError {
                remedy: RangeRemedy::Retry,
                ..error
            },
            TargetError::NoSource(error) => error,
        })?;
    targets.retain(|target| pin.is_some() || !target.replica.is_logical());
    let (mut found, spread) = spread::look(hub, targets, &[name.to_string()], false).await?;
    let same = found.tables.iter().position(|found| match pin {
        Some(_) => found.heap.name == *name,
        None => found.heap.oid == table.heap.oid,
    });
    if let Some(index) = same {
        let replica = spread.first().map(str::to_owned);
        return Ok((found.tables.swap_remove(index), replica));
    }
    let problem = found.problems.into_iter().next();
    Err(problem.unwrap_or_else(|| DumpError {
        explanation: &codes::dump::DROPPED,
        what: format!("table {name} no longer exists; a different table now has its name"),
        remedy: RangeRemedy::Fail,
    }))
}

fn replan(
    (dump, table, generation): (DumpId, u32, u32),
    before: &DumpTable,
    found: FoundTable,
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
        needs_sweep: found.has_toast || replica.is_some(),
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

fn fail((dump, table, generation): (DumpId, u32, u32), failure: TableFailure) -> DumpCommand {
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
