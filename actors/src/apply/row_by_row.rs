//! Row-by-row mode: applies one change at a time. It is slower than batching, but identifies the
//! change that conflicts.

use pgcapture_engine::{
    apply::{
        change::{Change, Field, Value},
        conflict::{Conflict, ConflictKind, Resolution, action, key_of, resolve},
        planner::needs_guard,
        table::FIRST_USER_OID,
    },
    checkpoint::Checkpoint,
    decode::relations::Operation,
    dump::TableName,
};
use pgcapture_values::oid;

use super::{
    ApplyError,
    writer::{Abort, Writer, into_data_error},
};
use crate::postgres::{ServerError, apply::PipelineError};

/// Sets a savepoint before a statement that may fail.
pub(super) const SAVEPOINT: &str = "SAVEPOINT one";
/// Releases the savepoint.
pub(super) const RELEASE_SAVEPOINT: &str = "RELEASE one";

/// Server receive functions for types that can be altered without locking the tables that use them.
/// A transaction that commits after such a change may contain values in the old format, so the
/// affected table is copied again. The last three are listed for another reason: they reject an empty
/// `tsquery`, `int2vector` or `oidvector` inside another value.
const TYPE_RECV_FUNCTIONS: [&str; 5] = [
    "enum_recv",
    "record_recv",
    "findoprnd_recurse",
    "int2vectorrecv",
    "oidvectorrecv",
];
/// Maximum number of characters shown for each key value.
const KEY_CHARS_MAX: usize = 100;

impl Writer<'_> {
    /// Applies one change. If it conflicts, follows the conflict policy.
    pub(super) async fn apply_one(
        &mut self,
        at: Checkpoint,
        change: &Change<'_>,
    ) -> Result<(), Abort> {
        self.open();
        self.count();
        let Some(kind) = self.try_with_lax_domains(change).await? else {
            return Ok(());
        };
        if kind == ConflictKind::NoRow {
            Box::pin(self.suspect_lost_default(change)).await?;
        }
        if self.is_stale(change).await? {
            return Ok(());
        }
        let response = resolve(self.policy(at), change, &kind);
        let conflict = self.conflict(at, change, kind).await?;
        let halt = |conflict| Err(ApplyError::Conflict(Box::new(conflict)).into());
        let insert = Change {
            operation: Operation::Insert,
            old: Vec::new(),
            ..change.clone()
        };
        match response {
            Resolution::Halt => return halt(conflict),
            Resolution::Skip => {}
            // Older nodes do not list the columns that are missing from the change log.
            Resolution::Insert if !self.has_all_columns(change) => return halt(conflict),
            Resolution::Insert => {
                if let Some(kind) = self.try_one(&insert).await? {
                    return halt(Conflict { kind, ..conflict });
                }
            }
            Resolution::Replace => {
                let delete = Change {
                    operation: Operation::Delete,
                    old: key_of(change, self.key_of_table(change)),
                    new: Vec::new(),
                    ..change.clone()
                };
                // The violation may be on another unique column. In that case no row has this key.
                if !delete.old.is_empty() {
                    self.try_one(&delete).await?;
                }
                if let Some(kind) = self.try_one(&insert).await? {
                    return halt(Conflict { kind, ..conflict });
                }
            }
        }
        self.record(conflict).await
    }

    /// Like [`Self::try_one`], but ignores `NOT VALID` domain constraints. The source checks only
    /// the values that a statement sets, while the applier sends the whole row.
    async fn try_with_lax_domains(
        &mut self,
        change: &Change<'_>,
    ) -> Result<Option<ConflictKind>, Abort> {
        let found = self.try_one(change).await?;
        if !matches!(found, Some(ConflictKind::Rejected { .. })) {
            return Ok(found);
        }
        self.session.unmute();
        self.flush_and_wait().await?;
        let restores = self.session.drop_not_valid_domain_checks().await?;
        self.session.mute(change.schema, change.table);
        if restores.is_empty() {
            return Ok(found);
        }
        let found = self.try_one(change).await?;
        self.session.unmute();
        self.flush_and_wait().await?;
        self.session.restore_constraints(&restores).await?;
        self.session.deallocate_prepared().await?;
        self.forget_tables();
        self.session.mute(change.schema, change.table);
        Ok(found)
    }

    /// Applies one change inside a savepoint. On a conflict, rolls the change back and returns the
    /// cause.
    async fn try_one(&mut self, change: &Change<'_>) -> Result<Option<ConflictKind>, Abort> {
        if self.planner.table(change.schema, change.table).is_none() {
            self.load_table(change.schema, change.table).await?;
        }
        let table = self.planner.table(change.schema, change.table).flatten();
        if table.is_some_and(|table| needs_guard(table, change)) {
            self.load_guarded_table(change).await?;
        }
        self.session.run(SAVEPOINT);
        if let Err(mismatch) = self.planner.write_one(change, self.session.statements()) {
            self.session.run(RELEASE_SAVEPOINT);
            return Ok(Some(ConflictKind::SchemaMismatch(mismatch)));
        }
        let found = match self.session.sync().await {
            Ok(()) => {
                self.session.run(RELEASE_SAVEPOINT);
                return Ok(None);
            }
            Err(PipelineError::Connection(error)) => return Err(error.into()),
            Err(PipelineError::RowCountMismatch { found: 0, .. }) => ConflictKind::NoRow,
            Err(PipelineError::RowCountMismatch { found, .. }) => ConflictKind::Rows(found),
            Err(PipelineError::Rejected(error)) => {
                let error = into_data_error(error)?;
                let is_taken = matches!(error.sqlstate.as_str(), "23505" | "23P01");
                let what = redacted(&error);
                self.roll_back_to_savepoint();
                Box::pin(self.extend_stale(change, &error)).await?;
                if is_taken {
                    Box::pin(self.suspect_truncate(change, &error)).await?;
                    return Ok(Some(ConflictKind::RowExists { what }));
                }
                if TYPE_RECV_FUNCTIONS.contains(&error.routine.as_str())
                    && self.options.upstream.is_some()
                {
                    let (schema, table) = (change.schema.to_owned(), change.table.to_owned());
                    self.mark_stale(&TableName { schema, table }).await?;
                }
                return Ok(Some(ConflictKind::Rejected { what }));
            }
        };
        self.roll_back_to_savepoint();
        Ok(Some(found))
    }

    /// Rolls back to the savepoint and releases it.
    pub(super) fn roll_back_to_savepoint(&mut self) {
        self.session.run("ROLLBACK TO one");
        self.session.run(RELEASE_SAVEPOINT);
    }

    /// Builds the conflict record for a change, identifying the row by its key.
    pub(super) async fn conflict(
        &mut self,
        at: Checkpoint,
        change: &Change<'_>,
        kind: ConflictKind,
    ) -> Result<Conflict, Abort> {
        self.flush_and_wait().await?;
        let key = key_of(change, self.key_of_table(change));
        Ok(Conflict {
            at,
            action: action(change.operation),
            table: format!("{}.{}", change.schema, change.table),
            key: self.format_key(&key).await?,
            kind,
        })
    }

    fn key_of_table(&mut self, change: &Change<'_>) -> &[String] {
        let table = self.planner.table(change.schema, change.table).flatten();
        table.map_or(&[], |table| &table.key)
    }

    /// Returns whether a change has a value for every non-generated column of its table.
    fn has_all_columns(&mut self, change: &Change<'_>) -> bool {
        let table = self.planner.table(change.schema, change.table).flatten();
        let has = |name: &str| change.new.iter().any(|field| field.name == name);
        table.is_some_and(|table| {
            let mut columns = table.columns.iter().filter(|column| !column.is_generated);
            columns.all(|column| has(&column.name))
        })
    }

    async fn format_key(&mut self, key: &[Field<'_>]) -> Result<String, Abort> {
        if key.is_empty() {
            return Ok(String::new());
        }
        let (mut types, mut values) = (Vec::new(), Vec::new());
        for field in key {
            let bytes = match field.value {
                Value::Null => None,
                Value::Binary(bytes) | Value::Text(bytes) => Some(bytes),
            };
            let length = bytes.map_or(-1, |bytes| i32::try_from(bytes.len()).unwrap_or(i32::MAX));
            values.extend_from_slice(&length.to_be_bytes());
            values.extend_from_slice(bytes.unwrap_or_default());
            // Values of enums and of most extension types have the same representation as `text`.
            let is_text = field.type_oid >= FIRST_USER_OID || matches!(field.value, Value::Text(_));
            types.push(if is_text { oid::TEXT } else { field.type_oid });
        }
        self.session.run(SAVEPOINT);
        let texts = match self.session.texts(&types, &values).await {
            Ok(texts) => {
                self.session.run(RELEASE_SAVEPOINT);
                texts
            }
            Err(PipelineError::Connection(error)) => return Err(error.into()),
            Err(PipelineError::Rejected(_) | PipelineError::RowCountMismatch { .. }) => {
                self.roll_back_to_savepoint();
                Vec::new()
            }
        };
        let pairs = key.iter().enumerate().map(|(at, field)| {
            let text = texts
                .get(at)
                .cloned()
                .flatten()
                .unwrap_or_else(|| "?".to_owned());
            let text: String = text.chars().take(KEY_CHARS_MAX).collect();
            format!("{}={text}", field.name)
        });
        Ok(pairs.collect::<Vec<_>>().join(","))
    }
}

/// Returns an error text that does not leak row data. Messages about constraints and objects
/// contain only names and are kept. Other messages may contain values and are reduced to their
/// SQLSTATE.
pub(super) fn redacted(error: &ServerError) -> String {
    let ServerError {
        sqlstate, message, ..
    } = error;
    let is_safe = match sqlstate.get(..2).unwrap_or_default() {
        "22" => sqlstate == "22023",
        "42" => sqlstate != "42601",
        "23" | "0A" | "2B" | "3F" | "55" | "25" | "58" => true,
        _ => false,
    };
    match is_safe {
        true => format!("{message} (SQLSTATE {sqlstate})"),
        false => format!("rejected by the server, whose log has the reason (SQLSTATE {sqlstate})"),
    }
}
