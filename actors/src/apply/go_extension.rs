//! Replays a *message*: a query string that the Go program's extension has recorded.
//!
//! The extension records only the text and the login role, so the outcome cannot be compared with the source's.

use pgcapture_engine::{
    apply::{
        conflict::ConflictKind,
        ddl::Context,
        grants::without_grants,
        local_objects::{first_reachable, to_hide},
        owner_clauses::named_owners,
        stand_in_schedule::Urgency,
        stand_ins::{Setup, with_stand_ins},
    },
    checkpoint::Checkpoint,
};

use super::{
    local_objects::local_object_conflict,
    row_by_row::redacted,
    statement::Attempt,
    writer::{Abort, Writer},
};
use crate::postgres::{apply::RowsWritten, ddl::is_superuser};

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
        let author = self.restricted_author(login).await?;
        let owners = named_owners(sql);
        if self
            .rejects_roles(at, tag, author.as_deref(), &owners, None)
            .await?
        {
            return Ok(Vec::new());
        }
        let is_partial = self.options.is_partial_copy();
        let sql = match is_partial {
            true => without_grants(sql, author.is_none()),
            false => sql.to_owned(),
        };
        let can_change_role = self.options.has_owners || self.stand_ins.is_some();
        let result = match author.filter(|_| can_change_role) {
            Some(author) => {
                let attempt = self.message_attempt(at, sql, author, is_partial).await?;
                self.try_ddl(&attempt).await?
            }
            None => {
                let local = self.local_objects_of_message(tag, &sql).await?;
                let hidden = to_hide(&local);
                if let Some(object) = first_reachable(&local, &hidden) {
                    self.handle_ddl_conflict(at, local_object_conflict(tag, &object.description))
                        .await?;
                    return Ok(Vec::new());
                }
                self.try_as_login(&sql, &hidden).await?
            }
        };
        match result {
            Ok(replayed) => {
                self.release_savepoint().await?;
                // A message can contain any statement.
                self.note_for_stand_ins(Some(Urgency::Soon));
                Ok(replayed.rows)
            }
            Err(error) => {
                let what = format!("{tag}: {}", redacted(&error));
                self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
                    .await?;
                Ok(Vec::new())
            }
        }
    }

    /// Returns the attempt that runs a message as its author, or with `has_stand_in` as the author's stand-in.
    async fn message_attempt(
        &mut self,
        at: Checkpoint,
        sql: String,
        author: String,
        has_stand_in: bool,
    ) -> Result<Attempt, Abort> {
        let context = Context {
            search_path: "\"$user\", public".to_owned(),
            role: Some(author.clone()),
            settings: None,
        };
        if !has_stand_in {
            return Ok(Attempt {
                sql,
                context,
                ..Attempt::default()
            });
        }
        if let Some(stand_ins) = &mut self.stand_ins {
            Box::pin(stand_ins.before_ddl(&mut self.session, at.lsn, "", None)).await?;
        }
        let mut setup = Setup::of(&author, &sql, None, &[]);
        self.ask_source_for_rights(&author, None, &mut setup)
            .await?;
        Ok(Attempt {
            sql: with_stand_ins(&sql, &author),
            context: context.for_stand_in(),
            setup: Some(setup),
            ..Attempt::default()
        })
    }

    /// Returns a message's login role unless it is a superuser. Without an upstream, every message runs
    /// as the replica's role, as in the Go implementation.
    async fn restricted_author(&self, login: Option<String>) -> Result<Option<String>, Abort> {
        let Some((upstream, login)) = self.options.upstream.as_ref().zip(login) else {
            return Ok(None);
        };
        let is_restricted = !is_superuser(&mut upstream.connect().await?, &login).await?;
        Ok(is_restricted.then_some(login))
    }
}
