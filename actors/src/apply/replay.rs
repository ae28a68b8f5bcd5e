//! Replays one DDL statement of the source and verifies that it has the same outcome as on the
//! source.
//!
//! The statement may drop only objects that the source dropped, and its objects must match the
//! source's fingerprint. A table is copied again if the statement changes its rows or fills them
//! with different values.

use std::mem;

use pgcapture_engine::{
    apply::{
        conflict::ConflictKind,
        database_name::without_database,
        ddl::{fills_view, with_login, without_data},
        effects::{DroppedObject, Effects},
        evaluation::may_evaluate,
        fallback::{
            Fallback, FallbackContext, extension_version, is_undefined, needs_type_owner,
            updated_extension,
        },
        grants::changes_only_privileges,
        local_objects::{first_reachable, to_hide},
        owner_clauses::named_owners,
        partial_schema::{
            is_dispensable, may_omit, sets_schema_owner, stores_search_path, target_schemas,
        },
        renames::Rename,
        role_clause::only_sets_role,
        stand_in_schedule::{Urgency, urgency},
        stand_ins::{altered_tables, reassignment},
    },
    checkpoint::Checkpoint,
    dump::TableName,
};
use tracing::{debug, info, warn};

use super::{
    local_objects::{RUN_AS_SUPERUSER, local_object_conflict, not_as_superuser},
    own_objects::private_schema_conflict,
    renames::Undone,
    row_by_row::redacted,
    statement::{Attempt, Statement, drop_by_name, first_attempt},
    writer::{Abort, Writer},
};
use crate::postgres::{
    ServerError,
    apply::{ReplayEffects, RowsWritten},
};

/// Maximum number of objects or facts listed in a conflict.
const LISTED_MAX: usize = 5;

const RUN_MANUALLY: &str = "before you skip the statement, run it on the replica with the current names; \
     pgcapture.ddl_logs on the source has its text, role and search_path";

fn would_use(tag: &str, object: &str) -> String {
    format!(
        "{tag} would use {object}, which it does not use on the source; before you skip the statement, run it on the replica \
         with the schemas and casts that select the source's objects; pgcapture.ddl_logs on the source has its text, role \
         and search_path"
    )
}

fn listed(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(LISTED_MAX);
    let more = (more > 0).then(|| format!("{more} more"));
    Vec::from_iter(items.take(LISTED_MAX).chain(more)).join("; ")
}

impl Writer<'_> {
    /// Returns the inputs that select the fallbacks for a statement with this command tag.
    pub(super) fn circumstances<'t>(&self, tag: &'t str) -> FallbackContext<'t> {
        FallbackContext {
            tag,
            can_copy: self.options.upstream.is_some(),
            has_owners: self.options.has_owners,
            has_stand_in: self.stand_ins.is_some(),
            ..FallbackContext::default()
        }
    }

    /// Replays a statement. If that fails, follows the conflict policy. Returns the rows that the
    /// statement wrote.
    pub(super) async fn replay(
        &mut self,
        statement: &Statement<'_>,
    ) -> Result<Vec<RowsWritten>, Abort> {
        let Statement {
            at,
            tag,
            sql,
            effects,
            ..
        } = *statement;
        self.begin_ddl().await?;
        let is_restricted = effects.is_some_and(|it| !it.superuser);
        let author = statement.context.role.as_deref().filter(|_| is_restricted);
        let owners = named_owners(&with_login(sql, effects.map_or("", |it| &it.login)));
        if self
            .rejects_roles(at, tag, author, &owners, effects)
            .await?
        {
            return Ok(Vec::new());
        }
        let mut undone = Undone::default();
        let rows = self.replay_with_fallbacks(statement, &mut undone).await?;
        self.note_for_stand_ins(urgency(tag, sql));
        if fills_view(tag, sql) && self.options.upstream.is_some() {
            self.flush_and_wait().await?;
            for view in statement.relations() {
                self.session.watch_view(&view).await?;
            }
        }
        self.redo_renames(at, undone).await?;
        Ok(rows)
    }

    /// Returns the first attempt at a statement, and the inputs for its fallbacks.
    async fn prepare_attempt<'s>(
        &mut self,
        statement: &Statement<'s>,
    ) -> Result<(Attempt, FallbackContext<'s>), Abort> {
        let tag = statement.tag;
        let circumstances = FallbackContext {
            is_by_superuser: statement.effects.is_some_and(|it| it.superuser)
                // Earlier releases do not record this flag. An extension script is not code of the
                // statement's author.
                || statement.effects.is_none() && tag.ends_with(" EXTENSION"),
            names_drops: statement.drops.is_some(),
            only_sets_role: only_sets_role(statement.sql),
            is_unneeded: !self.options.has_owners && is_dispensable(tag, statement.sql),
            sets_schema_owner: sets_schema_owner(tag, statement.sql),
            names_database: without_database(statement.sql, statement.database()) != statement.sql,
            needs_type_owner: needs_type_owner(tag, statement.sql),
            ..self.extension_circumstances(statement).await?
        };
        if let Some(stand_ins) = self
            .stand_ins
            .as_mut()
            .filter(|_| !changes_only_privileges(tag))
        {
            Box::pin(stand_ins.before_ddl(
                &mut self.session,
                statement.at.lsn,
                tag,
                statement.effects,
            ))
            .await?;
            self.refresh_stand_ins().await?;
        }
        // Create no schemas during a concurrent schema rename: one that seems missing may exist under a new name.
        let has_renamed_schema = self.concurrent_renames(statement).any(Rename::is_of_schema);
        let may_lack_schemas = !self.options.has_owners && !has_renamed_schema;
        let effects = statement.effects.filter(|_| may_lack_schemas);
        let schemas = effects.map(|it| target_schemas(tag, statement.sql, it));
        let mut attempt = first_attempt(statement, &circumstances, &schemas.unwrap_or_default());
        if let Some(effects) = statement.effects.filter(|_| !self.options.has_owners) {
            attempt.shadowing.clone_from(&effects.shadowing);
            attempt.uses.clone_from(&effects.uses);
        }
        // A schema must not join the search path if it has been created or granted since the statement ran, or if only the
        // replica has it. `FROM CURRENT` stores the path, which should then stay as it was written.
        let is_shared = !self.options.has_owners && !stores_search_path(statement.sql);
        let effects = statement.effects.filter(|_| is_shared);
        let effects = effects
            .or(self.if_overtaken(statement))
            .filter(|_| !has_renamed_schema);
        if let Some(path) = effects.and_then(|it| it.effective_path.as_ref()) {
            attempt.context.search_path.clone_from(path);
        }
        let overlaps_change = |began| began <= self.defaults_changed_at.0;
        let effects = statement
            .effects
            .filter(|it| it.began.is_some_and(overlaps_change) && self.options.is_full_copy());
        let defaults = effects.and_then(|it| it.defaults.as_ref());
        if let Some((defaults, author)) = defaults.zip(attempt.context.role.as_deref()) {
            attempt.sql = self
                .session
                .with_default_privileges(&attempt.sql, author, defaults)
                .await?;
        }
        Ok((attempt, circumstances))
    }

    /// Like [`Self::circumstances`], with the facts about the extension that the statement creates or updates.
    async fn extension_circumstances<'s>(
        &mut self,
        statement: &Statement<'s>,
    ) -> Result<FallbackContext<'s>, Abort> {
        let mut found = self.circumstances(statement.tag);
        let session = &mut self.session;
        if let Some(name) = updated_extension(statement.tag, statement.sql) {
            found.updates_trusted_extension =
                found.has_stand_in && session.is_trusted_extension(&name).await?;
            if let Some(version) = extension_version(statement.sql) {
                found.has_newer_extension = session.has_newer_extension(&name, &version).await?;
            }
        }
        if let Some(new) = statement.new_extension().filter(|_| !found.has_owners) {
            found.new_extension = Some(&new.name);
            found.has_new_extension = session
                .has_superusers_extension(&new.name, &new.schema)
                .await?;
        }
        Ok(found)
    }

    /// Returns whether the replica has none of the objects that the statement touched on the source,
    /// and does not need them.
    async fn lacks_objects(&mut self, statement: &Statement<'_>) -> Result<bool, Abort> {
        let effects = statement.effects.filter(|_| !self.options.has_owners);
        match effects.filter(|it| may_omit(statement.tag, it)) {
            Some(effects) => Ok(!self.session.has_any(&effects.objects).await?),
            None => Ok(false),
        }
    }

    fn log_fallback(&self, statement: &Statement<'_>, reason: &str, fallback: Fallback) {
        if fallback == Fallback::Skip {
            self.log_omitted(statement, reason);
        } else if fallback == Fallback::WithoutData {
            warn!(
                log = self.options.id,
                view = listed(statement.relations().iter().map(ToString::to_string)),
                reason,
                "cannot fill a new materialized view; trying to create it unpopulated"
            );
        } else {
            debug!(
                log = self.options.id,
                tag = statement.tag,
                error = reason,
                ?fallback,
                "the replica rejected a DDL statement"
            );
        }
    }

    fn log_omitted(&self, statement: &Statement<'_>, reason: &str) {
        let objects = statement.effects.map_or(&[][..], |it| &it.objects);
        info!(
            log = self.options.id,
            tag = statement.tag,
            objects = listed(
                objects
                    .iter()
                    .map(|it| format!("{}.{}", it.schema, it.name))
            ),
            reason,
            "omitted a DDL statement on a replica without the whole schema"
        );
    }

    async fn replay_with_fallbacks(
        &mut self,
        statement: &Statement<'_>,
        undone: &mut Undone,
    ) -> Result<Vec<RowsWritten>, Abort> {
        let Statement { at, tag, .. } = *statement;
        let (mut attempt, circumstances) = self.prepare_attempt(statement).await?;
        let path = attempt.context.search_path.clone();
        let local = self.local_objects(statement, &path).await?;
        attempt.hidden = to_hide(&local);
        if let Some(object) = first_reachable(&local, &attempt.hidden) {
            return self
                .reject_local_object(statement, circumstances, &object.description)
                .await;
        }
        if let Some(schema) = self.changed_private_schema(statement, &attempt).await? {
            if circumstances.may_always_omit() {
                self.log_omitted(statement, &format!("schema {schema} is private"));
            } else {
                self.handle_ddl_conflict(at, private_schema_conflict(tag, &schema))
                    .await?;
            }
            return Ok(Vec::new());
        }
        let conflict = match self.undo_later_renames(statement, &attempt, undone).await? {
            Some(reason) => Some(format!("{tag}: {reason}; {RUN_MANUALLY}")),
            None => self
                .shadowing_object(statement)
                .await?
                .map(|it| would_use(tag, &it)),
        };
        if let Some(what) = conflict {
            self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
                .await?;
            return Ok(Vec::new());
        }
        let pending_move = self.before_move(statement.sql).await?;
        let own_objects = self.own_objects_at_risk(statement).await?;
        let tried = self.try_fallbacks(statement, &mut attempt, circumstances, undone);
        let Some(replayed) = tried.await? else {
            return Ok(Vec::new());
        };
        if let Some(conflict) = self
            .change_to_own_objects(tag, &own_objects, &replayed)
            .await?
        {
            self.undo().await?;
            self.handle_ddl_conflict(at, conflict).await?;
            return Ok(Vec::new());
        }
        // The search path may have led to an object that only the replica has.
        if self.concurrent_renames(statement).count() == 0 && self.lacks_objects(statement).await? {
            self.log_omitted(statement, "it would alter another object");
            self.undo().await?;
            return Ok(Vec::new());
        }
        // The source records only the new name of a renamed object. Another role may also have just created an object.
        let local = self.local_objects(statement, &path).await?;
        if let Some(object) = first_reachable(&local, &attempt.hidden) {
            self.undo().await?;
            return self
                .reject_local_object(statement, circumstances, &object.description)
                .await;
        }
        self.has_stale |= attempt.empties_stale;
        self.record_rename(at, &attempt, pending_move).await?;
        self.check(statement, replayed, undone).await
    }

    /// Omits a statement that could use a local object, or treats it as a conflict.
    async fn reject_local_object(
        &mut self,
        statement: &Statement<'_>,
        circumstances: FallbackContext<'_>,
        object: &str,
    ) -> Result<Vec<RowsWritten>, Abort> {
        if circumstances.may_always_omit() {
            self.log_omitted(statement, &format!("it could use {object}"));
        } else {
            self.handle_ddl_conflict(statement.at, local_object_conflict(statement.tag, object))
                .await?;
        }
        Ok(Vec::new())
    }

    /// Changes `attempt` until it succeeds, and leaves its savepoint open. Returns `None` if the statement is omitted or skipped.
    async fn try_fallbacks(
        &mut self,
        statement: &Statement<'_>,
        attempt: &mut Attempt,
        mut circumstances: FallbackContext<'_>,
        undone: &mut Undone,
    ) -> Result<Option<ReplayEffects>, Abort> {
        let Statement { at, tag, .. } = *statement;
        let mut tried = Vec::new();
        let rename_count = self.concurrent_renames(statement).count();
        let bindings = self.prepare_binding_check(statement).await?;
        // The objects must be missing both before and after each concurrent rename.
        let mut lacks_objects = true;
        let mut risk = None;
        let what = loop {
            let error = match self.try_ddl(attempt).await? {
                Ok(replayed)
                    if replayed.dropped.iter().any(DroppedObject::is_ours)
                        && circumstances.retires_login(statement.sql, &tried) =>
                {
                    self.undo().await?;
                    tried.push(Fallback::DropByName);
                    *attempt = drop_by_name(statement);
                    continue;
                }
                Ok(replayed) => {
                    let Some(object) = self.wrong_binding(bindings.as_ref(), undone).await? else {
                        return Ok(Some(replayed));
                    };
                    self.undo().await?;
                    // Objects are compared by name, so a concurrent rename can explain the difference.
                    if self.undo_rename(statement, undone).await? {
                        continue;
                    }
                    break would_use(tag, &object);
                }
                Err(error) => error,
            };
            lacks_objects = lacks_objects && self.lacks_objects(statement).await?;
            if is_undefined(&error.sqlstate) && self.undo_rename(statement, undone).await? {
                continue;
            }
            circumstances.is_unneeded |= lacks_objects && undone.count() == rename_count;
            if circumstances.fallback(&error.sqlstate, &tried) == Some(Fallback::AsSuperuser) {
                risk = self
                    .elevation_risk(may_evaluate(tag, statement.sql))
                    .await?;
                circumstances.risks_local_code = risk.is_some();
            }
            let risk = risk
                .as_deref()
                .filter(|_| circumstances.is_denied(&error.sqlstate));
            let reason = redacted(&error) + &risk.map(not_as_superuser).unwrap_or_default();
            let Some(fallback) = circumstances.fallback(&error.sqlstate, &tried) else {
                let stand_in = attempt
                    .context
                    .role
                    .as_ref()
                    .filter(|_| tried.contains(&Fallback::AskSourceForRights));
                let role = stand_in
                    .map(|it| format!(" as the stand-in role {it}"))
                    .unwrap_or_default();
                let remedy = risk.map_or("", |_| RUN_AS_SUPERUSER);
                break format!("{tag}{role}: {reason}{remedy}");
            };
            self.log_fallback(statement, &reason, fallback);
            if fallback == Fallback::Skip {
                self.record_omitted_rename(at, attempt);
                return Ok(None);
            }
            tried.push(fallback);
            self.prepare_fallback(statement, &error, &mut tried, attempt)
                .await?;
        };
        self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
            .await?;
        Ok(None)
    }

    /// Applies the last fallback in `tried` to `attempt`. A fallback that may be used again is removed from `tried`.
    async fn prepare_fallback(
        &mut self,
        statement: &Statement<'_>,
        error: &ServerError,
        tried: &mut Vec<Fallback>,
        attempt: &mut Attempt,
    ) -> Result<(), Abort> {
        match tried.last() {
            Some(Fallback::WithoutDatabase) => {
                attempt.sql = without_database(&attempt.sql, statement.database());
            }
            Some(Fallback::EmptyStaleTables) => attempt.empties_stale = true,
            Some(Fallback::EmptyTouchedTables) => attempt.marks_stale.extend(statement.relations()),
            Some(Fallback::EmptyPartitions) => {
                if self
                    .add_suspect_partitions(statement, error, attempt)
                    .await?
                {
                    tried.pop();
                }
            }
            Some(Fallback::AskSourceForRights) => {
                if let (Some(author), Some(setup)) = (&statement.context.role, &mut attempt.setup) {
                    let tables = statement
                        .effects
                        .map(|it| altered_tables(statement.tag, it));
                    self.ask_source_for_rights(author, tables.as_deref(), setup)
                        .await?;
                }
            }
            Some(Fallback::LendOwnership) => {
                let mut objects = statement.effects.iter().flat_map(|it| &it.objects);
                attempt.lent_type = objects.find(|it| it.kind == "type").cloned();
            }
            Some(Fallback::Unrestricted) => attempt.is_unrestricted = true,
            Some(Fallback::AsSuperuser) => self.elevate(attempt),
            Some(Fallback::DropByName) => {
                *attempt = Attempt {
                    hidden: mem::take(&mut attempt.hidden),
                    ..drop_by_name(statement)
                };
            }
            Some(Fallback::WithoutData) => {
                attempt.sql = without_data(statement.sql);
                tried.retain(|it| *it != Fallback::WithoutDatabase);
            }
            Some(Fallback::Skip) | None => {}
        }
        Ok(())
    }

    /// Adds the partitions that may have caused `error` to the tables that `attempt` empties.
    /// Returns whether any was added.
    async fn add_suspect_partitions(
        &mut self,
        statement: &Statement<'_>,
        error: &ServerError,
        attempt: &mut Attempt,
    ) -> Result<bool, Abort> {
        // The error for a failed cast does not name a table.
        let suspects = if error.table.is_empty() {
            statement.relations()
        } else {
            let (schema, table) = (error.schema.clone(), error.table.clone());
            vec![TableName { schema, table }]
        };
        let known = attempt.marks_stale.len();
        for table in suspects {
            if !attempt.marks_stale.contains(&table)
                && self.session.is_in_partition_tree(&table).await?
            {
                attempt.marks_stale.push(table);
            }
        }
        Ok(attempt.marks_stale.len() > known)
    }

    /// Replays `REASSIGN OWNED`.
    pub(super) async fn reassign(
        &mut self,
        at: Checkpoint,
        effects: &Effects,
    ) -> Result<(), Abort> {
        self.begin_ddl().await?;
        let owners = Vec::from_iter(effects.owners.iter().map(|it| it.owner.clone()));
        if self
            .rejects_roles(at, "REASSIGN OWNED", None, &owners, Some(effects))
            .await?
        {
            return Ok(());
        }
        self.note_for_stand_ins(Some(Urgency::Immediate));
        self.savepoint().await?;
        let result = match self.options.has_owners {
            true => self.session.reassign(effects).await,
            false => self.session.reassign(&reassignment(effects)).await,
        };
        match self.undo_if_rejected(result).await? {
            Ok(()) => self.release_savepoint().await,
            Err(error) => {
                let what = format!("REASSIGN OWNED: {}", redacted(&error));
                self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
                    .await
            }
        }
    }

    /// Compares the outcome of a statement with the source's outcome, then keeps the statement or
    /// rolls it back.
    async fn check(
        &mut self,
        statement: &Statement<'_>,
        replayed: ReplayEffects,
        undone: &mut Undone,
    ) -> Result<Vec<RowsWritten>, Abort> {
        let Statement { at, tag, .. } = *statement;
        let ReplayEffects { mut dropped, rows } = replayed;
        // Earlier releases do not record dropped objects. `DROP OWNED` is checked anyway, because
        // it is the only statement whose text does not name the objects that it drops.
        let is_checked = statement.effects.is_some() || tag == "DROP OWNED";
        dropped.retain(|it| is_checked && !statement.dropped.contains(&it.names));
        dropped.retain(DroppedObject::is_recorded_kind);
        let lists_parts = statement.effects.is_some_and(|it| it.lists_table_parts);
        dropped.retain(|it| !it.is_table_part() || lists_parts && tag != "ALTER EXTENSION");
        // An update script drops members of its extension, which the source does not record.
        dropped.retain(|it| !(it.is_member && tag == "ALTER EXTENSION"));
        if !dropped.is_empty() {
            self.undo().await?;
            let objects = listed(dropped.iter().map(ToString::to_string));
            let what = format!("{tag} would drop objects that the source has kept: {objects}");
            self.handle_ddl_conflict(at, ConflictKind::WouldDrop { what })
                .await?;
            return Ok(Vec::new());
        }
        self.release_savepoint().await?;
        let Some(effects) = statement.effects.filter(|it| it.has_facts()) else {
            return Ok(rows);
        };
        let differences = loop {
            let found = self.session.facts(&effects.objects).await?;
            let differences = effects.compare(&found, self.options.is_full_copy());
            // The facts contain object names, so a concurrent rename can explain a difference.
            if differences.missing.is_empty() || !self.undo_rename(statement, undone).await? {
                break differences;
            }
        };
        for table in &differences.stale {
            self.mark_stale(table).await?;
        }
        // Without an initial copy the tables were created manually and may differ on purpose.
        if !differences.missing.is_empty() && self.options.upstream.is_some() {
            let facts = listed(differences.missing.into_iter());
            let what =
                format!("after {tag}, the replica lacks definitions that the source has: {facts}");
            self.handle_ddl_conflict(at, ConflictKind::OutcomeDiffers { what })
                .await?;
        }
        Ok(rows)
    }
}
