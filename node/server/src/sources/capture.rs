//! Changes what a source captures: its tables or its publication.
//!
//! PostgreSQL decodes each change with the publications as they were when the change was written. A
//! new publication must therefore be older than all unread WAL. Otherwise, servers up to version 17
//! fail permanently at changes that predate it, and later versions skip those changes.

use std::{collections::BTreeSet, mem, time::Duration};

use pgcapture_actors::postgres::{
    Connection, PgError,
    catalog::{self, mark_slot_sql, pglogical::selection_of_slot, published_tables},
    ddl::{DdlRecorder, ddl_capture, report_stale_sql, set_patterns_sql, unrecorded},
    lock_waits::execute_yielding,
    publication_switch::wider_tables,
    quote_ident,
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{
        Command, NewPublication, PROTOCOL_JOB_SPECS, Proposal, Source, SourceChange, SwitchReport,
    },
    codes::{node, source as codes},
    dump::TableName,
    lsn::Lsn,
    slot::mark::SlotMark,
    tables::coverage::{
        Coverage, Publication, Table, TableSpec, changes, create_publication, evaluate,
    },
};
use tokio::time::{Instant, sleep, timeout};

use super::{SourceError, SourcePlan, Sources};

/// Time to wait for the slot to catch up. A streaming source needs a second or two. For a lagging
/// source, the user must repeat the command later.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// Poll interval for the slot position, because PostgreSQL sends no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Sources {
    /// Rejects up front a change that older nodes could not decode.
    pub(super) fn check_capture(&self, before: &Source, after: &Source) -> Result<(), SourceError> {
        if let Some(command) = command(before, after, false) {
            let state = self.consensus.state();
            state.borrow().check_readable(&Proposal::State(command))?;
        }
        Ok(())
    }

    /// Plans the SQL that brings the publication to the desired state. Returns whether pgcapture
    /// owns the publication.
    pub(super) async fn plan_capture(
        &self,
        before: &Source,
        after: &Source,
        connection: &mut Connection,
        user: &str,
        plan: &mut SourcePlan,
    ) -> Result<bool, PgError> {
        let (name, is_other) = (&after.publication, after.publication != before.publication);
        let (found, tables) = published_tables(connection, name).await?;
        let spec = TableSpec::new(&after.tables, &after.exclude);
        let mut coverage = evaluate(found.as_ref(), &spec, &tables);
        let mut is_ours = before.owns_publication;
        match &found {
            None => {
                coverage = self
                    .plan_creation(before, after, connection, &tables, plan)
                    .await?;
                is_ours = true;
            }
            Some(found) => {
                if is_other {
                    let past = catalog::slot_history(connection, &after.slot, name).await?;
                    let mark = past.comment.as_deref().and_then(SlotMark::parse);
                    is_ours = mark.is_some_and(|mark| mark.installation == self.cluster);
                    if !is_ours && after.tables == before.tables {
                        warn_of_narrower(connection, before, after, plan).await?;
                    }
                }
                let mut changes = changes(found, &spec, &tables);
                if !is_ours {
                    // Other subscribers may need the tables that this source no longer captures.
                    changes.drop.clear();
                }
                if !is_ours && after.tables == before.tables {
                    changes.add.clear();
                }
                let mut statements = changes.statements(name);
                // Report added tables as stale, unless event triggers or the report of a publication switch do so.
                if !is_other
                    && ddl_capture(connection, name).await?.recorder != DdlRecorder::Triggers
                    && let Some(add) = statements.first_mut().filter(|_| !changes.add.is_empty())
                {
                    // Join the statements, so that they run in one transaction.
                    *add = format!("{add}; {}", report_stale_sql(&changes.add, name));
                }
                plan.sql.extend(statements);
                if !changes.drop.is_empty() {
                    let remaining = changes.without_dropped(found, &tables);
                    let former =
                        mem::replace(&mut coverage, evaluate(Some(&remaining), &spec, &tables));
                    // Set the patterns, so that `check_tables` rejects a change that leaves no table.
                    plan.patterns.clone_from(&after.tables);
                    plan.warn_of_dropped(&changes.lost_tables(&former, &coverage));
                }
                // The agent also updates the patterns, but until it does, a new table would be
                // published according to the old ones.
                if is_ours
                    && ddl_capture(connection, name).await?.is_current()
                    && selection_of_slot(connection, &after.slot).await?.is_none()
                {
                    plan.sql.push(set_patterns_sql(name, Some(&spec)));
                }
            }
        }
        plan.check_tables(&coverage, found.as_ref(), user);
        if is_other && before.owns_publication && !plan.has_errors() {
            let old = quote_ident(&before.publication);
            let text =
                format!("publication {old} was created for this source and is no longer needed");
            let drop = catalog::drop_publication_sql(connection, &before.publication).await?;
            let next = format!("once the source is following, run: {drop};");
            let check = Check::with_code(CheckSeverity::Warning, &node::CONFLICT, text).next(next);
            plan.checks.push(check);
        }
        Ok(is_ours)
    }

    /// Plans creating the source's new publication. Returns the table coverage before any table is added to it.
    async fn plan_creation(
        &self,
        before: &Source,
        after: &Source,
        connection: &mut Connection,
        tables: &[Table],
        plan: &mut SourcePlan,
    ) -> Result<Coverage, PgError> {
        let (name, spec) = (
            &after.publication,
            TableSpec::new(&after.tables, &after.exclude),
        );
        // Some tables can be published only together with their generated columns.
        let old = catalog::publication(connection, &before.publication).await?;
        let like_old = old.filter(|it| it.generated).map(|old| Publication {
            name: name.clone(),
            all_tables: false,
            updates: true,
            members: BTreeSet::new(),
            schemas: BTreeSet::new(),
            ..old
        });
        let coverage = evaluate(like_old.as_ref(), &spec, tables);
        let add: Vec<_> = coverage.addable().cloned().collect();
        // These run in one transaction, so that the event triggers look after the publication from the start.
        let mut statements = vec![create_publication(name, &add)];
        if like_old.is_some() {
            let name = quote_ident(name);
            statements.push(format!(
                "ALTER PUBLICATION {name} SET (publish_generated_columns = stored)"
            ));
        }
        if ddl_capture(connection, &before.publication)
            .await?
            .is_current()
            && selection_of_slot(connection, &after.slot).await?.is_none()
        {
            self.plan_spares(connection, name, plan).await?;
            statements.push(set_patterns_sql(name, Some(&spec)));
        }
        plan.sql.push(statements.join("; "));
        let mark = mark_slot_sql(name, &self.slot_mark(&after.slot, false));
        plan.sql.push(unrecorded(connection, mark).await?);
        Ok(coverage)
    }

    /// Stores the report of the tables whose changes the previous publication has omitted. Call this before the switch is committed.
    pub(super) async fn store_switch_report(
        &self,
        before: &Source,
        after: &Source,
        connection: &mut Connection,
        plan: &mut SourcePlan,
    ) -> Result<(), SourceError> {
        let (name, tables) = (
            &after.name,
            wider_tables(connection, &after.publication, &before.publication).await?,
        );
        let mut state = self.consensus.state();
        let is_delivered = state.wait_for(|state| state.due_switch_report(name).is_none());
        if !timeout(CATCH_UP_TIMEOUT, is_delivered)
            .await
            .is_ok_and(|it| it.is_ok())
        {
            return Err(SourceError::Checks {
                error_code: &node::CONFLICT,
                text: "the source has not yet reported the tables that its previous publication omitted".to_owned(),
                next: "see the node's log for the cause, and run the same command again when the source is following".to_owned(),
            });
        }
        if tables.is_empty() {
            let abandoned = state.borrow().switch_report(name);
            return self
                .change_spec(abandoned.map(|_| SwitchReport::change(name, None)))
                .await;
        }
        let text = format!("the stream lacks earlier changes of {}", names(&tables));
        let check = Check::with_code(CheckSeverity::Warning, &codes::TABLES_MISSING, text);
        if state.borrow().protocol() < PROTOCOL_JOB_SPECS {
            let next = "dump them to each consumer, and recopy them on each logical replica; older nodes cannot notify replicas";
            plan.checks.push(check.next(next));
            return Ok(());
        }
        plan.checks.push(
            check.next("dump them to each consumer; logical replicas and sinks are notified"),
        );
        let report = SwitchReport {
            publication: after.publication.clone(),
            tables: Some(tables),
        };
        self.change_spec(Some(SwitchReport::change(name, Some(&report))))
            .await
    }

    /// Commits the change of tables, publication or gap policy to the cluster state.
    pub(super) async fn commit_capture(
        &self,
        before: &Source,
        after: &Source,
        is_ours: bool,
    ) -> Result<(), SourceError> {
        if let Some(command) = command(before, after, is_ours) {
            self.consensus.propose(command).await?;
        }
        Ok(())
    }
}

/// Returns the command to commit, or `None` if nothing changes.
fn command(before: &Source, after: &Source, is_ours: bool) -> Option<Command> {
    let other =
        |before: &Vec<String>, after: &Vec<String>| (before != after).then(|| after.clone());
    let change = SourceChange {
        tables: other(&before.tables, &after.tables),
        exclude: other(&before.exclude, &after.exclude),
        publication: (before.publication != after.publication).then(|| NewPublication {
            name: after.publication.clone(),
            is_ours,
        }),
        on_gap: (before.on_gap != after.on_gap).then_some(after.on_gap),
    };
    let name = before.name.clone();
    (change != SourceChange::default()).then_some(Command::ChangeSource { name, change })
}

/// Warns of tables for which the new publication omits changes that the current one publishes.
async fn warn_of_narrower(
    connection: &mut Connection,
    before: &Source,
    after: &Source,
    plan: &mut SourcePlan,
) -> Result<(), PgError> {
    let (old, new) = (&before.publication, &after.publication);
    let narrowed = wider_tables(connection, old, new).await?;
    if !narrowed.is_empty() {
        let text = format!(
            "publication {new} omits changes to {} that {old} includes",
            names(&narrowed)
        );
        plan.warn(&codes::TABLES_DROPPED, text);
    }
    if ddl_capture(connection, old).await?.is_published
        && !ddl_capture(connection, new).await?.is_published
    {
        let text =
            format!("publication {new} lacks pgcapture.ddl_logs, so DDL is no longer captured");
        let check = Check::with_code(CheckSeverity::Warning, &codes::TABLES_DROPPED, text);
        plan.checks
            .push(check.next(format!("run `pgcapture source ddl install {}`", after.name)));
    }
    Ok(())
}

fn names(tables: &[TableName]) -> String {
    listed(&Vec::from_iter(tables.iter().map(ToString::to_string)))
}

/// Waits until the source can switch to its new publication without missing a change.
pub(super) async fn prepare_switch(
    connection: &mut Connection,
    after: &Source,
    is_ours: bool,
) -> Result<(), SourceError> {
    wait_until_read(connection, after).await?;
    if !is_ours {
        return Ok(());
    }
    // Transactions that were open when the publication was created may have created tables.
    let spec = TableSpec::new(&after.tables, &after.exclude);
    let plan = catalog::plan_tables(connection, &after.publication, &spec, true).await?;
    let statements = plan.map(|plan| plan.statements).unwrap_or_default();
    if !statements.is_empty() {
        execute_yielding(connection, &statements.join("; ")).await?;
        wait_until_read(connection, after).await?;
    }
    Ok(())
}

/// Waits until the slot has consumed all transactions that were committed or started before now.
/// The current publications then cover all remaining WAL.
async fn wait_until_read(connection: &mut Connection, source: &Source) -> Result<(), SourceError> {
    let (slot, deadline) = (&source.slot, Instant::now() + CATCH_UP_TIMEOUT);
    let mark = catalog::WriteBarrier::of(connection).await?;
    let mut until: Option<Lsn> = None;
    loop {
        if until.is_none() {
            until = mark.end(connection).await?;
        }
        let found = catalog::slot(connection, slot).await?;
        let read = found.and_then(|slot| slot.confirmed_flush_lsn);
        if until.is_some_and(|until| read.is_some_and(|read| read >= until)) {
            return Ok(());
        }
        if source.paused || Instant::now() > deadline {
            let (error_code, what) = match until {
                _ if source.paused => (
                    &node::CONFLICT,
                    "it is paused, and reads its pending changes only after `pgcapture source resume NAME`",
                ),
                Some(_) => (
                    &node::CONFLICT,
                    "timed out waiting for the source to read its pending changes",
                ),
                None => (
                    &codes::OPEN_TRANSACTION,
                    "an older transaction is still open",
                ),
            };
            return Err(SourceError::Checks {
                error_code,
                text: format!("the source cannot switch to another publication yet: {what}"),
                next: "run the same command again when the source has caught up; the new publication exists \
                       and is used once the command succeeds"
                    .to_owned(),
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}
