//! Changes of the schema, and the rows that they make on their own.

use std::collections::HashMap;

use pgcapture_engine::{
    apply::{
        Misfit, OnConflict,
        change::Change,
        conflict::{Conflict, Found},
        ddl::{Context, DdlReader, Replay, tag_of},
        truncate,
    },
    batch::MalformedBatch,
    checkpoint::Checkpoint,
    dump::TableName,
};
use pgcapture_proto::pgcapture::{Relation, Truncate};
use prost::Message as _;

use super::{
    ApplyError,
    careful::{KEEP, MARK, shown},
    writer::{Ended, Writer, about_data},
};
use crate::postgres::{
    PgError,
    apply::{Fault, RowsMade},
    quote_ident,
};

/// SQLSTATEs that say nothing against a statement: connection, deadlock, resources, an operator, the disk, a lock.
const PASSING: [&str; 6] = ["08", "40", "53", "57", "580", "55P03"];

/// What the statements of one source transaction have done to rows here. The log has these rows as well.
#[derive(Debug, Default)]
pub(super) struct Schema {
    reader: DdlReader,
    made: HashMap<(String, String), Made>,
    /// A `CREATE TABLE AS` that failed here, and why. The source goes on to say which table it has made.
    unmade: Option<(Context, String)>,
    /// The transaction has changed the schema.
    pub(super) has_changed: bool,
}

/// What to do with the rows of a table that the log brings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Made {
    /// They take the place of those that are there: `CREATE TABLE AS` has made the table, perhaps from other rows than
    /// on the source. A source that does not capture the new table sends none, and those that are there stay.
    Replaced,
    /// So many are there already.
    Already(u64),
}

impl Schema {
    /// Begins another source transaction.
    pub(super) fn reset(&mut self) {
        self.reader.reset();
        self.made.clear();
        self.unmade = None;
        self.has_changed = false;
    }

    /// Tells whether a change is still to be written.
    pub(super) async fn takes(
        &mut self,
        writer: &mut Writer<'_>,
        change: &Change<'_>,
    ) -> Result<bool, Ended> {
        if self.unmade.is_some() {
            if writer.planner.table(change.schema, change.table).is_none() {
                writer.learn(change.schema, change.table).await?;
            }
            return Ok(writer
                .planner
                .table(change.schema, change.table)
                .flatten()
                .is_some());
        }
        if self.made.is_empty() {
            return Ok(true);
        }
        let name = (change.schema.to_owned(), change.table.to_owned());
        match self.made.get_mut(&name) {
            None | Some(Made::Already(0)) => Ok(true),
            Some(Made::Already(count)) => {
                *count -= 1;
                Ok(false)
            }
            Some(Made::Replaced) => {
                self.made.remove(&name);
                let (schema, table) = (quote_ident(&name.0), quote_ident(&name.1));
                writer.settle().await?;
                writer.session.run(&format!("TRUNCATE {schema}.{table}"));
                Ok(true)
            }
        }
    }

    /// Runs what a row of `pgcapture.ddl_logs` says.
    pub(super) async fn run(
        &mut self,
        writer: &mut Writer<'_>,
        at: Checkpoint,
        change: &Change<'_>,
    ) -> Result<(), Ended> {
        let tag = tag_of(change);
        let (sql, context) = match self.reader.read(change) {
            Replay::Nothing => return Ok(()),
            Replay::Unknown => return lost(writer, at, &tag).await,
            Replay::Message(sql) => (sql, None),
            Replay::Statement { sql, context } if writer.options.has_owners => (sql, Some(context)),
            Replay::Statement { sql, context } => (sql, Some(context.without_role())),
        };
        self.end(writer, at).await?;
        self.has_changed = true;
        let is_exact = context.is_some();
        let has_query = matches!(tag.as_str(), "CREATE TABLE AS" | "SELECT INTO");
        if is_exact {
            self.made.clear();
        }
        let made = match replay(writer, &sql, context.as_ref(), has_query || !is_exact).await? {
            Ok(made) => made,
            Err(why) => {
                let what = format!("{tag}: {why}");
                let Some(context) =
                    context.filter(|_| has_query && writer.options.upstream.is_some())
                else {
                    return refuse_ddl(writer, at, what).await;
                };
                self.unmade = Some((context, what));
                return Ok(());
            }
        };
        for made in made {
            let is_replaced = is_exact && writer.session.is_new(&made.schema, &made.table).await?;
            let what = match is_replaced {
                true => Made::Replaced,
                false => Made::Already(made.count),
            };
            self.made.insert((made.schema, made.table), what);
        }
        Ok(())
    }

    /// Hears which table `CREATE TABLE AS` has made. Where the query failed here, makes it by `sql`, to be copied.
    pub(super) async fn table_made(
        &mut self,
        writer: &mut Writer<'_>,
        table: &TableName,
        sql: &str,
    ) -> Result<(), Ended> {
        self.made.clear();
        let Some((context, _)) = &self.unmade else {
            return Ok(());
        };
        if replay(writer, sql, Some(context), false).await?.is_ok() {
            self.unmade = None;
            writer.session.mark_stale(table).await?;
            writer.has_stale = true;
        }
        Ok(())
    }

    /// Gives up on a table that could be made in neither way.
    pub(super) async fn end(
        &mut self,
        writer: &mut Writer<'_>,
        at: Checkpoint,
    ) -> Result<(), Ended> {
        match self.unmade.take() {
            Some((_, what)) => refuse_ddl(writer, at, what).await,
            None => Ok(()),
        }
    }
}

/// Runs a statement; says why when the server refuses it, and leaves nothing of it.
async fn replay(
    writer: &mut Writer<'_>,
    sql: &str,
    context: Option<&Context>,
    writes_rows: bool,
) -> Result<Result<Vec<RowsMade>, String>, Ended> {
    writer.open();
    // What was gathered before comes before the mark.
    writer.settle().await?;
    writer.session.run(MARK);
    writer.settle().await?;
    match writer.session.run_ddl(sql, context, writes_rows).await {
        Ok(made) => {
            writer.session.run(KEEP);
            writer.settle().await?;
            writer.forget_tables();
            Ok(Ok(made))
        }
        Err(PgError::Server(error)) if !PASSING.iter().any(|it| error.sqlstate.starts_with(it)) => {
            writer.take_back();
            Ok(Err(shown(&error)))
        }
        Err(error) => Err(error.into()),
    }
}

/// A statement whose text nobody knows.
pub(super) async fn lost(writer: &mut Writer<'_>, at: Checkpoint, tag: &str) -> Result<(), Ended> {
    let what = format!("{tag}: the source could not record the text of the statement");
    refuse_ddl(writer, at, what).await
}

async fn refuse_ddl(writer: &mut Writer<'_>, at: Checkpoint, what: String) -> Result<(), Ended> {
    refuse(writer, at, "DDL", String::new(), Found::Ddl { what }).await
}

/// Empties tables as the source has.
pub(super) async fn empty(
    writer: &mut Writer<'_>,
    at: Checkpoint,
    message: &[u8],
) -> Result<(), Ended> {
    let message = Truncate::decode(message).map_err(|_| MalformedBatch)?;
    writer.open();
    let mut tables = Vec::new();
    for Relation { schema, table } in &message.relations {
        if schema == "pgcapture" {
            continue;
        }
        writer.settle().await?;
        match writer.session.describe(schema, table).await? {
            Some(known) => tables.push(known),
            None => {
                let name = format!("{schema}.{table}");
                refuse(
                    writer,
                    at,
                    "TRUNCATE",
                    name,
                    Found::Misfit(Misfit::TableMissing),
                )
                .await?;
            }
        }
    }
    if tables.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = tables
        .iter()
        .map(|it| format!("{}.{}", it.schema, it.name))
        .collect();
    let tables: Vec<_> = tables.iter().collect();
    writer.session.run(MARK);
    // The source has emptied every table that refers to these, and names only those that it publishes. Only of a
    // whole copy is it known that such tables are the source's.
    let is_whole = writer.options.has_owners && writer.options.upstream.is_some();
    let cascade = if is_whole { " CASCADE" } else { "" };
    writer
        .session
        .run(&(truncate(&tables, message.restart_identity) + cascade));
    match writer.session.settle().await {
        Ok(()) => {
            writer.session.run(KEEP);
            Ok(())
        }
        Err(Fault::Refused(error)) => {
            let what = shown(&*about_data(error)?);
            writer.take_back();
            refuse(
                writer,
                at,
                "TRUNCATE",
                names.join(", "),
                Found::Refused { what },
            )
            .await
        }
        Err(Fault::Lost(error)) => Err(error.into()),
        Err(Fault::Rows { .. }) => Ok(()),
    }
}

/// Goes on without what does not fit, if it may.
pub(super) async fn refuse(
    writer: &mut Writer<'_>,
    at: Checkpoint,
    action: &'static str,
    table: String,
    found: Found,
) -> Result<(), Ended> {
    let conflict = Conflict {
        at,
        action,
        table,
        key: String::new(),
        found,
    };
    match writer.options.on_conflict {
        OnConflict::Skip => writer.record(conflict).await,
        // What was committed with it is to be committed before.
        OnConflict::Halt | OnConflict::Overwrite if !writer.is_careful => Err(Ended::Misfit),
        OnConflict::Halt | OnConflict::Overwrite => {
            Err(ApplyError::Conflict(Box::new(conflict)).into())
        }
    }
}
