//! Reads and rewrites the statements of a `pg_restore` script.
//!
//! The script is tokenized, because a name, a literal or a function body can contain text that looks like a statement.

use crate::apply::ddl::{Kind, Tokens, split, upper_tokens};

/// Splits a text into its leading comments and its statement.
fn split_heading(text: &str) -> (&str, &str) {
    let comments = Tokens(text).take_while(|token| token.kind == Kind::Space);
    text.split_at(comments.map(|it| it.text.len()).sum())
}

/// Splits a text after its first name, which may be quoted and qualified.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    let name = Tokens(text).take_while(|token| token.kind != Kind::Space);
    text.split_at(name.map(|it| it.text.len()).sum())
}

/// Replaces each statement for which `replacement` returns a text. Keeps the comments before it.
pub(super) fn rewritten(script: &str, replacement: impl Fn(&str) -> Option<String>) -> String {
    let texts = split(script).into_iter().map(|text| {
        let (heading, statement) = split_heading(text);
        [
            heading,
            replacement(statement).as_deref().unwrap_or(statement),
        ]
        .concat()
    });
    Vec::from_iter(texts).join(";")
}

/// Returns the name that an identifier of `pg_dump` stands for.
pub(super) fn unquoted(identifier: &str) -> String {
    let inner = identifier
        .strip_prefix('"')
        .and_then(|it| it.strip_suffix('"'));
    inner.unwrap_or(identifier).replace("\"\"", "\"")
}

/// The parts of `ALTER TABLE … ADD CONSTRAINT`, as written in SQL.
pub(super) struct AddedConstraint<'a> {
    pub(super) table: &'a str,
    pub(super) name: &'a str,
    /// The rest of the statement.
    pub(super) definition: &'a str,
}

impl<'a> AddedConstraint<'a> {
    pub(super) fn parse(statement: &'a str) -> Option<Self> {
        let rest = statement.strip_prefix("ALTER TABLE ")?;
        let (table, rest) = split_name(rest.strip_prefix("ONLY ").unwrap_or(rest));
        let (name, definition) = split_name(rest.trim_start().strip_prefix("ADD CONSTRAINT ")?);
        Some(Self {
            table,
            name,
            definition,
        })
    }
}

/// Returns whether SQL that PostgreSQL has printed may look up a comparison operator without its schema.
#[must_use]
pub fn has_implicit_operator(sql: &str) -> bool {
    let tokens = Tokens(sql).filter(|token| token.kind != Kind::Space);
    let tokens = Vec::from_iter(tokens.map(|token| token.text));
    let has_join = tokens.contains(&"JOIN");
    tokens.windows(2).any(|pair| match pair {
        ["NULLIF", _] | ["DISTINCT", "FROM"] | ["ROW", "("] | [")", "IN"] => true,
        ["CASE", next] => *next != "WHEN",
        ["USING", "("] | ["NATURAL", _] => has_join,
        _ => false,
    })
}

/// Removes the schema from the operator of each row comparison. PostgreSQL prints only the first column's operator, and
/// cannot parse the result if another column's operator is in another schema.
#[must_use]
pub fn with_bare_row_operators(sql: &str) -> String {
    let tokens = Vec::from_iter(Tokens(sql).map(|token| token.text));
    let (mut rewritten, mut rest) = (String::with_capacity(sql.len()), tokens.as_slice());
    while let [token, after @ ..] = rest {
        if let ["OPERATOR", "(", qualified @ ..] = rest
            && let Some(end) = qualified.iter().position(|it| *it == ")")
            && let (name, [")", " ", "ROW", "(", ..]) = qualified.split_at(end)
            && let Some(operator) = name.rsplit(|it| *it == ".").next()
        {
            rewritten.extend(operator.iter().copied());
            rest = qualified.get(end + 1..).unwrap_or_default();
        } else {
            rewritten.push_str(token);
            rest = after;
        }
    }
    rewritten
}

/// Rewrites a script to use the default tablespace instead of the tablespaces in `missing`.
#[must_use]
pub fn without_tablespaces(script: &str, missing: &[String]) -> String {
    const SET: &str = "SET default_tablespace = ";
    rewritten(script, |statement| {
        let name = unquoted(statement.strip_prefix(SET)?);
        missing.contains(&name).then(|| format!("{SET}''"))
    })
}

/// Removes the column option `pg_attver`. Minor versions from 15.20 on keep internal state in it, which a `pg_dump` of an earlier
/// minor version prints. The value means nothing on another server, and an earlier one rejects it.
#[must_use]
pub fn without_column_versions(script: &str) -> String {
    rewritten(script, |statement| {
        // A name can contain these words too, but the options cannot.
        let (start, options) = statement.strip_suffix(')')?.rsplit_once(" SET (")?;
        let is_column = ["ALTER TABLE ONLY ", "ALTER FOREIGN TABLE ONLY "]
            .iter()
            .any(|it| start.starts_with(it))
            && upper_tokens(start)
                .iter()
                .rev()
                .nth(1)
                .is_some_and(|it| it == "COLUMN");
        let kept = Vec::from_iter(
            options
                .split(", ")
                .filter(|it| !it.starts_with("pg_attver=")),
        );
        is_column.then(|| match kept.is_empty() {
            true => String::new(),
            false => format!("{start} SET ({})", kept.join(", ")),
        })
    })
}

/// Rewrites a script to accept the schemas in `optional` if they exist.
#[must_use]
pub fn with_optional_schemas(script: &str, optional: &[String]) -> String {
    rewritten(script, |statement| {
        let name = statement.strip_prefix("CREATE SCHEMA ")?;
        optional
            .contains(&unquoted(name))
            .then(|| format!("CREATE SCHEMA IF NOT EXISTS {name}"))
    })
}

/// Returns the table and the name of each constraint that a script adds under a name that PostgreSQL 18
/// may have generated for a `NOT NULL`. The table is as written in SQL.
#[must_use]
pub fn not_null_lookalikes(script: &str) -> Vec<(&str, String)> {
    let statements = split(script).into_iter().map(|it| split_heading(it).1);
    let added = statements.filter_map(AddedConstraint::parse);
    let found = added.filter(|it| it.name.contains("_not_null"));
    found.map(|it| (it.table, unquoted(it.name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_version_is_removed_from_a_columns_options() {
        let column = r#"ALTER TABLE ONLY "s"."t" ALTER COLUMN "a SET (""#;
        let default = format!("{column} SET DEFAULT f(' SET (pg_attver=1')");
        let script = format!(
            "{column} SET (pg_attver=7);\n{column} SET (pg_attver=7, n_distinct=5);\n{default};"
        );
        let expected = format!(";\n{column} SET (n_distinct=5);\n{default};");
        assert_eq!(without_column_versions(&script), expected);
    }

    #[test]
    fn constraints_named_like_a_not_null_are_found() {
        let add = |table: &str, name: &str| {
            format!(
                "\n-- Name: x; Type: y\nALTER TABLE {table}\n    ADD CONSTRAINT {name} CHECK (true);\n"
            )
        };
        let script = [
            add(r#"ONLY "s"."t""#, r#""t_pkey""#),
            add(r#""s"."t""#, r#""t_a_not_null""#),
            format!("COMMENT ON SCHEMA s IS '{}';", add("u", r#""u_not_null""#)),
            add("ONLY \"s\".\"a\nb\"", "\"a\nb_\"\" _not_null\""),
        ];
        let expected = [
            (r#""s"."t""#, "t_a_not_null"),
            ("\"s\".\"a\nb\"", "a\nb_\" _not_null"),
        ];
        let expected = expected.map(|(table, name)| (table, name.to_owned()));
        assert_eq!(not_null_lookalikes(&script.concat()), expected);
    }

    #[test]
    fn a_missing_tablespace_is_replaced_only_in_the_scripts_own_statements() {
        let set = |name: &str| format!("\nSET default_tablespace = {name};\n");
        let kept = format!(
            "CREATE FUNCTION f() AS $$BEGIN{0}END$$; COMMENT ON SCHEMA s IS '{0}';{1}",
            set("fast"),
            set("\"slow\"")
        );
        let script = [kept.clone(), set("fast"), set("\"fast\"")].concat();
        let expected = [kept, set("''"), set("''")].concat();
        assert_eq!(without_tablespaces(&script, &["fast".to_owned()]), expected);
    }

    #[test]
    fn only_some_constructs_look_up_an_operator_without_its_schema() {
        for sql in [
            "a IS DISTINCT FROM b",
            "NULLIF(a, b)",
            "ROW(a, b) < ROW(c, d)",
            "(a, b) IN (TABLE t)",
            "CASE a WHEN b THEN 1 END",
            "t JOIN u USING (a)",
        ] {
            assert!(has_implicit_operator(sql), "{sql}");
        }
        for sql in [
            "CASE WHEN a THEN 1 END",
            "CREATE POLICY p ON t USING (a)",
            "SELECT 'NULLIF(a, b)'",
        ] {
            assert!(!has_implicit_operator(sql), "{sql}");
        }
    }

    #[test]
    fn only_the_operators_of_row_comparisons_lose_their_schemas() {
        let printed = r#"ROW(a, b) OPERATOR("my"".app".<=) ROW('x', 1) AND a OPERATOR(app.<) 'OPERATOR(app.<) ROW('"#;
        let expected = "ROW(a, b) <= ROW('x', 1) AND a OPERATOR(app.<) 'OPERATOR(app.<) ROW('";
        assert_eq!(with_bare_row_operators(printed), expected);
    }
}
