//! Decides when a pgoutput session must be restarted because its relation cache is stale.
//!
//! pgoutput caches how each table is published at the table's first change. Some DDL does not
//! invalidate that entry:
//!
//! | DDL | versions | effect on later rows |
//! | --- | --- | --- |
//! | rename, `SET SCHEMA`, replica identity or key of a partitioned table | all | old description, or not sent |
//! | `ATTACH PARTITION`, `DETACH PARTITION` | 14 | not sent, or sent under the former parent |
//! | rename of a schema | before 18 | old schema name |
//!
//! A new session has an empty cache. A transaction with such a statement is therefore decoded by a
//! session that starts at that transaction. Later transactions are decoded by a session that starts
//! after it. The output then does not depend on where reading began, and matches the WAL reader's.
//!
//! The same restarts refresh the names that `pglogical_output` caches. A two-phase slot caches the effect
//! of DDL at its `PREPARE`, and keeps it after a rollback, so prepared DDL also causes a restart.
//!
//! The statements are detected through DDL capture. For sources without DDL capture, see
//! [`crate::decode::partition_watch`].
//!
//! All positions in this module are server LSNs, not change log positions.

mod statement;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use self::statement::Statement;
use crate::{
    decode::pgoutput::{ColumnValue, Message},
    lsn::Lsn,
};

/// First PostgreSQL version whose pgoutput tracks attached and detached partitions, and sends
/// complete old rows for partitions.
pub const PARTITIONS_FIXED_SINCE: u32 = 150_000;

/// First PostgreSQL version whose pgoutput tracks schema renames.
pub const SCHEMAS_FIXED_SINCE: u32 = 180_000;

/// The action that the caller must take for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Decode the message.
    Decode,
    /// Decode the message, then start a new session at this LSN.
    Restart(Lsn),
    /// Restore the defaults in the message's old row (see [`crate::decode::old_row`]), then decode it.
    /// Holds the relation's OID.
    CompleteOldRow(u32),
}

/// Watches pgoutput messages for DDL that leaves the relation cache stale.
#[derive(Debug, Default)]
pub struct CacheGuard {
    session: Session,
    /// LSN of the last requested restart.
    restart_point: Lsn,
    /// Commit LSNs of the last table rename or move, and of the last schema rename. A transaction
    /// that was open across such a commit puts the old name into a new session's cache.
    table_renamed_at: Lsn,
    schema_renamed_at: Lsn,
    root_description_count: u64,
    misnamed: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct Session {
    is_version_14: bool,
    caches_schema_names: bool,
    start: Lsn,
    /// The commit LSN and XID of the open transaction.
    transaction: Option<(Lsn, u32)>,
    is_restart_due: bool,
    /// A two-phase slot has sent DDL at its `PREPARE`. The cache keeps its effect even after a rollback.
    has_prepared_ddl: bool,
    /// Bounded by the decoder, which holds the same relations and enforces the limit.
    tables: BTreeMap<u32, Table>,
    /// The last two relations described since the last row. pgoutput describes a partition root
    /// before the partition.
    described: [Option<u32>; 2],
    /// The OID of `pgcapture.ddl_logs`, and the position of its column `query`.
    ddl_log: Option<(u32, usize)>,
    /// Tables whose description the open transaction has made stale.
    stale: BTreeSet<u32>,
}

#[derive(Debug)]
struct Table {
    schema: String,
    name: String,
    description: Vec<u8>,
    /// Whether rows of partitions are published under this table's name.
    is_root: bool,
}

impl CacheGuard {
    /// Starts observing a session that decodes the transactions committed at or after `start`.
    pub fn begin_session(&mut self, server_version: u32, start: Lsn) {
        self.session = Session {
            is_version_14: server_version < PARTITIONS_FIXED_SINCE,
            caches_schema_names: server_version < SCHEMAS_FIXED_SINCE,
            start,
            ..Session::default()
        };
    }

    /// Returns the LSN of the last restart. A session that starts earlier would have to be
    /// restarted again.
    #[must_use]
    pub const fn restart_point(&self) -> Lsn {
        self.restart_point
    }

    /// Returns the commit LSN and XID of the open transaction.
    #[must_use]
    pub const fn transaction(&self) -> Option<(Lsn, u32)> {
        self.session.transaction
    }

    /// Returns the last Relation message of a table.
    #[must_use]
    pub fn description(&self, relation: u32) -> Option<&[u8]> {
        Some(&self.session.tables.get(&relation)?.description)
    }

    /// Returns a counter that increases whenever pgoutput describes a partition, which it does
    /// after every change to the partition's columns.
    #[must_use]
    pub const fn root_description_count(&self) -> u64 {
        self.root_description_count
    }

    /// Returns the tables that a single transaction wrote, renamed and wrote again. The later rows
    /// carry the old name, and a restart cannot correct that.
    pub fn take_misnamed(&mut self) -> Vec<String> {
        mem::take(&mut self.misnamed).into_iter().collect()
    }

    /// Records that the last Relation message described a partition under its root's name. Only pglogical needs this
    /// call: pgoutput signals the same by describing both the root and the partition.
    pub const fn mark_root(&mut self) {
        let [_, last] = self.session.described;
        self.session.described = [last; 2];
    }

    /// Observes the session's next message. `lsn` is the LSN that the server sent with it.
    #[inline]
    pub fn observe(&mut self, lsn: Lsn, message: &[u8]) -> Action {
        let session = &self.session;
        let [kind @ (b'I' | b'U' | b'D'), a, b, c, d, tuple, ..] = *message else {
            return self.other(message);
        };
        let relation = u32::from_be_bytes([a, b, c, d]);
        let is_ddl = kind == b'I' && session.ddl_log.is_some_and(|(oid, _)| oid == relation);
        let may_lack_defaults = session.is_version_14 && tuple != b'N';
        if session.described != [None; 2] || !session.stale.is_empty() {
            self.note_row(lsn, relation);
        }
        let is_root = || {
            self.session
                .tables
                .get(&relation)
                .is_some_and(|it| it.is_root)
        };
        if is_ddl {
            self.ddl(message).unwrap_or(Action::Decode)
        } else if may_lack_defaults && is_root() {
            Action::CompleteOldRow(relation)
        } else {
            Action::Decode
        }
    }

    fn other(&mut self, message: &[u8]) -> Action {
        let session = &mut self.session;
        match message.first() {
            Some(b'R') => session.describe(message),
            Some(b'T') => session.described = [None; 2],
            Some(b'B' | b'C') => match Message::parse(message) {
                Ok(Message::Begin(begin)) => {
                    session.transaction = Some((begin.final_lsn, begin.xid));
                    if session.has_prepared_ddl && session.start < begin.final_lsn {
                        return self.restart(begin.final_lsn);
                    }
                }
                Ok(Message::Commit(commit)) => {
                    session.transaction = None;
                    if mem::take(&mut session.is_restart_due) {
                        return self.restart(commit.end_lsn);
                    }
                }
                // The decoder reports malformed messages.
                Ok(_) | Err(_) => {}
            },
            Some(_) | None => {}
        }
        Action::Decode
    }

    #[cold]
    fn note_row(&mut self, lsn: Lsn, relation: u32) {
        let session = &mut self.session;
        let [before_last, last] = mem::take(&mut session.described);
        let Some(table) = session.tables.get_mut(&relation) else {
            return;
        };
        if session.stale.remove(&relation) {
            self.misnamed
                .insert(format!("{}.{}", table.schema, table.name));
        }
        if last.is_none() {
            return;
        }
        table.is_root = before_last == Some(relation);
        self.root_description_count += u64::from(table.is_root);
        let commit = session.transaction.map_or(Lsn::ZERO, |(commit, _)| commit);
        let spans = |renamed_at: Lsn| lsn < renamed_at && renamed_at < commit;
        session.is_restart_due |=
            spans(self.schema_renamed_at) || (table.is_root && spans(self.table_renamed_at));
    }

    /// Handles an insert into `pgcapture.ddl_logs`. Returns `None` if no immediate restart is
    /// needed.
    #[cold]
    fn ddl(&mut self, message: &[u8]) -> Option<Action> {
        let session = &mut self.session;
        session.has_prepared_ddl |= session.transaction.is_none();
        let ((commit, _), (_, column)) = session.transaction.zip(session.ddl_log)?;
        let Ok(Message::Insert(row)) = Message::parse(message) else {
            return None;
        };
        let (ColumnValue::Binary(query) | ColumnValue::Text(query)) =
            row.new.columns().nth(column)?
        else {
            return None;
        };
        let statement = Statement::new(query, message);
        let renames_schema = session.caches_schema_names && statement.renames_schema();
        if renames_schema {
            self.schema_renamed_at = commit;
        }
        if statement.renames_table() {
            self.table_renamed_at = commit;
        }
        let mut roots = session.tables.values().filter(|it| it.is_root);
        let is_stale = renames_schema
            || statement.moves_table()
            || (session.is_version_14 && statement.changes_partitions())
            || roots.any(|root| statement.may_redescribe(&root.name));
        if !is_stale {
            return None;
        }
        if session.start < commit {
            return Some(self.restart(commit));
        }
        session.is_restart_due = true;
        let is_renamed = |table: &Table| {
            (renames_schema && statement.names(&table.schema))
                || (table.is_root && statement.renames_table() && statement.names(&table.name))
        };
        let renamed = session.tables.iter().filter(|(_, table)| is_renamed(table));
        session.stale.extend(renamed.map(|(oid, _)| *oid));
        None
    }

    const fn restart(&mut self, at: Lsn) -> Action {
        self.restart_point = at;
        Action::Restart(at)
    }
}

impl Session {
    /// Records a Relation message. Parses the names by hand, because they may not be UTF-8 in a
    /// database without a declared encoding.
    fn describe(&mut self, message: &[u8]) {
        let Some((&[_, a, b, c, d], names)) = message.split_first_chunk::<5>() else {
            return;
        };
        let oid = u32::from_be_bytes([a, b, c, d]);
        let mut names = names.split(|byte| *byte == 0).map(String::from_utf8_lossy);
        let mut next = || names.next().unwrap_or_default().into_owned();
        let table = Table {
            schema: next(),
            name: next(),
            description: message.to_vec(),
            is_root: self.tables.get(&oid).is_some_and(|it| it.is_root),
        };
        if (table.schema.as_str(), table.name.as_str()) == ("pgcapture", "ddl_logs")
            && let Ok(Message::Relation(relation)) = Message::parse(message)
        {
            let query = relation.columns().position(|it| it.name == "query");
            self.ddl_log = query.map(|column| (oid, column));
        }
        self.tables.insert(oid, table);
        self.stale.remove(&oid);
        let [_, last] = self.described;
        self.described = [last, Some(oid)];
    }
}

#[cfg(test)]
mod tests;
