//! Remembers replayed renames that can overtake another transaction's DDL.
//!
//! PostgreSQL does not lock a type, routine, sequence or schema against a rename when a statement only
//! names it. If the rename commits first, that statement reaches a replica with a name that no longer
//! exists. The applier then undoes the latest renames for the duration of the statement.

use std::collections::VecDeque;

use super::{
    ddl::{Context, Kind, Tokens, words},
    stand_ins::Setup,
};
use crate::{checkpoint::Checkpoint, lsn::PgTime};

/// The number of renames that are remembered.
const RENAMES_MAX: usize = 64;

/// The objects that can be renamed while another transaction names them.
const OBJECTS: [&str; 9] = [
    "AGGREGATE",
    "COLLATION",
    "DOMAIN",
    "FUNCTION",
    "PROCEDURE",
    "ROUTINE",
    "SCHEMA",
    "SEQUENCE",
    "TYPE",
];

#[derive(Clone, Debug)]
pub struct Rename {
    at: Checkpoint,
    /// `None` while its transaction is being replayed.
    committed_at: Option<PgTime>,
    pub sql: String,
    pub undo_sql: String,
    /// The session state in which `sql` and `undo_sql` run, so that neither has more privileges than the
    /// original rename.
    pub context: Context,
    /// The rights of the stand-in that ran the rename, if one did.
    pub setup: Option<Setup>,
}

impl Rename {
    #[must_use]
    pub fn is_of_schema(&self) -> bool {
        words(&self.sql, 2) == ["ALTER", "SCHEMA"]
    }
}

#[derive(Debug, Default)]
pub struct Renames(VecDeque<Rename>);

impl Renames {
    /// Remembers a replayed statement if it is a rename.
    pub fn record(&mut self, at: Checkpoint, sql: &str, context: &Context, setup: Option<&Setup>) {
        let Some(undo_sql) = undo_sql(sql) else {
            return;
        };
        if self.0.len() == RENAMES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Rename {
            at,
            committed_at: None,
            sql: sql.to_owned(),
            undo_sql,
            context: context.clone(),
            setup: setup.cloned(),
        });
    }

    /// Records the end of the source transaction that is being replayed.
    pub fn end_transaction(&mut self, commit_time: PgTime) {
        for rename in self
            .0
            .iter_mut()
            .rev()
            .take_while(|it| it.committed_at.is_none())
        {
            rename.committed_at = Some(commit_time);
        }
    }

    /// Forgets the renames that the replica has rolled back, given its stored position.
    pub fn roll_back_to(&mut self, position: Checkpoint) {
        self.0.retain(|it| it.at.lsn <= position.lsn);
    }

    /// Returns the renames that other transactions have committed since `began`, the latest first.
    pub fn committed_since(&self, began: PgTime) -> impl Iterator<Item = &Rename> {
        let renames = self.0.iter().rev();
        renames.filter(move |it| it.committed_at >= Some(began))
    }
}

/// Returns the statement that reverses `ALTER … name [(arguments)] RENAME TO new`.
fn undo_sql(sql: &str) -> Option<String> {
    let tokens = Tokens(sql).filter(|it| it.kind != Kind::Space && it.text != ";");
    let mut words = Vec::from_iter(tokens.map(|it| it.text));
    let [alter, object, name @ .., rename, to, _] = words.as_slice() else {
        return None;
    };
    let is_rename = [(alter, "ALTER"), (rename, "RENAME"), (to, "TO")]
        .iter()
        .all(|(word, keyword)| word.eq_ignore_ascii_case(keyword));
    if !is_rename || !OBJECTS.iter().any(|it| it.eq_ignore_ascii_case(object)) {
        return None;
    }
    let name_length = name.iter().take_while(|it| **it != "(").count();
    let (old, new) = (name_length.checked_sub(1)? + 2, words.len() - 1);
    words.swap(old, new);
    Some(words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn undoing_swaps_the_old_and_the_new_name() {
        for (sql, undo) in [
            (
                "alter type s.a rename to b;",
                Some("alter type s . b rename to a"),
            ),
            (
                r#"ALTER FUNCTION "A b"(int) /* c */ RENAME TO g"#,
                Some(r#"ALTER FUNCTION g ( int ) RENAME TO "A b""#),
            ),
            (
                "ALTER SEQUENCE IF EXISTS a RENAME TO b",
                Some("ALTER SEQUENCE IF EXISTS b RENAME TO a"),
            ),
            ("ALTER TYPE a RENAME VALUE 'x' TO 'y'", None),
            ("ALTER TYPE a RENAME ATTRIBUTE x TO y", None),
            ("ALTER TABLE a RENAME TO b", None),
        ] {
            assert_eq!(undo_sql(sql).as_deref(), undo, "{sql}");
        }
    }

    #[test]
    fn only_renames_that_committed_during_a_transaction_are_undone() {
        let mut renames = Renames::default();
        for lsn in 1..=4 {
            let sql = format!("ALTER TYPE t{lsn} RENAME TO u");
            renames.record(
                Checkpoint::new(Lsn(lsn), 1),
                &sql,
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
}
