//! Changes what a source captures: its tables, or the publication that it is read with.
//!
//! A slot is decoded with the publications as they were when each change was written. So another publication
//! must be older than everything that was not read yet: servers up to 17 would fail for ever where it was
//! not there, and later ones leave the changes out.

use std::time::Duration;

use pgcapture_actors::postgres::{
    Connection, PgError,
    catalog::{self, mark_slot_sql, pglogical::selection_of_slot, published_tables},
    ddl::unrecorded,
    ddl::{ddl_capture, set_patterns_sql},
    quote_ident,
};
use pgcapture_engine::{
    cluster::{Command, NewPublication, Proposal, Source, SourceChange},
    codes::{node, source as codes},
    coverage::{Wish, changes, create_publication, judge},
    lsn::Lsn,
    slot_mark::SlotMark,
};
use pgcapture_settings::check::{Check, Verdict};
use tokio::time::{Instant, sleep};

use super::{SourceError, SourcePlan, Sources};

/// A source that follows has read everything within a second or two. One that is behind is asked for again
/// later.
const READ_MAX: Duration = Duration::from_secs(20);

/// How often the slot is looked at meanwhile: PostgreSQL tells nobody.
const LOOK_EVERY: Duration = Duration::from_millis(100);

impl Sources {
    /// Refuses what nodes of an older version could not read, before anything is done.
    pub(super) fn check_capture(&self, before: &Source, after: &Source) -> Result<(), SourceError> {
        if let Some(command) = command(before, after, false) {
            let state = self.consensus.state();
            state.borrow().check_readable(&Proposal::State(command))?;
        }
        Ok(())
    }

    /// Plans the publication of a source as it shall be; returns whether it is ours.
    pub(super) async fn plan_capture(
        &self,
        (before, after): (&Source, &Source),
        (connection, user): (&mut Connection, &str),
        plan: &mut SourcePlan,
    ) -> Result<bool, PgError> {
        let (name, is_other) = (&after.publication, after.publication != before.publication);
        let (found, tables) = published_tables(connection, name).await?;
        let wish = Wish::new(&after.tables, &after.exclude);
        let coverage = judge(found.as_ref(), &wish, &tables);
        let mut is_ours = before.owns_publication;
        match &found {
            None => {
                let add: Vec<_> = coverage.addable().cloned().collect();
                plan.sql.push(create_publication(name, &add));
                let mark = self.slot_mark(&after.slot, false);
                let mark = mark_slot_sql(name, &mark);
                plan.sql.push(unrecorded(connection, mark).await?);
                is_ours = true;
            }
            Some(found) => {
                if is_other {
                    let past = catalog::slot_past(connection, &after.slot, name).await?;
                    let mark = past.comment.as_deref().and_then(SlotMark::parse);
                    is_ours = mark.is_some_and(|mark| mark.installation == self.cluster);
                }
                let mut changes = changes(found, &wish, &tables);
                if !is_ours {
                    // Others may need what we do not.
                    changes.drop.clear();
                }
                if !is_ours && after.tables == before.tables {
                    changes.add.clear();
                }
                plan.sql.extend(changes.statements(name));
                // The agent does this too, but until then a new table would be published by the old patterns.
                if is_ours
                    && ddl_capture(connection, name).await?.is_current()
                    && selection_of_slot(connection, &after.slot).await?.is_none()
                {
                    plan.sql.push(set_patterns_sql(name, Some(&wish)));
                }
            }
        }
        plan.judge_tables(&coverage, found.as_ref(), user);
        if is_other && before.owns_publication {
            let old = quote_ident(&before.publication);
            let text =
                format!("publication {old} was made for this source and is not needed any more");
            let next = format!("once the source follows: DROP PUBLICATION {old};");
            let check = Check::found(Verdict::Warning, &node::CONFLICT, text).next(next);
            plan.checks.push(check);
        }
        Ok(is_ours)
    }

    /// Has the nodes agree on what is captured.
    pub(super) async fn agree_capture(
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

/// Returns what has to be agreed on; `None` when nothing of it changes.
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

/// Waits until everything was read that was written, or begun, before now: the publications that are there
/// now hold for the rest.
pub(super) async fn wait_until_read(
    connection: &mut Connection,
    slot: &str,
) -> Result<(), SourceError> {
    let deadline = Instant::now() + READ_MAX;
    let mark = catalog::WrittenMark::of(connection).await?;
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
        if Instant::now() > deadline {
            let (explanation, what) = match until {
                Some(_) => (
                    &node::CONFLICT,
                    "its changes up to now were not read in time",
                ),
                None => (
                    &codes::OPEN_TRANSACTION,
                    "an older transaction is still open",
                ),
            };
            return Err(SourceError::Checks {
                explanation,
                text: format!("the source cannot be read with another publication yet: {what}"),
                next: "the new publication is there and is used once the same command succeeds: run it \
                       again when the source has caught up"
                    .to_owned(),
            });
        }
        sleep(LOOK_EVERY).await;
    }
}
