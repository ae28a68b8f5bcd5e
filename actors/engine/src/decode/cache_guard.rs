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
//! These statements do not wait for a transaction that writes directly to a partition, or to a table of
//! the renamed schema. pgoutput decodes that transaction with the older catalog, which makes the cache of
//! any session stale again. The guard therefore keeps *boundaries*: the positions at which such a
//! statement committed, or before which the guard would not have seen one. The tables of a transaction
//! that was open across a boundary are [`Suspect`]s, and the catalog shows whether they were altered.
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

/// Maximum number of boundaries. A transaction that is still open across a forgotten boundary is also open across the
/// later ones.
const BOUNDARIES_MAX: usize = 16;

/// The action that the caller must take for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Decode the message.
    Decode,
    /// Decode the message, then start a new session at this LSN.
    Restart(Lsn),
    /// Decode the message, which is a commit. Then look up [`CacheGuard::take_suspects`] in the catalog. If one of them
    /// may have been altered, call [`CacheGuard::confirm_restart`] and start a new session at this LSN.
    CheckSuspects(Lsn),
    /// Restore the defaults in the message's old row (see [`crate::decode::old_row`]), then decode it.
    /// Holds the relation's OID.
    CompleteOldRow(u32),
}

/// A table that pgoutput described for a transaction which was open across a boundary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suspect {
    pub oid: u32,
    pub schema: String,
    pub name: String,
}

/// Watches pgoutput messages for DDL that leaves the relation cache stale.
#[derive(Debug, Default)]
pub struct CacheGuard {
    session: Session,
    /// LSN of the last requested restart.
    restart_point: Lsn,
    boundaries: BTreeSet<Lsn>,
    /// The earliest start of a session since the guard last missed some WAL.
    observed_from: Option<Lsn>,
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
    suspects: BTreeSet<u32>,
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
        if self.observed_from.is_none_or(|from| start < from) {
            self.observed_from = Some(start);
            self.add_boundary(start);
        }
    }

    /// Records that the WAL before `until` was read without this guard.
    pub fn skip_to(&mut self, until: Lsn) {
        self.observed_from = None;
        self.add_boundary(until);
    }

    /// Records that a table or a schema may have been altered before `at`.
    pub fn add_boundary(&mut self, at: Lsn) {
        if self.boundaries.insert(at) && self.boundaries.len() > BOUNDARIES_MAX {
            self.boundaries.pop_first();
        }
    }

    /// Returns the suspects of the transaction that has just committed.
    pub fn take_suspects(&mut self) -> Vec<Suspect> {
        let oids = mem::take(&mut self.session.suspects);
        let suspect = |oid| {
            let table = self.session.tables.get(&oid)?;
            let (schema, name) = (table.schema.clone(), table.name.clone());
            Some(Suspect { oid, schema, name })
        };
        oids.into_iter().filter_map(suspect).collect()
    }

    /// Records the restart that follows [`Action::CheckSuspects`].
    pub const fn confirm_restart(&mut self, at: Lsn) {
        self.restart_point = at;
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
            return self.other(lsn, message);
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

    fn other(&mut self, lsn: Lsn, message: &[u8]) -> Action {
        let session = &mut self.session;
        match message.first() {
            Some(b'R') => session.describe(message),
            Some(b'T') => self.note_truncate(lsn, message),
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
                    } else if !session.suspects.is_empty() {
                        return Action::CheckSuspects(commit.end_lsn);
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
        if self.crosses_boundary(lsn) {
            self.session.suspects.insert(relation);
        }
    }

    #[cold]
    fn note_truncate(&mut self, lsn: Lsn, message: &[u8]) {
        let is_described = mem::take(&mut self.session.described) != [None; 2];
        if is_described
            && self.crosses_boundary(lsn)
            && let Ok(Message::Truncate(truncate)) = Message::parse(message)
        {
            self.session.suspects.extend(truncate.relation_ids());
        }
    }

    /// Returns whether there is a boundary between the change at `lsn` and the commit of its transaction.
    fn crosses_boundary(&self, lsn: Lsn) -> bool {
        let commit = self.session.transaction.map_or(Lsn::ZERO, |(at, _)| at);
        self.boundaries.iter().any(|at| lsn < *at && *at <= commit)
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
        if statement.renames_schema() || statement.moves_table() || statement.may_alter_root() {
            self.add_boundary(Lsn(commit.0 + 1));
        }
        let session = &mut self.session;
        let renames_schema = session.caches_schema_names && statement.renames_schema();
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
