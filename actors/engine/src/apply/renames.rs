//! Remembers replayed renames that can overtake another transaction's DDL.
//!
//! PostgreSQL does not lock an object against a rename when a statement only names it, such as a type, an enum label, a routine
//! or a table's row type. If the rename commits first, that statement reaches a replica with a name that no longer
//! exists, or that belongs to another object. The applier then undoes the latest renames for the duration of the statement.
//! A move to another schema counts as a rename.

mod name_change;

use std::{
    collections::{HashSet, VecDeque},
    fmt,
};

use serde::{Deserialize, Serialize};

use self::name_change::significant_words;
pub use self::name_change::{Move, NameChange, Step};
use super::{
    ddl::{Context, identifier},
    effects::Effects,
    fallback::is_undefined,
    stand_ins::Setup,
};
use crate::{checkpoint::Checkpoint, lsn::PgTime};

/// The number of renames that are remembered.
pub const RENAMES_MAX: usize = 1000;

/// The SQLSTATEs for a name that a type or label, a routine, a schema or a sequence already has.
const DUPLICATE_NAME: [&str; 4] = ["42710", "42723", "42P06", "42P07"];

/// PostgreSQL truncates a name to 63 bytes without splitting a character, so a name of this length can have longer spellings.
const TRUNCATED_BYTES_MIN: usize = 60;

/// The words of a statement, to decide whether it can refer to a name. In doubt, it can.
#[derive(Debug)]
pub struct Mentions {
    /// `None` if the statement may spell a name with escapes, or in a literal that continues on another line.
    words: Option<HashSet<String>>,
}

impl Mentions {
    #[must_use]
    pub fn of(sql: &str) -> Self {
        let has_escapes = sql.contains('\\') || sql.to_ascii_lowercase().contains("u&");
        let words = significant_words(sql);
        let is_continued =
            |pair: &[String]| matches!(pair, [a, b] if a.ends_with('\'') && b.starts_with('\''));
        let is_plain = !has_escapes && !words.windows(2).any(is_continued);
        let words = is_plain.then(|| alphanumeric_runs(sql).collect());
        Self { words }
    }

    /// `name` is written as in SQL.
    pub(super) fn includes(&self, name: &str) -> bool {
        // The prefix of a literal such as E'…' and a dollar quote's tag are not part of the name.
        let is_plain = !name.contains('$') && name.find(['\'', '"']).is_none_or(|it| it == 0);
        let words = self
            .words
            .as_ref()
            .filter(|_| is_plain && name.len() < TRUNCATED_BYTES_MIN);
        words.is_none_or(|words| alphanumeric_runs(name).all(|it| words.contains(&it)))
    }
}

/// Splits at underscores too, because the name of a type's array is `_name`.
fn alphanumeric_runs(text: &str) -> impl Iterator<Item = String> {
    let runs = text.split(|it: char| !it.is_alphanumeric());
    runs.filter(|it| !it.is_empty()).map(str::to_lowercase)
}

/// A replayed rename. Replicas store it as JSON, so a new field needs a default, here and in the types of the fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Rename {
    pub at: Checkpoint,
    /// `None` while its transaction is being replayed.
    committed_at: Option<PgTime>,
    change: NameChange,
    /// The session state in which its [`Step`]s run, so that they have no more privileges than the original rename.
    pub context: Context,
    /// The rights of the stand-in that ran the rename, if one did.
    pub setup: Option<Setup>,
}

impl Rename {
    #[must_use]
    pub fn is_of_schema(&self) -> bool {
        self.change.is_of_schema()
    }

    /// Returns whether an object with this schema and name may have taken the renamed object's place.
    pub(super) fn frees(&self, schema: &str, name: &str) -> bool {
        let (old, _) = self.change.names();
        identifier(old) == if self.is_of_schema() { schema } else { name }
    }

    /// Returns whether the rename committed before a statement ended.
    pub(super) fn precedes(&self, statement: &Effects) -> bool {
        self.committed_at < statement.ended.map(PgTime)
    }

    /// Returns whether a statement may have used the renamed object. A statement that names a table directly locks it, and thus
    /// prevents the rename. It can only have used the table's row type or a `regclass` constant, and the source records both.
    #[must_use]
    pub fn may_be_used_by(&self, statement: &Effects) -> bool {
        let is_decidable = statement.lists_all_uses && self.change.is_of_table();
        let uses = statement
            .uses
            .as_ref()
            .and_then(serde_json::Value::as_array);
        uses.filter(|_| is_decidable).is_none_or(|uses| {
            let mut addresses = uses.iter().map(|it| Mentions::of(&it.to_string()));
            addresses.any(|address| self.change.former_parts().all(|it| address.includes(it)))
        })
    }

    /// Returns the step that gives the object its old name back.
    #[must_use]
    pub fn undo(&self) -> Step {
        match self.change.omitted {
            // The statement must not use a newer object in place of the one that the replica lacks.
            Some(_) => self.make_room(),
            None => self.change.undo(),
        }
    }

    fn make_room(&self) -> Step {
        let aside = format!("pgcapture_aside_{}_{}", self.at.lsn.0, self.at.seq);
        self.change.make_room(&aside)
    }

    /// Returns the step after which a failed [`undo`](Self::undo) can succeed: a newer object that has the old name is moved aside.
    #[must_use]
    pub fn remedy(&self, sqlstate: &str) -> Option<Step> {
        DUPLICATE_NAME.contains(&sqlstate).then(|| self.make_room())
    }

    /// Returns whether a statement could use the wrong object after the undo has failed with `sqlstate`. A statement does not
    /// depend on an object that has been dropped since.
    #[must_use]
    pub fn blocks(&self, statement: &Mentions, sqlstate: &str) -> bool {
        let (old, _) = self.change.names();
        !is_undefined(sqlstate) && statement.includes(old)
    }

    /// A schema can be on the statement's search path, and a table takes its sequences and indexes along.
    fn affects(&self, statement: &Mentions) -> bool {
        let (old, new) = self.change.names();
        self.is_of_schema()
            || self.change.moves_table()
            || statement.includes(old)
            || statement.includes(new)
    }
}

impl fmt::Display for Rename {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replayed = self.change.undo().reverse_sql;
        formatter.write_str(self.change.omitted.as_ref().unwrap_or(&replayed))
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "at least {RENAMES_MAX} renames committed between the statement and its commit, so its names may now refer to other objects"
)]
pub struct TooManyRenames;

#[derive(Debug, Default)]
pub struct Renames(VecDeque<Rename>);

impl From<Vec<Rename>> for Renames {
    fn from(oldest_first: Vec<Rename>) -> Self {
        Self(oldest_first.into())
    }
}

impl Renames {
    /// Remembers a replayed rename.
    pub fn record(
        &mut self,
        at: Checkpoint,
        change: NameChange,
        context: &Context,
        setup: Option<&Setup>,
    ) {
        if self.0.len() >= RENAMES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Rename {
            at,
            committed_at: None,
            change,
            context: context.clone(),
            setup: setup.cloned(),
        });
    }

    /// Records the end of the source transaction that is being replayed. Returns its renames.
    pub fn end_transaction(&mut self, commit_time: PgTime) -> Vec<Rename> {
        let latest_first = self.0.iter_mut().rev();
        let open = latest_first.take_while(|it| it.committed_at.is_none());
        open.map(|rename| {
            rename.committed_at = Some(commit_time);
            rename.clone()
        })
        .collect()
    }

    /// Forgets the renames that the replica has rolled back, given its stored position.
    pub fn roll_back_to(&mut self, position: Checkpoint) {
        self.0.retain(|it| it.at.lsn <= position.lsn);
    }

    /// Returns the renames that other transactions have committed since `time`, the latest first.
    pub fn committed_since(&self, time: PgTime) -> impl Iterator<Item = &Rename> {
        let renames = self.0.iter().rev();
        renames.filter(move |it| it.committed_at >= Some(time))
    }

    /// Returns the renames to undo for a statement that ended at `time`, the latest first. These are the renames that can change
    /// its meaning, and all later ones, which may have renamed the same objects again.
    ///
    /// # Errors
    ///
    /// Fails if such a rename may have been forgotten.
    pub fn affecting(
        &self,
        statement: &Mentions,
        time: PgTime,
    ) -> Result<Vec<Rename>, TooManyRenames> {
        let oldest = self.0.front().and_then(|it| it.committed_at);
        if self.0.len() >= RENAMES_MAX && oldest >= Some(time) {
            return Err(TooManyRenames);
        }
        let later = Vec::from_iter(self.committed_since(time));
        let count = later.iter().rposition(|it| it.affects(statement));
        let count = count.map_or(0, |index| index + 1);
        Ok(later.into_iter().take(count).cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn only_renames_that_committed_during_a_transaction_are_undone() {
        let mut renames = Renames::default();
        for lsn in 1..=4 {
            let sql = format!("ALTER TYPE t{lsn} RENAME TO u");
            renames.record(
                Checkpoint::new(Lsn(lsn), 1),
                NameChange::of_rename(&sql).unwrap(),
                &Context::default(),
                None,
            );
            if lsn < 4 {
                renames.end_transaction(PgTime(lsn.cast_signed()));
            }
        }
        let since = |renames: &Renames| {
            Vec::from_iter(renames.committed_since(PgTime(2)).map(|it| it.at.lsn.0))
        };
        assert_eq!(since(&renames), [3, 2]);
        renames.roll_back_to(Checkpoint::new(Lsn(2), 0));
        assert_eq!(since(&renames), [2]);
    }

    /// Commits each statement in its own transaction, at the times 1, 2 and so on.
    fn committed(statements: &[&str]) -> Renames {
        let mut renames = Renames::default();
        for (lsn, sql) in (1..).zip(statements) {
            renames.record(
                Checkpoint::new(Lsn(lsn), 1),
                NameChange::of_rename(sql).unwrap(),
                &Context::default(),
                None,
            );
            renames.end_transaction(PgTime(lsn.cast_signed()));
        }
        renames
    }

    #[test]
    fn renames_are_undone_back_to_the_earliest_that_the_statement_can_refer_to() {
        let renames = committed(&[
            "ALTER TYPE mood RENAME VALUE 'it''s' TO 'fine'",
            "ALTER TYPE Order_State RENAME TO state",
            "ALTER FUNCTION f() RENAME TO g",
        ]);
        for (sql, expected) in [
            ("CREATE TABLE t (id int, orders int)", &[][..]),
            ("CREATE TABLE t (id int DEFAULT G())", &[3]),
            ("CREATE TABLE t (s _order_state)", &[3, 2]),
            ("CREATE TABLE t (m mood[] DEFAULT $${it's}$$)", &[3, 2, 1]),
            (r"CREATE TABLE t (m mood DEFAULT E'\x66ine')", &[3, 2, 1]),
            ("CREATE TABLE t (m mood DEFAULT 'fi'\n'ne')", &[3, 2, 1]),
        ] {
            let found = renames.affecting(&Mentions::of(sql), PgTime(1)).unwrap();
            let found = Vec::from_iter(found.iter().map(|it| it.at.lsn.0));
            assert_eq!(found, expected, "{sql}");
        }
        for sql in [
            "ALTER SCHEMA a RENAME TO b",
            "ALTER TYPE e RENAME VALUE $x$a$x$ TO 'b'",
            &format!("ALTER TYPE {} RENAME TO b", "x".repeat(63)),
        ] {
            let found = committed(&[sql]).affecting(&Mentions::of("DROP TYPE c"), PgTime(1));
            assert_eq!(found.unwrap().len(), 1, "{sql}");
        }
    }

    #[test]
    fn a_statement_from_before_a_forgotten_rename_is_rejected() {
        let renames = committed(&["ALTER TYPE a RENAME TO b"; RENAMES_MAX + 1]);
        let at = |time| renames.affecting(&Mentions::of("DROP TYPE c"), PgTime(time));
        assert_eq!(at(1).unwrap_err(), TooManyRenames);
        assert!(at(3).unwrap().is_empty());
    }

    #[test]
    fn a_failed_undo_blocks_only_a_statement_with_the_old_name() {
        let rename = &committed(&["ALTER TYPE a RENAME TO b"]).0[0];
        let blocks = |sql, sqlstate| rename.blocks(&Mentions::of(sql), sqlstate);
        assert!(blocks("CREATE TABLE t (x a)", "42501"));
        assert!(!blocks("CREATE TABLE t (x a)", "42704"));
        assert!(!blocks("CREATE TABLE t (x c)", "42501"));
    }

    #[test]
    fn a_stored_rename_is_readable() {
        let json = r#"{"at":{"lsn":7,"seq":1},"committed_at":5,
            "change":{"before":"ALTER TYPE","old":"a","between":"RENAME TO","new":"b","is_label":false},
            "context":{"search_path":"public","role":"app","settings":null},
            "setup":{"roles":["app"],"memberships":[],"models":[],"used_schemas":[],"new_schemas":{},
                "privileges":[{"role":"app","kind":"SCHEMA","name":"s","identity":"s","privilege":"CREATE"}]}}"#;
        let rename: Rename = serde_json::from_str(json).unwrap();
        assert_eq!(rename.undo().sql, "ALTER TYPE b RENAME TO a");
    }
}
