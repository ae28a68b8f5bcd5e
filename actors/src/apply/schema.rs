//! Applies the `pgcapture.ddl_logs` rows of one source transaction, and tracks the rows that the
//! replayed statements write themselves.

use std::collections::{BTreeSet, HashMap};

use pgcapture_engine::{
    apply::{
        SchemaMismatch,
        change::Change,
        conflict::ConflictKind,
        ddl::{Context, DdlReader, Replay, login_of, tag_of},
        effects::{CreatedTable, Effects, NOTICE_TAG},
    },
    checkpoint::Checkpoint,
    dump::TableName,
};

use super::{
    statement::Statement,
    writer::{Abort, Writer},
};
use crate::postgres::{ddl::CREATE_EXTENSION, quote_ident};

/// DDL state of the current source transaction.
#[derive(Debug, Default)]
pub(super) struct Schema {
    reader: DdlReader,
    /// Tables filled by a replayed statement. The change log contains the same rows.
    prefilled: HashMap<(String, String), Prefilled>,
    /// Number of `CREATE TABLE AS` statements whose table the source has not described yet. The
    /// rows of such a table arrive before its description.
    open_queries: u32,
    /// Tables whose rows were skipped because the table did not exist on the replica yet.
    skipped_tables: BTreeSet<TableName>,
    /// Tables that [`Self::mark_incomplete`] has marked since the last statement.
    incomplete_tables: BTreeSet<TableName>,
    /// Objects that the source has dropped, each as the parts of its name.
    dropped: Vec<Vec<String>>,
    /// Explicit `DROP` statements for the objects that the next statement dropped.
    drops: Option<String>,
    /// The data files of the replica's partitions before the first statement that can create or
    /// rewrite a partition.
    partition_files: Option<Vec<u32>>,
    /// The transaction has changed default privileges.
    pub(super) has_changed_defaults: bool,
    /// The transaction has changed the schema.
    pub(super) has_changed: bool,
}

/// How to handle change log rows for a table that a replayed statement has already filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Prefilled {
    /// The change log rows replace the existing rows. `CREATE TABLE AS` created the table, and its
    /// query may have returned different rows than on the source. If the source does not capture
    /// the new table, no rows arrive and the existing rows stay.
    Replaced,
    /// This many rows are already in the table and are skipped.
    Already(u64),
}

impl Schema {
    /// Resets the state for the next source transaction.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns whether a change must be written. Otherwise the caller skips it.
    pub(super) async fn should_write(
        &mut self,
        writer: &mut Writer<'_>,
        change: &Change<'_>,
    ) -> Result<bool, Abort> {
        if self.open_queries > 0 {
            if writer.planner.table(change.schema, change.table).is_none() {
                writer.load_table(change.schema, change.table).await?;
            }
            let table = writer.planner.table(change.schema, change.table);
            if table.flatten().is_none() {
                self.skipped_tables.insert(TableName {
                    schema: change.schema.to_owned(),
                    table: change.table.to_owned(),
                });
                return Ok(false);
            }
        }
        if self.prefilled.is_empty() {
            return Ok(true);
        }
        let name = (change.schema.to_owned(), change.table.to_owned());
        match self.prefilled.get_mut(&name) {
            None | Some(Prefilled::Already(0)) => Ok(true),
            Some(Prefilled::Already(count)) => {
                *count -= 1;
                Ok(false)
            }
            Some(Prefilled::Replaced) => {
                self.prefilled.remove(&name);
                let (schema, table) = (quote_ident(&name.0), quote_ident(&name.1));
                writer.flush_and_wait().await?;
                writer.session.run(&format!("TRUNCATE {schema}.{table}"));
                Ok(true)
            }
        }
    }

    /// Marks the table of an INSERT that lacks values as stale. Marking flushes the writer, so it
    /// happens once per table.
    pub(super) async fn mark_incomplete(
        &mut self,
        writer: &mut Writer<'_>,
        change: &Change<'_>,
    ) -> Result<(), Abort> {
        let (schema, table) = (change.schema.to_owned(), change.table.to_owned());
        let name = TableName { schema, table };
        if !self.incomplete_tables.contains(&name) {
            writer.mark_stale(&name).await?;
            self.incomplete_tables.insert(name);
        }
        Ok(())
    }

    /// Replays a row of `pgcapture.ddl_logs`.
    pub(super) async fn run(
        &mut self,
        writer: &mut Writer<'_>,
        at: Checkpoint,
        change: &Change<'_>,
    ) -> Result<(), Abort> {
        self.incomplete_tables.clear();
        let tag = tag_of(change);
        match (self.reader.read(change), Effects::of(change)) {
            (Replay::Nothing, _) => Ok(()),
            (Replay::Unknown | Replay::NotUtf8, _) if writer.circumstances(&tag).is_optional() => {
                Ok(())
            }
            (Replay::NotUtf8, _) => {
                let what = format!(
                    "{tag}: the statement, its session or one of its objects has text that is not UTF-8"
                );
                writer
                    .handle_ddl_conflict(at, ConflictKind::Ddl { what })
                    .await
            }
            (Replay::Unknown, Ok(Some(effects))) if effects.missed.is_some() => {
                writer.handle_missed_ddl(at, &tag, &effects).await
            }
            (Replay::Unknown, _) | (Replay::Statement { .. }, Err(_)) => {
                let what = format!("{tag}: the source could not record the statement");
                writer
                    .handle_ddl_conflict(at, ConflictKind::Ddl { what })
                    .await
            }
            // The Go implementation runs this statement at every start. On the replica it would
            // collide with our `pgcapture.sources`.
            (Replay::Message(sql), _) if sql.trim().trim_end_matches(';') == CREATE_EXTENSION => {
                Ok(())
            }
            (Replay::Message(sql), _) => {
                self.has_changed = true;
                for made in
                    Box::pin(writer.replay_message(at, &tag, &sql, login_of(change))).await?
                {
                    let name = (made.schema, made.table);
                    self.prefilled.insert(name, Prefilled::Already(made.count));
                }
                Ok(())
            }
            (Replay::Statement { context, .. }, Ok(Some(effects))) if tag == NOTICE_TAG => {
                self.handle_notice(writer, at, &context, effects).await
            }
            (Replay::Statement { sql, context }, Ok(effects)) => {
                let effects = effects.as_ref();
                self.note_drops(effects);
                let (dropped, drops) = (self.dropped.clone(), self.drops.take());
                if let Some(effects) = effects {
                    effects.forget_created(&tag, &mut self.dropped);
                }
                let statement = Statement {
                    at,
                    tag: &tag,
                    sql: &sql,
                    context: &context,
                    effects,
                    dropped: &dropped,
                    drops: drops.as_deref(),
                };
                self.run_statement(writer, &statement).await
            }
        }
    }

    fn note_drops(&mut self, effects: Option<&Effects>) {
        if let Some(effects) = effects {
            self.dropped.extend_from_slice(&effects.dropped);
            self.drops = effects.drops.clone().or(self.drops.take());
        }
    }

    async fn run_statement(
        &mut self,
        writer: &mut Writer<'_>,
        statement: &Statement<'_>,
    ) -> Result<(), Abort> {
        self.has_changed = true;
        self.prefilled.clear();
        self.has_changed_defaults |=
            matches!(statement.tag, "ALTER DEFAULT PRIVILEGES" | "DROP OWNED");
        let has_query = matches!(statement.tag, "CREATE TABLE AS" | "SELECT INTO");
        if has_query && statement.effects.is_some() && writer.options.upstream.is_some() {
            // The query would return different rows on the replica. Wait for the source's
            // description of the table, which follows.
            self.open_queries += 1;
            return Ok(());
        }
        let can_make_file = matches!(
            statement.tag,
            "CREATE TABLE" | "CREATE SCHEMA" | "ALTER TABLE"
        );
        if can_make_file && self.partition_files.is_none() && writer.options.upstream.is_some() {
            writer.flush_and_wait().await?;
            self.partition_files = Some(writer.session.partition_files().await?);
        }
        for made in Box::pin(writer.replay(statement)).await? {
            if has_query && writer.session.is_new(&made.schema, &made.table).await? {
                self.prefilled
                    .insert((made.schema, made.table), Prefilled::Replaced);
            } else if !statement.tag.ends_with(" EXTENSION") {
                // A function called by the statement wrote these rows. The function also wrote rows on
                // the source, so copy the table again.
                let (schema, table) = (made.schema, made.table);
                writer.mark_stale(&TableName { schema, table }).await?;
            }
        }
        Ok(())
    }

    async fn handle_notice(
        &mut self,
        writer: &mut Writer<'_>,
        at: Checkpoint,
        context: &Context,
        mut effects: Effects,
    ) -> Result<(), Abort> {
        self.note_drops(Some(&effects));
        if let Some(stale) = &effects.stale {
            writer.handle_stale_notice(at, stale).await?;
        }
        if !effects.former_owners.is_empty()
            && (writer.options.has_owners || writer.stand_ins.is_some())
        {
            self.has_changed = true;
            writer.owner_notices.drop_repeated(at, &mut effects.owners);
            writer.reassign(at, &effects).await?;
        }
        let Some(CreatedTable {
            name,
            sql,
            has_rows,
        }) = &effects.made
        else {
            return Ok(());
        };
        self.prefilled.clear();
        if writer.options.upstream.is_none() {
            return Ok(());
        }
        self.open_queries = self.open_queries.saturating_sub(1);
        let statement = Statement {
            at,
            tag: "CREATE TABLE",
            sql,
            context,
            effects: Some(&effects),
            dropped: &[],
            drops: None,
        };
        self.run_statement(writer, &statement).await?;
        if self.skipped_tables.remove(name) {
            writer.mark_stale(name).await?;
        } else if *has_rows {
            // The table is not captured. The source sends a notice when that changes.
            writer.session.mark_stale(name, false).await?;
        }
        Ok(())
    }

    /// Finishes the source transaction. Skipped rows are a conflict unless their table has been
    /// described since.
    pub(super) async fn end(
        &mut self,
        writer: &mut Writer<'_>,
        at: Checkpoint,
    ) -> Result<(), Abort> {
        // The transaction that creates a partition's data file can truncate it in place, which the
        // source cannot detect.
        if let Some(known) = self.partition_files.take() {
            writer.flush_and_wait().await?;
            for partition in writer.session.filled_partitions(&known).await? {
                writer.mark_stale(&partition).await?;
            }
        }
        while let Some(table) = self.skipped_tables.pop_first() {
            let found = ConflictKind::SchemaMismatch(SchemaMismatch::TableMissing);
            writer
                .handle_conflict(at, "INSERT", table.to_string(), found)
                .await?;
        }
        Ok(())
    }
}
