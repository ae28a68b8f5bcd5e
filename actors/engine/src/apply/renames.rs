//! Remembers replayed renames that can overtake another transaction's DDL.
//!
//! PostgreSQL does not lock a type, enum label, routine, sequence or schema against a rename when a statement only
//! names it. If the rename commits first, that statement reaches a replica with a name that no longer
//! exists, or that belongs to another object. The applier then undoes the latest renames for the duration of the statement.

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

/// A temporary change of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub sql: String,
    pub reverse_sql: String,
}

/// The text of a rename, split at the two names.
#[derive(Clone, Debug)]
struct Parts {
    before: String,
    old: String,
    between: String,
    new: String,
    is_label: bool,
}

impl Parts {
    /// Parses `ALTER … old [(arguments)] RENAME TO new` and `ALTER TYPE … RENAME VALUE old TO new`.
    fn parse(sql: &str) -> Option<Self> {
        let words = significant_words(sql);
        let is = |word: &str, keyword| word.eq_ignore_ascii_case(keyword);
        let [alter, object, middle @ .., to, _] = words.as_slice() else {
            return None;
        };
        if !is(alter, "ALTER") || !is(to, "TO") || !OBJECTS.iter().any(|it| is(object, it)) {
            return None;
        }
        let (name_length, is_label) = match middle {
            [.., rename, value, _] if is(rename, "RENAME") && is(value, "VALUE") => {
                (middle.len(), true)
            }
            [name @ .., rename] if is(rename, "RENAME") => {
                (name.iter().take_while(|it| *it != "(").count(), false)
            }
            _ => return None,
        };
        let (before, [old, between @ .., new]) =
            words.split_at_checked(name_length.checked_sub(1)? + 2)?
        else {
            return None;
        };
        Some(Self {
            before: before.join(" "),
            old: old.clone(),
            between: between.join(" "),
            new: new.clone(),
            is_label,
        })
    }

    fn step(&self, from: &str, to: &str) -> Step {
        let sql = |from, to| format!("{} {from} {} {to}", self.before, self.between);
        Step {
            sql: sql(from, to),
            reverse_sql: sql(to, from),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Rename {
    at: Checkpoint,
    /// `None` while its transaction is being replayed.
    committed_at: Option<PgTime>,
    parts: Parts,
    /// The session state in which its [`Step`]s run, so that they have no more privileges than the original rename.
    pub context: Context,
    /// The rights of the stand-in that ran the rename, if one did.
    pub setup: Option<Setup>,
}

impl Rename {
    #[must_use]
    pub fn is_of_schema(&self) -> bool {
        words(&self.parts.before, 2) == ["ALTER", "SCHEMA"]
    }

    /// Returns the step that gives the object its old name back.
    #[must_use]
    pub fn undo(&self) -> Step {
        self.parts.step(&self.parts.new, &self.parts.old)
    }

    /// Returns the step that frees the old name if a newer object has it.
    #[must_use]
    pub fn move_aside(&self) -> Step {
        let name = format!("pgcapture_aside_{}_{}", self.at.lsn.0, self.at.seq);
        let quote = if self.parts.is_label { "'" } else { "" };
        self.parts
            .step(&self.parts.old, &format!("{quote}{name}{quote}"))
    }
}

#[derive(Debug, Default)]
pub struct Renames(VecDeque<Rename>);

impl Renames {
    /// Remembers a replayed statement if it is a rename.
    pub fn record(&mut self, at: Checkpoint, sql: &str, context: &Context, setup: Option<&Setup>) {
        let Some(parts) = Parts::parse(sql) else {
            return;
        };
        if self.0.len() == RENAMES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Rename {
            at,
            committed_at: None,
            parts,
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

    /// Returns the renames that other transactions have committed since `time`, the latest first.
    pub fn committed_since(&self, time: PgTime) -> impl Iterator<Item = &Rename> {
        let renames = self.0.iter().rev();
        renames.filter(move |it| it.committed_at >= Some(time))
    }
}

/// Returns the tokens without spaces, comments and semicolons. A quoted token stays whole even if it has a doubled quote.
fn significant_words(sql: &str) -> Vec<String> {
    let (mut words, mut previous) = (Vec::<String>::new(), Kind::Space);
    for token in Tokens(sql) {
        let is_quoted = token.kind == Kind::Quoted && previous == Kind::Quoted;
        match words.last_mut().filter(|_| is_quoted) {
            Some(word) => word.push_str(token.text),
            None if token.kind == Kind::Space || token.text == ";" => {}
            None => words.push(token.text.to_owned()),
        }
        previous = token.kind;
    }
    words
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
            (
                "ALTER TYPE a RENAME VALUE 'it''s' TO'y'",
                Some("ALTER TYPE a RENAME VALUE 'y' TO 'it''s'"),
            ),
            (
                r#"ALTER SCHEMA "a""b" RENAME TO c"#,
                Some(r#"ALTER SCHEMA c RENAME TO "a""b""#),
            ),
            ("ALTER TYPE a RENAME ATTRIBUTE x TO y", None),
            ("ALTER TABLE a RENAME TO b", None),
        ] {
            let step = Parts::parse(sql).map(|it| it.step(&it.new, &it.old).sql);
            assert_eq!(step.as_deref(), undo, "{sql}");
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
