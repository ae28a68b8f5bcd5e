//! Replays one statement of the source, and checks its outcome against what it did there.
//!
//! The statement may drop only what the source dropped, and its objects must match the source's fingerprint. Tables
//! whose rows it changes, or fills with other values, are copied again.

use pgcapture_engine::{
    apply::{
        conflict::Found,
        ddl::{Context, with_login, without_data, without_owners},
        effects::{Effects, Object},
        fallback::{Circumstances, Fallback, is_transient},
    },
    checkpoint::Checkpoint,
    dump::TableName,
};
use tracing::debug;

use super::{
    careful::{KEEP, MARK, shown},
    writer::{Ended, Writer},
};
use crate::postgres::{
    PgError, ServerError,
    apply::{Replayed, RowsMade, STAND_IN},
    catalog::published_tables,
    ddl::is_superuser,
};

/// Objects or facts that a conflict names at most.
const NAMED_MAX: usize = 5;

/// A statement that the source's event triggers have recorded.
pub(super) struct Statement<'a> {
    pub(super) at: Checkpoint,
    pub(super) tag: &'a str,
    pub(super) sql: &'a str,
    pub(super) context: &'a Context,
    /// `None` when the event triggers of an earlier release have recorded it.
    pub(super) effects: Option<&'a Effects>,
    /// What the source's transaction has dropped so far, each as the parts of its name.
    pub(super) dropped: &'a [Vec<String>],
    /// Statements that drop by name what this one has dropped.
    pub(super) drops: Option<&'a str>,
}

impl Statement<'_> {
    fn relations(&self) -> Vec<TableName> {
        let objects = self.effects.iter().flat_map(|it| &it.objects);
        objects.filter_map(Object::relation).collect()
    }
}

/// The way in which a statement is tried.
#[derive(Clone, Debug, Default)]
struct Attempt {
    sql: String,
    context: Context,
    /// Whether the stale tables are emptied first.
    empties_stale: bool,
    /// Tables that become stale first.
    gives_up: Vec<TableName>,
}

fn listed(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(NAMED_MAX);
    let more = (more > 0).then(|| format!("{more} more"));
    Vec::from_iter(items.take(NAMED_MAX).chain(more)).join("; ")
}

impl Writer<'_> {
    /// Returns what decides about the fallbacks of a statement with this tag.
    pub(super) fn circumstances<'t>(&self, tag: &'t str) -> Circumstances<'t> {
        Circumstances {
            tag,
            can_copy: self.options.upstream.is_some(),
            has_owners: self.options.has_owners,
            has_stand_in: !self.options.has_owners && self.session.is_superuser(),
            ..Circumstances::default()
        }
    }

    /// Replays a statement, or does what the policy for conflicts says. Returns the rows that it has written.
    pub(super) async fn replay(
        &mut self,
        statement: &Statement<'_>,
    ) -> Result<Vec<RowsMade>, Ended> {
        let Statement { at, tag, .. } = *statement;
        let circumstances = Circumstances {
            is_of_superuser: statement.effects.is_some_and(|it| it.superuser)
                // Earlier releases do not say. A script of an extension is no code of the author.
                || statement.effects.is_none() && tag.ends_with(" EXTENSION"),
            names_drops: statement.drops.is_some(),
            ..self.circumstances(tag)
        };
        self.begin_ddl().await?;
        if circumstances.has_stand_in && !self.has_handed_over {
            self.hand_over(statement.relations()).await?;
        }
        let mut attempt = first_attempt(statement, &circumstances);
        let defaults = statement.effects.and_then(|it| it.defaults.as_ref());
        let defaults =
            defaults.filter(|it| it.began <= self.defaults_changed_at.0 && self.options.is_whole());
        if let Some((defaults, author)) = defaults.zip(attempt.context.role.as_deref()) {
            attempt.sql = self
                .session
                .with_default_privileges(&attempt.sql, author, defaults)
                .await?;
        }
        let mut tried = Vec::new();
        let replayed = loop {
            let error = match self.try_ddl(&attempt).await? {
                Ok(replayed) => break replayed,
                Err(error) => error,
            };
            let Some(fallback) = circumstances.fallback(&error.sqlstate, &tried) else {
                let what = format!("{tag}: {}", shown(&error));
                self.refuse_ddl(at, Found::Ddl { what }).await?;
                return Ok(Vec::new());
            };
            debug!(
                log = self.options.id,
                tag,
                error = shown(&error),
                ?fallback,
                "a statement is refused"
            );
            tried.push(fallback);
            match fallback {
                Fallback::EmptyStaleTables => attempt.empties_stale = true,
                Fallback::EmptyTouchedTables => attempt.gives_up.extend(statement.relations()),
                Fallback::EmptyPartitions => {
                    if self
                        .give_up_partitions(statement, &error, &mut attempt)
                        .await?
                    {
                        tried.pop();
                    }
                }
                Fallback::HandOver => self.hand_over(statement.relations()).await?,
                Fallback::AsSuperuser => {
                    attempt.context.role = None;
                    self.has_handed_over = false;
                }
                Fallback::DropByName => attempt = drop_by_name(statement),
                Fallback::WithoutData => attempt.sql = without_data(statement.sql),
                Fallback::LeaveOut => return Ok(Vec::new()),
            }
        };
        self.has_stale |= attempt.empties_stale;
        self.check(statement, replayed).await
    }

    /// Adds the partitions that may have caused `error` to the tables that `attempt` empties. Tells whether any is new.
    async fn give_up_partitions(
        &mut self,
        statement: &Statement<'_>,
        error: &ServerError,
        attempt: &mut Attempt,
    ) -> Result<bool, Ended> {
        // A failed cast names no table.
        let suspects = if error.table.is_empty() {
            statement.relations()
        } else {
            let (schema, table) = (error.schema.clone(), error.table.clone());
            vec![TableName { schema, table }]
        };
        let known = attempt.gives_up.len();
        for table in suspects {
            if !attempt.gives_up.contains(&table)
                && self.session.is_in_partition_tree(&table).await?
            {
                attempt.gives_up.push(table);
            }
        }
        Ok(attempt.gives_up.len() > known)
    }

    /// Runs a message of the Go program's extension. Returns the rows that it has written.
    pub(super) async fn replay_message(
        &mut self,
        at: Checkpoint,
        tag: &str,
        sql: &str,
        login: Option<String>,
    ) -> Result<Vec<RowsMade>, Ended> {
        self.begin_ddl().await?;
        let mut context = self.context_of_message(login).await?;
        let mut sql = sql.to_owned();
        if let Some(context) = context.as_mut().filter(|_| !self.options.has_owners) {
            self.hand_over(Vec::new()).await?;
            sql = without_owners(&sql);
            *context = context.clone().without_role();
            context.role = Some(STAND_IN.to_owned());
        }
        self.mark().await?;
        let result = self.session.run_ddl(&sql, context.as_ref()).await;
        match self.refusal(result).await? {
            Ok(replayed) => {
                self.keep().await?;
                Ok(replayed.rows)
            }
            Err(error) => {
                let what = format!("{tag}: {}", shown(&error));
                self.refuse_ddl(at, Found::Ddl { what }).await?;
                Ok(Vec::new())
            }
        }
    }

    /// Returns the context that limits a message to the rights of its login; `None` when it runs as the replica's role.
    /// Without an upstream that is what the Go program does.
    async fn context_of_message(&self, login: Option<String>) -> Result<Option<Context>, Ended> {
        let upstream = self.options.upstream.as_ref();
        let can_limit = self.options.has_owners || self.session.is_superuser();
        let Some((upstream, login)) = upstream.filter(|_| can_limit).zip(login) else {
            return Ok(None);
        };
        if is_superuser(&mut upstream.connect().await?, &login).await? {
            return Ok(None);
        }
        Ok(Some(Context {
            search_path: "\"$user\", public".to_owned(),
            role: Some(login),
            settings: None,
        }))
    }

    /// Follows `REASSIGN OWNED`.
    pub(super) async fn reassign(
        &mut self,
        at: Checkpoint,
        effects: &Effects,
    ) -> Result<(), Ended> {
        self.begin_ddl().await?;
        self.mark().await?;
        let result = self.session.reassign(effects).await;
        match self.refusal(result).await? {
            Ok(()) => self.keep().await,
            Err(error) => {
                let what = format!("REASSIGN OWNED: {}", shown(&error));
                self.refuse_ddl(at, Found::Ddl { what }).await
            }
        }
    }

    pub(super) async fn refuse_ddl(&mut self, at: Checkpoint, found: Found) -> Result<(), Ended> {
        self.refuse(at, "DDL", String::new(), found).await
    }

    /// Writes the changes that were gathered, and restores the hooks that were disabled for them.
    async fn begin_ddl(&mut self) -> Result<(), Ended> {
        self.open();
        self.settle().await?;
        self.session.unmute();
        self.settle().await
    }

    async fn mark(&mut self) -> Result<(), Ended> {
        self.session.run(MARK);
        self.settle().await
    }

    /// Keeps what was done since the mark.
    async fn keep(&mut self) -> Result<(), Ended> {
        self.session.run(KEEP);
        self.settle().await?;
        self.session.forget_prepared().await?;
        self.forget_tables();
        Ok(self.session.remember_new_hooks().await?)
    }

    /// Undoes what was done since the mark. Prepared statements outlive a rollback, and may have been replaced.
    async fn undo(&mut self) -> Result<(), Ended> {
        self.take_back();
        self.settle().await?;
        self.forget_tables();
        Ok(self.session.forget_prepared().await?)
    }

    /// Separates the errors that speak against a statement, which is then undone, from those that pass.
    async fn refusal<T>(
        &mut self,
        result: Result<T, PgError>,
    ) -> Result<Result<T, Box<ServerError>>, Ended> {
        match result {
            Ok(value) => Ok(Ok(value)),
            Err(PgError::Server(error)) if !is_transient(&error.sqlstate) => {
                self.undo().await?;
                Ok(Err(error))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Runs a statement after a mark, which stays when it succeeds.
    async fn try_ddl(
        &mut self,
        attempt: &Attempt,
    ) -> Result<Result<Replayed, Box<ServerError>>, Ended> {
        self.mark().await?;
        for table in &attempt.gives_up {
            self.session.mark_stale(table, true).await?;
        }
        if attempt.empties_stale {
            self.session.empty_stale_tables().await?;
        }
        let result = self.session.run_ddl(&attempt.sql, Some(&attempt.context));
        let result = result.await;
        self.refusal(result).await
    }

    /// Compares the outcome of a statement with the source's, and keeps or undoes it.
    async fn check(
        &mut self,
        statement: &Statement<'_>,
        replayed: Replayed,
    ) -> Result<Vec<RowsMade>, Ended> {
        let Statement { at, tag, .. } = *statement;
        let Replayed { mut dropped, rows } = replayed;
        // Earlier releases do not record what was dropped. Only DROP OWNED does not say it in its text.
        let is_checked = statement.effects.is_some() || tag == "DROP OWNED";
        dropped.retain(|it| is_checked && !statement.dropped.contains(&it.names));
        // An update script drops members of its extension, which the source does not record.
        dropped.retain(|it| !(it.is_member && tag == "ALTER EXTENSION"));
        if !dropped.is_empty() {
            self.undo().await?;
            let objects = listed(dropped.iter().map(ToString::to_string));
            let what = format!("{tag} would drop what the source has kept: {objects}");
            self.refuse_ddl(at, Found::WouldDrop { what }).await?;
            return Ok(Vec::new());
        }
        self.keep().await?;
        let Some(effects) = statement.effects.filter(|it| it.has_facts()) else {
            return Ok(rows);
        };
        let found = self.session.facts(&effects.objects).await?;
        let differences = effects.compare(&found, self.options.is_whole());
        for table in &differences.stale {
            self.mark_stale(table).await?;
        }
        // Without a first copy the tables were made by hand, and may differ on purpose.
        if !differences.lacking.is_empty() && self.options.upstream.is_some() {
            let facts = listed(differences.lacking.into_iter());
            let what = format!("after {tag} the replica lacks what the source has: {facts}");
            self.refuse_ddl(at, Found::OtherOutcome { what }).await?;
        }
        Ok(rows)
    }

    /// Gives the stand-in the tables that the source has now, and these.
    async fn hand_over(&mut self, mut relations: Vec<TableName>) -> Result<(), Ended> {
        if let Some(upstream) = &self.options.upstream {
            let mut source = upstream.connect().await?;
            let (_, tables) = published_tables(&mut source, upstream.publication()).await?;
            relations.extend(tables.into_iter().map(|table| table.name));
        }
        self.session.hand_over(&relations).await?;
        self.has_handed_over = true;
        Ok(())
    }
}

fn first_attempt(statement: &Statement<'_>, circumstances: &Circumstances<'_>) -> Attempt {
    // The replica's objects do not belong to the role that it names.
    if statement.tag == "DROP OWNED" && !circumstances.has_owners {
        return drop_by_name(statement);
    }
    let (mut sql, mut context) = (statement.sql.to_owned(), statement.context.clone());
    let exact = statement.effects.and_then(|it| it.exact.as_ref());
    if let Some(exact) = exact.filter(|_| circumstances.has_owners && circumstances.can_copy) {
        sql.clone_from(exact);
    }
    if !circumstances.has_owners {
        sql = without_owners(&sql);
        context = context.without_role();
        context.role = circumstances.has_stand_in.then(|| STAND_IN.to_owned());
    }
    if let Some(effects) = statement.effects {
        sql = with_login(&sql, &effects.login);
        sql.extend(effects.corrections.iter().map(|it| format!("\n; {it}")));
    }
    Attempt {
        sql,
        context,
        ..Attempt::default()
    }
}

/// The event triggers have written these statements, and a DROP runs no code of the author.
fn drop_by_name(statement: &Statement<'_>) -> Attempt {
    Attempt {
        sql: statement.drops.unwrap_or_default().to_owned(),
        context: Context {
            search_path: "pg_catalog".to_owned(),
            ..Context::default()
        },
        ..Attempt::default()
    }
}
