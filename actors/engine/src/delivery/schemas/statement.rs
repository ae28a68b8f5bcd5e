//! Recognizes the statements that change which rows a table's name stands for, its key, a column's name or an enum's label.

use std::collections::BTreeSet;

use pgcapture_proto::pgcapture::{Relation, TableSchema};

use crate::{
    apply::{
        ddl::{Kind, Token, Tokens},
        identifier::identifier,
    },
    dump::TableName,
};

/// Maximum number of former names that a session remembers. At this limit it forgets all of them.
const NAMES_MAX: usize = 50_000;

/// Enough tokens to reach the last name of a recognized statement, even if its names consist of quotes.
const TOKENS_MAX: usize = 300;

/// PostgreSQL lets these statements rename a column of any relation, including a table.
const COLUMN_RENAMERS: [&[&str]; 4] = [
    &["alter", "view"],
    &["alter", "materialized", "view"],
    &["alter", "foreign", "table"],
    &["alter", "type"],
];

/// What a statement does to tables. A `schema` in a [`Relation`] is empty if the statement omits it.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Statement {
    #[default]
    Other,
    Create,
    /// The dropped names, which can include indexes and other dependent objects.
    Drop(Vec<TableName>),
    Rename {
        from: Relation,
        to: Relation,
    },
    RenameColumn {
        from: String,
        to: String,
    },
    RenameSchema {
        from: String,
        to: String,
    },
    /// Renames a label of an enum.
    RenameLabel {
        from: String,
        to: String,
    },
    /// Adds a primary key, or makes an index the replica identity.
    SetKey,
    Detach {
        parent: Relation,
    },
    /// `ALTER COLUMN … TYPE … USING`, which can change values even if the type stays the same.
    Convert,
}

impl Statement {
    /// `dropped` has the parts of each name that the statement dropped.
    pub(crate) fn parse(query: &str, dropped: Vec<Vec<String>>) -> Self {
        let is_needed =
            |it: &Token<'_>| it.kind != Kind::Space && !matches!(it.text, "(" | ")" | "*");
        let tokens: Vec<_> = Tokens(query).filter(is_needed).take(TOKENS_MAX).collect();
        let mut rest = tokens.as_slice();
        if skip(&mut rest, &["create"]) {
            Self::Create
        } else if skip(&mut rest, &["drop", "table"]) || skip(&mut rest, &["drop", "schema"]) {
            let names = dropped.into_iter().filter_map(|parts| {
                let [schema, table]: [String; 2] = parts.try_into().ok()?;
                Some(TableName { schema, table })
            });
            Self::Drop(names.collect())
        } else if skip(&mut rest, &["alter", "table"]) {
            let converts = || has_conversion(query).then_some(Self::Convert);
            let sets_key = || sets_key(query).then_some(Self::SetKey);
            let found = alter_table(rest).or_else(converts).or_else(sets_key);
            found.unwrap_or_default()
        } else if skip(&mut rest, &["alter", "schema"]) {
            rename_schema(rest).unwrap_or_default()
        } else if skip(&mut rest, &["alter", "index"]) {
            // `ALTER INDEX … RENAME TO` also works on a table.
            alter_table(rest).unwrap_or_default()
        } else if let Some(found) = rename_label(rest) {
            found
        } else if COLUMN_RENAMERS.iter().any(|it| skip(&mut rest, it)) {
            let is_column = |it: &Self| matches!(it, Self::RenameColumn { .. });
            alter_table(rest).filter(is_column).unwrap_or_default()
        } else {
            Self::Other
        }
    }
}

/// Removes `words` from the start of `rest`, and returns whether they were there.
fn skip(rest: &mut &[Token<'_>], words: &[&str]) -> bool {
    let is_word = |(token, word): (&Token<'_>, &&str)| token.text.eq_ignore_ascii_case(word);
    match rest.split_at_checked(words.len()) {
        Some((start, after)) if start.iter().zip(words).all(is_word) => {
            *rest = after;
            true
        }
        Some(_) | None => false,
    }
}

fn rename_schema(mut rest: &[Token<'_>]) -> Option<Statement> {
    let from = identifier(&mut rest)?;
    let to = skip(&mut rest, &["rename", "to"]).then(|| identifier(&mut rest))??;
    Some(Statement::RenameSchema { from, to })
}

fn rename_label(mut rest: &[Token<'_>]) -> Option<Statement> {
    let rest = &mut rest;
    skip(rest, &["alter", "type"]).then(|| identifier(rest))??;
    while skip(rest, &["."]) {
        identifier(rest)?;
    }
    let from = skip(rest, &["rename", "value"]).then(|| string(rest))??;
    let to = skip(rest, &["to"]).then(|| string(rest))??;
    Some(Statement::RenameLabel { from, to })
}

/// Removes a string constant from the start of `rest`. Backslash escapes are not decoded.
fn string(rest: &mut &[Token<'_>]) -> Option<String> {
    let mut parts = Vec::new();
    // A doubled quote ends one token and starts the next.
    while let Some(token) = rest.first().filter(|it| it.kind == Kind::Quoted) {
        let text = token.text.trim_start_matches(['e', 'E']);
        let delimiter = match text.strip_prefix('$') {
            Some(tag) => text.get(..tag.find('$')? + 2)?,
            None => "'",
        };
        parts.push(text.strip_prefix(delimiter)?.strip_suffix(delimiter)?);
        rest.split_off_first();
    }
    Some(parts.join("'"))
}

fn alter_table(mut rest: &[Token<'_>]) -> Option<Statement> {
    let rest = &mut rest;
    skip(rest, &["if", "exists"]);
    skip(rest, &["only"]);
    let (mut schema, mut table) = (String::new(), identifier(rest)?);
    while skip(rest, &["."]) {
        (schema, table) = (table, identifier(rest)?);
    }
    let from = Relation { schema, table };
    let mut to = from.clone();
    if skip(rest, &["rename", "to"]) {
        to.table = identifier(rest)?;
    } else if skip(rest, &["set", "schema"]) {
        to.schema = identifier(rest)?;
    } else if skip(rest, &["rename"]) {
        // `attribute` is not reserved, so it can also be the column's name.
        if !skip(rest, &["column"]) && !skip(&mut &**rest, &["attribute", "to"]) {
            skip(rest, &["attribute"]);
        }
        let from = identifier(rest)?;
        // `RENAME CONSTRAINT` has another name before `TO`.
        let to = skip(rest, &["to"]).then(|| identifier(rest))??;
        return Some(Statement::RenameColumn { from, to });
    } else {
        return skip(rest, &["detach", "partition"]).then_some(Statement::Detach { parent: from });
    }
    Some(Statement::Rename { from, to })
}

/// `USING` also occurs in `ADD CONSTRAINT`, which cannot be in the same action as `TYPE`.
fn has_conversion(query: &str) -> bool {
    let (mut is_altering, mut has_type) = (false, false);
    let mut words = Tokens(query).filter(|it| it.kind == Kind::Word).skip(1);
    words.any(|word| {
        let is = |keyword: &str| word.text.eq_ignore_ascii_case(keyword);
        if is("alter") {
            (is_altering, has_type) = (true, false);
        } else if is("add") && has_type {
            (is_altering, has_type) = (false, false);
        }
        has_type |= is_altering && is("type");
        has_type && is("using")
    })
}

fn sets_key(query: &str) -> bool {
    let tokens = || Tokens(query).filter(|it| it.kind != Kind::Space);
    tokens().zip(tokens().skip(1)).any(|pair| {
        let pair: [Token<'_>; 2] = pair.into();
        let mut rest = pair.as_slice();
        skip(&mut rest, &["primary", "key"]) || skip(&mut rest, &["identity", "using"])
    })
}

fn is_named(schema: &TableSchema, name: &Relation) -> bool {
    schema.table == name.table && (name.schema.is_empty() || schema.schema == name.schema)
}

/// The names that tables have lost in one session, by a drop or a rename.
#[derive(Debug, Default)]
pub(super) struct FormerNames(BTreeSet<TableName>);

impl FormerNames {
    pub(super) fn add(&mut self, name: TableName) {
        if self.0.len() >= NAMES_MAX {
            self.0.clear();
        }
        self.0.insert(name);
    }

    /// Sets the fields of `schema` that describe the statement. Returns whether any is set.
    pub(super) fn describe(&mut self, statement: &Statement, schema: &mut TableSchema) -> bool {
        match statement {
            Statement::Create => {
                schema.reuses_name = self.0.contains(&TableName {
                    schema: schema.schema.clone(),
                    table: schema.table.clone(),
                });
            }
            Statement::Rename { from, to } if is_named(schema, to) => {
                let mut former = from.clone();
                if from.table != to.table {
                    former.schema.clone_from(&schema.schema);
                }
                self.add(TableName {
                    schema: former.schema.clone(),
                    table: former.table.clone(),
                });
                schema.former_name = Some(former);
            }
            Statement::Detach { parent } => schema.lost_partition = is_named(schema, parent),
            Statement::Convert => schema.converts_rows = true,
            Statement::Other
            | Statement::Drop(_)
            | Statement::Rename { .. }
            | Statement::RenameColumn { .. }
            | Statement::RenameSchema { .. }
            | Statement::RenameLabel { .. }
            | Statement::SetKey => {}
        }
        schema.reuses_name
            || schema.former_name.is_some()
            || schema.lost_partition
            || schema.converts_rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a statement reports for the table `public.t`.
    fn described(names: &mut FormerNames, query: &str) -> Option<String> {
        let mut schema = TableSchema {
            schema: "public".to_owned(),
            table: "t".to_owned(),
            ..TableSchema::default()
        };
        let is_set = names.describe(&Statement::parse(query, Vec::new()), &mut schema);
        let former = schema
            .former_name
            .map(|it| format!("{}.{}", it.schema, it.table));
        is_set.then(|| former.unwrap_or_default())
    }

    #[test]
    fn a_rename_of_the_table_has_its_former_name() {
        for (query, expected) in [
            ("alter table Old rename to T", Some("public.old")),
            (
                "ALTER TABLE IF EXISTS ONLY (db.public.\"a\"\".B\") /* x */ RENAME TO \"t\"",
                Some("public.a\".B"),
            ),
            ("ALTER TABLE staging.t SET SCHEMA public", Some("staging.t")),
            ("ALTER TABLE t SET SCHEMA public", Some(".t")),
            ("ALTER TABLE t DETACH PARTITION low CONCURRENTLY", Some("")),
            (
                "ALTER TABLE t ADD c int, ALTER a TYPE text USING b",
                Some(""),
            ),
            (
                "ALTER TABLE t ALTER a TYPE text, ADD UNIQUE USING INDEX i",
                None,
            ),
            (
                "ALTER TABLE t ADD type int, ADD EXCLUDE USING gist (a WITH =)",
                None,
            ),
            ("ALTER TABLE t RENAME a TO t", None),
            ("ALTER TABLE t RENAME \"to\" TO t", None),
            ("ALTER TABLE parent RENAME TO other", None),
            ("ALTER TABLE t ADD a text DEFAULT 'rename to t'", None),
            ("ALTER TABLE", None),
        ] {
            let found = described(&mut FormerNames::default(), query);
            assert_eq!(found.as_deref(), expected, "{query}");
        }
    }

    #[test]
    fn every_spelling_of_a_column_rename_is_recognized() {
        for query in [
            "ALTER TABLE t RENAME attribute TO b",
            r#"ALTER TABLE U&"t" RENAME COLUMN attribute TO u&"\0062""#,
            "ALTER VIEW t RENAME attribute TO b",
            "ALTER TYPE t RENAME ATTRIBUTE attribute TO b CASCADE",
        ] {
            let (from, to) = ("attribute".to_owned(), "b".to_owned());
            let expected = Statement::RenameColumn { from, to };
            assert_eq!(Statement::parse(query, Vec::new()), expected, "{query}");
        }
    }

    #[test]
    fn a_created_table_is_reported_only_under_a_former_name() {
        let mut names = FormerNames::default();
        assert_eq!(described(&mut names, "CREATE TABLE t ()"), None);
        names.add(TableName::public("t"));
        assert!(described(&mut names, "CREATE TABLE t ()").is_some());
    }
}
