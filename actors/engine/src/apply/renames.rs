//! Remembers replayed renames that can overtake another transaction's DDL.
//!
//! PostgreSQL does not lock a type, enum label, routine, sequence or schema against a rename when a statement only
//! names it. If the rename commits first, that statement reaches a replica with a name that no longer
//! exists, or that belongs to another object. The applier then undoes the latest renames for the duration of the statement.

use std::collections::VecDeque;

use serde_json::Value;

use super::{
    ddl::{Context, Kind, Tokens, words},
    effects::Effects,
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

/// A name from before a rename, without its quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum OldName {
    Object(String),
    Label(String),
}

#[derive(Clone, Debug)]
pub struct Rename {
    at: Checkpoint,
    /// `None` while its transaction is being replayed.
    committed_at: Option<PgTime>,
    pub sql: String,
    pub undo_sql: String,
    old_name: OldName,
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

    /// Returns whether a statement may have used the old name.
    fn concerns(&self, sql: &str, effects: &Effects) -> bool {
        match &self.old_name {
            OldName::Label(label) => {
                Tokens(sql).any(|it| it.kind == Kind::Quoted && has_word(it.text, label))
            }
            OldName::Object(name) => {
                let used = effects.uses.iter().filter_map(Value::as_array).flatten();
                let used = used.filter_map(|it| it.get("object_names")?.as_array());
                let touched = effects
                    .objects
                    .iter()
                    .flat_map(|it| [it.schema.as_str(), &it.name]);
                let mut names = used.flatten().filter_map(Value::as_str).chain(touched);
                names.any(|it| has_word(it, name))
            }
        }
    }
}

#[derive(Debug, Default)]
pub struct Renames(VecDeque<Rename>);

impl Renames {
    /// Remembers a replayed statement if it is a rename.
    pub fn record(&mut self, at: Checkpoint, sql: &str, context: &Context, setup: Option<&Setup>) {
        let Some((undo_sql, old_name)) = reverse(sql) else {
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
            old_name,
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

    /// Returns how many of the latest renames must be undone before a statement is tried, because it certainly ran before them and
    /// may have used an old name. The statement could otherwise succeed on another object that has this name now.
    #[must_use]
    pub fn count_to_undo(&self, sql: &str, effects: &Effects) -> usize {
        let ended = effects.ended.into_iter();
        let later = ended.flat_map(|ended| self.committed_since(PgTime(ended)));
        let concerned = later
            .enumerate()
            .filter(|(_, it)| it.concerns(sql, effects));
        concerned.last().map_or(0, |(index, _)| index + 1)
    }
}

/// Returns whether `word` occurs in `text`, and not only inside a longer word.
fn has_word(text: &str, word: &str) -> bool {
    let is_in_word = |it: char| it.is_alphanumeric() || it == '_';
    let mut places = text.match_indices(word);
    places.any(|(start, _)| {
        let (before, rest) = text.split_at(start);
        !before.ends_with(is_in_word) && !rest.split_at(word.len()).1.starts_with(is_in_word)
    })
}

/// Returns the statement that reverses `ALTER … name [(arguments)] RENAME TO new` or `ALTER TYPE … RENAME VALUE old TO new`, and the old name.
fn reverse(sql: &str) -> Option<(String, OldName)> {
    let tokens = Tokens(sql).filter(|it| it.kind != Kind::Space && it.text != ";");
    let mut words = Vec::from_iter(tokens.map(|it| it.text));
    let is = |word: &str, keyword| word.eq_ignore_ascii_case(keyword);
    let [alter, object, middle @ .., to, _] = words.as_slice() else {
        return None;
    };
    if !is(alter, "ALTER") || !is(to, "TO") || !OBJECTS.iter().any(|it| is(object, it)) {
        return None;
    }
    let (place, old_name) = match middle {
        [.., rename, value, label] if is(rename, "RENAME") && is(value, "VALUE") => (
            middle.len() - 1,
            OldName::Label(label.trim_matches('\'').to_owned()),
        ),
        [name @ .., rename] if is(rename, "RENAME") => {
            let (place, name) = name
                .iter()
                .take_while(|it| **it != "(")
                .enumerate()
                .last()?;
            let name = match name.starts_with('"') {
                true => name.trim_matches('"').to_owned(),
                false => name.to_ascii_lowercase(),
            };
            (place, OldName::Object(name))
        }
        _ => return None,
    };
    let new = words.len() - 1;
    words.swap(place + 2, new);
    Some((words.join(" "), old_name))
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
                "ALTER TYPE a RENAME VALUE 'x' TO 'y'",
                Some("ALTER TYPE a RENAME VALUE 'y' TO 'x'"),
            ),
            ("ALTER TYPE a RENAME ATTRIBUTE x TO y", None),
            ("ALTER TABLE a RENAME TO b", None),
        ] {
            assert_eq!(reverse(sql).map(|it| it.0).as_deref(), undo, "{sql}");
        }
    }

    #[test]
    fn a_statement_needs_the_renames_undone_back_to_the_earliest_whose_old_name_it_used() {
        let mut renames = Renames::default();
        for (time, sql) in [
            (1, "ALTER TYPE Mood RENAME TO feeling"),
            (2, "ALTER TYPE size RENAME VALUE 's' TO 'small'"),
            (3, r#"ALTER SCHEMA "Sales" RENAME TO shop"#),
        ] {
            renames.record(Checkpoint::default(), sql, &Context::default(), None);
            renames.end_transaction(PgTime(time));
        }
        let count = |sql, used: &str, ended| {
            let effects = Effects {
                uses: Some(serde_json::json!([{ "object_names": [used] }])),
                ended,
                ..Effects::default()
            };
            renames.count_to_undo(sql, &effects)
        };
        assert_eq!(count("", "public.mood[]", Some(0)), 3);
        assert_eq!(count("DEFAULT '{s,m}'", "public.mood", Some(2)), 2);
        assert_eq!(count("", r#""Sales".kind"#, Some(0)), 1);
        assert_eq!(count("ADD mood s DEFAULT 'xs'", "public.moods", Some(0)), 0);
        assert_eq!(count("", "public.mood", None), 0);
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
