//! Replays a *message*: a query string that the Go program's extension has recorded.
//!
//! The extension records only the text and the login role, so the outcome cannot be compared with the source's.

use pgcapture_engine::{
    apply::{
        conflict::ConflictKind,
        ddl::Context,
        evaluation::message_may_evaluate,
        fallback::FallbackContext,
        grants::without_grants,
        local_objects::{Lookups, first_reachable, to_hide},
        owner_clauses::named_owners,
        stand_in_schedule::Urgency,
        stand_ins::{Setup, with_stand_ins},
    },
    checkpoint::Checkpoint,
};

use super::{
    local_objects::{RUN_AS_SUPERUSER, local_object_conflict, not_as_superuser},
    row_by_row::redacted,
    statement::Attempt,
    writer::{Abort, Writer},
};
use crate::postgres::{
    ServerError,
    apply::{ReplayEffects, RowsWritten},
    ddl::is_superuser,
};

/// The login role of the session that ran a message.
struct Author {
    name: String,
    is_superuser: bool,
}

impl Author {
    /// The extension records no search path, so this has PostgreSQL's default.
    fn context(&self) -> Context {
        Context {
            search_path: "\"$user\", public".to_owned(),
            role: Some(self.name.clone()),
            settings: None,
        }
    }
}

/// On success, the message's savepoint is open.
type Outcome = Result<ReplayEffects, ConflictKind>;

fn rejection(tag: &str, error: &ServerError, reason: &str) -> ConflictKind {
    let what = format!("{tag}: {}{reason}", redacted(error));
    ConflictKind::Ddl { what }
}

impl Writer<'_> {
    /// Returns the rows that the message wrote.
    pub(super) async fn replay_message(
        &mut self,
        at: Checkpoint,
        tag: &str,
        sql: &str,
        login: Option<String>,
    ) -> Result<Vec<RowsWritten>, Abort> {
        self.begin_ddl().await?;
        // The extension records no login role if the role was dropped during its session.
        if login.is_none() && self.options.upstream.is_some() && self.session.is_superuser() {
            let what = format!(
                "{tag}: the source did not record the statement's role; if you trust the statement in \
                 pgcapture.ddl_logs, run it on the replica before you skip it"
            );
            self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
                .await?;
            return Ok(Vec::new());
        }
        let author = self.message_author(login).await?;
        let restricted = author.as_ref().filter(|it| !it.is_superuser);
        let role = restricted.map(|it| it.name.as_str());
        if self
            .rejects_roles(at, tag, role, &named_owners(sql), None)
            .await?
        {
            return Ok(Vec::new());
        }
        let sql = match self.options.is_partial_copy() {
            true => without_grants(sql, restricted.is_none()),
            false => sql.to_owned(),
        };
        let outcome = match author.as_ref().filter(|_| self.stand_ins.is_some()) {
            Some(author) => Box::pin(self.try_as_stand_in(at, tag, &sql, author)).await?,
            None => {
                let author = restricted.filter(|_| self.options.has_owners);
                self.try_without_stand_in(tag, sql, author).await?
            }
        };
        match outcome {
            Ok(replayed) => {
                self.release_savepoint().await?;
                // A message can contain any statement.
                self.note_for_stand_ins(Some(Urgency::Soon));
                Ok(replayed.rows)
            }
            Err(conflict) => {
                self.handle_ddl_conflict(at, conflict).await?;
                Ok(Vec::new())
            }
        }
    }

    /// Without an upstream, every message runs as the replica's role, as in the Go implementation.
    async fn message_author(&self, login: Option<String>) -> Result<Option<Author>, Abort> {
        let Some((upstream, name)) = self.options.upstream.as_ref().zip(login) else {
            return Ok(None);
        };
        let is_superuser = is_superuser(&mut upstream.connect().await?, &name).await?;
        Ok(Some(Author { name, is_superuser }))
    }

    /// Runs a message as `author`, or else as the session's role.
    async fn try_without_stand_in(
        &mut self,
        tag: &str,
        sql: String,
        author: Option<&Author>,
    ) -> Result<Outcome, Abort> {
        let result = if let Some(author) = author {
            let attempt = Attempt {
                sql,
                context: author.context(),
                ..Attempt::default()
            };
            self.try_ddl(&attempt).await?
        } else {
            self.savepoint().await?;
            let result = self.session.run_ddl(&sql, None).await;
            self.undo_if_rejected(result).await?
        };
        Ok(result.map_err(|error| rejection(tag, &error, "")))
    }

    /// A superuser's message that its stand-in is denied is repeated as the session's role, if that is safe.
    async fn try_as_stand_in(
        &mut self,
        at: Checkpoint,
        tag: &str,
        sql: &str,
        author: &Author,
    ) -> Result<Outcome, Abort> {
        let mut attempt = self.stand_in_attempt(at, sql, author).await?;
        let path = attempt.context.search_path.clone();
        let local = self.look_up(|| Lookups::of_message(sql, &path)).await?;
        attempt.hidden = to_hide(&local);
        if let Some(object) = first_reachable(&local, &attempt.hidden) {
            return Ok(Err(local_object_conflict(tag, &object.description)));
        }
        let circumstances = FallbackContext {
            is_by_superuser: author.is_superuser,
            ..self.circumstances(tag)
        };
        let denial = match self.try_ddl(&attempt).await? {
            Err(error) if circumstances.may_elevate(&error.sqlstate) => error,
            result => return Ok(result.map_err(|error| rejection(tag, &error, ""))),
        };
        if let Some(risk) = self.elevation_risk(message_may_evaluate(sql)).await? {
            let reason = not_as_superuser(&risk) + RUN_AS_SUPERUSER;
            return Ok(Err(rejection(tag, &denial, &reason)));
        }
        self.elevate(&mut attempt);
        let local = self
            .look_up(|| Lookups::of_elevated_message(sql, &path))
            .await?;
        if let Some(object) = first_reachable(&local, &attempt.hidden) {
            return Ok(Err(local_object_conflict(tag, &object.description)));
        }
        let result = self.try_ddl(&attempt).await?;
        Ok(result.map_err(|error| rejection(tag, &error, "")))
    }

    async fn stand_in_attempt(
        &mut self,
        at: Checkpoint,
        sql: &str,
        author: &Author,
    ) -> Result<Attempt, Abort> {
        if let Some(stand_ins) = &mut self.stand_ins {
            Box::pin(stand_ins.before_ddl(&mut self.session, at.lsn, "", None)).await?;
        }
        let mut setup = Setup::of(&author.name, sql, None, &[]);
        self.ask_source_for_rights(&author.name, None, &mut setup)
            .await?;
        let mut context = author.context().for_stand_in();
        // Another role's schema with the author's name would receive the new objects.
        if !self
            .look_up(|| Lookups::of_schema(&author.name))
            .await?
            .is_empty()
        {
            "public".clone_into(&mut context.search_path);
        }
        Ok(Attempt {
            sql: with_stand_ins(sql, &author.name),
            context,
            setup: Some(setup),
            ..Attempt::default()
        })
    }
}
