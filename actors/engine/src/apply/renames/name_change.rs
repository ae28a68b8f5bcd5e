//! Parses statements that rename an object or move it to another schema, and builds the statements that undo them.

use serde::{Deserialize, Serialize};

use crate::{
    apply::ddl::{Kind, Tokens, identifier, words},
    tables::coverage::quote_ident,
};

/// The first words of the object types that can be renamed or moved while another transaction names them.
const OBJECTS: [&str; 16] = [
    "AGGREGATE",
    "COLLATION",
    "DOMAIN",
    "FOREIGN",
    "FUNCTION",
    "INDEX",
    "MATERIALIZED",
    "PROCEDURE",
    "ROUTINE",
    "SCHEMA",
    "SEQUENCE",
    "SERVER",
    "TABLE",
    "TEXT",
    "TYPE",
    "VIEW",
];

/// A temporary change of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub sql: String,
    pub reverse_sql: String,
}

/// The text of a rename or a move, split at the old and the new name. For a move, these are the names of schemas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NameChange {
    before: String,
    old: String,
    between: String,
    new: String,
    is_label: bool,
    #[serde(default)]
    moved: Option<Move>,
    /// The statement, if the replica has omitted it because it lacks the object.
    #[serde(default)]
    pub(super) omitted: Option<String>,
}

impl NameChange {
    /// Parses `ALTER … old [(arguments)] RENAME TO new` and `ALTER TYPE … RENAME VALUE old TO new`.
    #[must_use]
    pub fn of_rename(sql: &str) -> Option<Self> {
        let words = alter_words(sql)?;
        let [_, _, middle @ .., to, _] = words.as_slice() else {
            return None;
        };
        if !is(to, "TO") {
            return None;
        }
        let (name_length, is_label) = match middle {
            [.., rename, value, _] if is(rename, "RENAME") && is(value, "VALUE") => {
                (middle.len(), true)
            }
            // The guard excludes a column or a constraint that is named `rename`.
            [name @ .., rename]
                if is(rename, "RENAME") && !name.iter().any(|it| is(it, "RENAME")) =>
            {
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
            moved: None,
            omitted: None,
        })
    }

    /// Parses a rename or a move that the replica has omitted. A missing schema needs no record, because no object is in it.
    #[must_use]
    pub fn of_omitted(sql: &str) -> Option<Self> {
        let words = alter_words(sql)?;
        // Only the old name matters, so a move is parsed as a rename.
        let change = match words.as_slice() {
            [subject @ .., set, schema, target] if is(set, "SET") && is(schema, "SCHEMA") => {
                Self::of_rename(&format!("{} RENAME TO {target}", subject.join(" ")))
            }
            _ => Self::of_rename(sql),
        };
        Some(Self {
            omitted: Some(words.join(" ")),
            ..change.filter(|it| !it.is_of_schema())?
        })
    }

    pub(super) fn is_of_schema(&self) -> bool {
        words(&self.before, 2) == ["ALTER", "SCHEMA"]
    }

    pub(super) fn moves_table(&self) -> bool {
        self.moved.is_some() && self.is_of_table()
    }

    pub(super) fn is_of_table(&self) -> bool {
        words(&self.before, 2) == ["ALTER", "TABLE"]
    }

    /// Returns the parts of the object's former qualified name that are known, as written in SQL.
    pub(super) fn former_parts(&self) -> impl Iterator<Item = &str> {
        let name = self.moved.as_ref().map(|it| it.name.as_str());
        name.into_iter().chain([self.old.as_str()])
    }

    /// Returns the object's unqualified names before and after the change, as written in SQL.
    pub(super) fn names(&self) -> (&str, &str) {
        match &self.moved {
            Some(moved) => (&moved.name, &moved.name),
            None => (&self.old, &self.new),
        }
    }

    pub(super) fn undo(&self) -> Step {
        self.step(&self.new, &self.old)
    }

    /// Returns the step that renames another object, which has taken the old name, to `aside`.
    pub(super) fn make_room(&self, aside: &str) -> Step {
        let Some(Move {
            name, arguments, ..
        }) = &self.moved
        else {
            let quote = if self.is_label { "'" } else { "" };
            return self.step(&self.old, &format!("{quote}{aside}{quote}"));
        };
        let sql = |from, to| {
            format!(
                "{} {}.{from}{arguments} RENAME TO {to}",
                self.before, self.old
            )
        };
        Step {
            sql: sql(name.as_str(), aside),
            reverse_sql: sql(aside, name),
        }
    }

    fn step(&self, from: &str, to: &str) -> Step {
        let sql = |from, to| match &self.moved {
            Some(Move {
                name, arguments, ..
            }) => format!(
                "{} {from}.{name}{arguments} {} {to}",
                self.before, self.between
            ),
            None => format!("{} {from} {} {to}", self.before, self.between),
        };
        Step {
            sql: sql(from, to),
            reverse_sql: sql(to, from),
        }
    }
}

/// A statement `ALTER … name [(arguments)] SET SCHEMA target`. Its text need not say which schema the object leaves.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Move {
    /// For example, `ALTER TYPE`.
    command: String,
    /// Unqualified, as written in SQL.
    name: String,
    arguments: String,
    target: String,
}

impl Move {
    #[must_use]
    pub fn parse(sql: &str) -> Option<Self> {
        let words = alter_words(sql)?;
        let [subject @ .., set, schema, target] = words.as_slice() else {
            return None;
        };
        if !is(set, "SET") || !is(schema, "SCHEMA") {
            return None;
        }
        let name_end = subject.iter().take_while(|it| *it != "(").count();
        let (head, arguments) = subject.split_at_checked(name_end)?;
        let (name, mut command) = head.split_last()?;
        while let [rest @ .., _, dot] = command
            && dot == "."
        {
            command = rest;
        }
        Some(Self {
            command: command.join(" "),
            name: name.clone(),
            arguments: arguments.join(" "),
            target: target.clone(),
        })
    }

    /// Returns the object's name in the catalog.
    #[must_use]
    pub fn object_name(&self) -> String {
        identifier(&self.name)
    }

    /// Returns the change, given the schema of each object with that name before and after the statement. Returns `None` if no
    /// object has moved.
    #[must_use]
    pub fn into_change(self, before: &[String], after: &[String]) -> Option<NameChange> {
        let count = |schemas: &[String], schema| schemas.iter().filter(|it| *it == schema).count();
        let origin = before
            .iter()
            .find(|it| count(after, *it) < count(before, *it))?;
        Some(NameChange {
            before: self.command.clone(),
            old: quote_ident(origin),
            between: "SET SCHEMA".to_owned(),
            new: self.target.clone(),
            is_label: false,
            moved: Some(self),
            omitted: None,
        })
    }
}

fn is(word: &str, keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword)
}

/// Returns the words of an `ALTER` statement for one of [`OBJECTS`].
fn alter_words(sql: &str) -> Option<Vec<String>> {
    let mut words = significant_words(sql);
    // An undo must fail if the object is gone. Its reversal would otherwise rename a newer object.
    let is_optional = |pair: &[String]| matches!(pair, [a, b] if is(a, "IF") && is(b, "EXISTS"));
    if let Some(index) = words.windows(2).position(is_optional) {
        words.drain(index..index + 2);
    }
    let [alter, object, ..] = words.as_slice() else {
        return None;
    };
    if !is(alter, "ALTER") || !OBJECTS.iter().any(|it| is(object, it)) {
        return None;
    }
    // `name *` means the table with its children, but `(*)` is an aggregate's argument list.
    if !is(object, "AGGREGATE") {
        words.retain(|it| it != "*");
    }
    Some(words)
}

/// Returns the tokens without spaces, comments and semicolons. A quoted token stays whole even if it has a doubled quote.
pub(super) fn significant_words(sql: &str) -> Vec<String> {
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
                Some("ALTER SEQUENCE b RENAME TO a"),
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
            (
                "ALTER TABLE ONLY a RENAME TO b",
                Some("ALTER TABLE ONLY b RENAME TO a"),
            ),
            ("ALTER TABLE a RENAME COLUMN rename TO b", None),
            (
                "ALTER INDEX a RENAME TO b",
                Some("ALTER INDEX b RENAME TO a"),
            ),
            ("ALTER TRIGGER a ON t RENAME TO b", None),
        ] {
            let step = NameChange::of_rename(sql).map(|it| it.undo().sql);
            assert_eq!(step.as_deref(), undo, "{sql}");
        }
    }

    #[test]
    fn a_move_is_undone_into_the_schema_that_has_lost_an_object() {
        let schemas = |names: &str| Vec::from_iter(names.split(' ').map(str::to_owned));
        let change = |sql, after| Move::parse(sql)?.into_change(&schemas("a B B"), &schemas(after));
        let moved = change("ALTER FUNCTION db.\"B\".F(int) SET SCHEMA c", "a B c").unwrap();
        assert_eq!(
            moved.undo().sql,
            "ALTER FUNCTION c.F( int ) SET SCHEMA \"B\""
        );
        assert_eq!(
            moved.make_room("x").reverse_sql,
            "ALTER FUNCTION \"B\".x( int ) RENAME TO F"
        );
        assert_eq!(moved.names(), ("F", "F"));
        let moved = change("ALTER TABLE IF EXISTS t * SET SCHEMA c", "c B B").unwrap();
        assert_eq!(moved.undo().sql, "ALTER TABLE c.t SET SCHEMA \"a\"");
        assert!(moved.moves_table());
        // This sets the routine's search path.
        assert!(change("ALTER FUNCTION f() SET SCHEMA 'c'", "a B B").is_none());
        assert!(Move::parse("ALTER TABLE t SET TABLESPACE c").is_none());
    }
}
