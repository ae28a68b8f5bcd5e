//! Effects of the dump schedule, run in the background: replanning a rewritten table, and failing a
//! table permanently.

use std::sync::Arc;

use pgcapture_engine::{
    cluster::{
        Command, Dump, DumpCommand, DumpTable, FinishedRange, NewLayout, State, TableFailure,
    },
    codes,
    dump::{DumpId, Extent, PageRange, schedule::Effect},
};

use crate::{
    clock,
    dump::{
        DumpError, RangeRetryPolicy, ReadTarget, ResolvedTable,
        hub::Hub,
        spread,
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
                // A dump source may be added again, so the dump waits.
                TargetError::NoReplica(error) => DumpError {
                    retry_policy: RangeRetryPolicy::Retry,
                    ..error
                },
                TargetError::NoSource(error) => error,
            },
        )?;
    targets.retain(|target| pin.is_some() || !target.replica.is_logical());
    let (mut found, spread) =
        spread::resolve_tables(hub, targets.clone(), &[name.to_string()], false).await?;
    let same = found.tables.iter().position(|found| match pin {
        Some(_) => found.heap.name == *name,
        None => found.heap.oid == table.heap.oid,
    });
    let same = same.map(|index| {
        (
            found.tables.swap_remove(index),
            spread.first().map(str::to_owned),
        )
    });
    let has_oid = |it: &ResolvedTable| it.heap.oid == table.heap.oid;
    if same
        .as_ref()
        .is_some_and(|(it, _)| has_oid(it) || table.heap.label == *name)
    {
        return Ok(same);
    }
    if table.heap.label != *name {
        let label = [table.heap.label.to_string()];
        let (siblings, spread) = spread::resolve_tables(hub, targets, &label, false).await?;
        // Only the OID identifies a renamed partition, and it differs between logical replicas.
        let replica = spread.first().map(str::to_owned);
        let is_comparable = pin.is_none_or(|it| replica.as_ref() == Some(&it.replica));
        if let Some(renamed) = siblings
            .tables
            .iter()
            .find(|it| is_comparable && has_oid(it))
        {
            return Ok(Some((renamed.clone(), replica)));
        }
        // A partition that the plan lacks may have taken over the rows.
        let is_planned = |sibling: &ResolvedTable| {
            dump.tables.iter().any(|it| match pin {
                Some(_) => it.heap.name == sibling.heap.name,
                None => it.heap.oid == sibling.heap.oid,
            })
        };
        if siblings.problems.is_empty()
            && siblings
                .tables
                .iter()
                .all(|it| it.layout.pages_end == 0 || is_planned(it))
        {
            return Ok(same);
        }
    }
    let problem = found.problems.into_iter().next();
    Err(problem.unwrap_or_else(|| DumpError {
        error_code: &codes::dump::DROPPED,
        message: format!("table {name} no longer exists; a different table now has its name"),
        retry_policy: RangeRetryPolicy::Fail,
    }))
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
    let since_xid = before.layout.since_xid;
    let extents = [Extent::Pages(PageRange::ALL), Extent::Sweep { since_xid }];
    let ranges = extents.map(|extent| FinishedRange {
        dump,
        table,
        generation,
        extent,
        row_count: 0,
        bytes: 0,
    });
    DumpCommand::FinishRanges {
        ranges: ranges.into(),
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
