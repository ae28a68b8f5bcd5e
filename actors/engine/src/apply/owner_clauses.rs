//! Finds and rewrites the roles that a statement names in `OWNER TO` and `AUTHORIZATION` clauses.

use std::ops::Range;

use super::ddl::{Kind, Token, Tokens, identifier, split, words};
use crate::tables::coverage::quote_ident;

/// A role that becomes an owner.
struct Clause {
    /// The text to replace: the role's name, preceded by `AUTHORIZATION` if the name is also the new schema's.
    span: Range<usize>,
    /// `None` for the current role.
    role: Option<String>,
    names_schema: bool,
}

/// Returns the kind and byte range of each token other than whitespace. A quoted name is one token.
fn tokens(statement: &str) -> Vec<(Kind, Range<usize>)> {
    let (mut found, mut end) = (Vec::<(Kind, Range<usize>)>::new(), 0);
    for Token { kind, text } in Tokens(statement) {
        let start = end;
        end += text.len();
        match found.last_mut() {
            // A doubled quote splits a quoted name into adjacent tokens, so merge them.
            Some((Kind::Quoted, last)) if last.end == start && text.starts_with('"') => {
                last.end = end;
            }
            _ if kind == Kind::Space => {}
            _ => found.push((kind, start..end)),
        }
    }
    found
}

fn role_name(token: &str) -> Option<String> {
    let is_current = ["current_user", "current_role", "session_user"]
        .iter()
        .any(|it| token.eq_ignore_ascii_case(it));
    (!is_current).then(|| identifier(token))
}

fn clauses(statement: &str) -> Vec<Clause> {
    let words = words(statement, usize::MAX);
    let is_schema =
        matches!(words.as_slice(), [verb, kind, ..] if verb == "CREATE" && kind == "SCHEMA");
    // In `RENAME owner TO x`, `owner` is a column name.
    let may_give =
        words.first().is_some_and(|it| it == "ALTER") && !words.iter().any(|it| it == "RENAME");
    let text = |span: &Range<usize>| statement.get(span.clone()).unwrap_or_default();
    let is = |span: &Range<usize>, word: &str| text(span).eq_ignore_ascii_case(word);
    let tokens = tokens(statement);
    let found = tokens.windows(3).filter_map(|window| {
        let [(_, earlier), (_, before), (Kind::Word | Kind::Quoted, name)] = window else {
            return None;
        };
        let is_authorized = is_schema && is(before, "authorization");
        let names_schema = is_authorized && (is(earlier, "schema") || is(earlier, "exists"));
        (is_authorized || may_give && is(earlier, "owner") && is(before, "to")).then(|| Clause {
            span: if names_schema {
                before.start
            } else {
                name.start
            }..name.end,
            role: role_name(text(name)),
            names_schema,
        })
    });
    found.collect()
}

/// Returns the roles that the statements in `sql` name as new owners, except for keywords such as `CURRENT_USER`.
#[must_use]
pub fn named_owners(sql: &str) -> Vec<String> {
    let clauses = split(sql).into_iter().flat_map(clauses);
    clauses.filter_map(|it| it.role).collect()
}

/// Replaces each new owner in the statements of `sql` with the SQL that `replacement` returns for its name. `author` is
/// the role that ran the statements.
pub fn replace_owners(sql: &str, author: &str, replacement: impl Fn(&str) -> String) -> String {
    let statements = split(sql).into_iter().map(|statement| {
        let mut rewritten = statement.to_owned();
        for clause in clauses(statement).into_iter().rev() {
            let role = clause.role.as_deref().unwrap_or(author);
            let text = match clause.names_schema {
                true => format!("{} AUTHORIZATION {}", quote_ident(role), replacement(role)),
                false => replacement(role),
            };
            // A quoted name needs no whitespace around it, but its replacement may.
            rewritten.replace_range(clause.span, &format!(" {text} "));
        }
        rewritten
    });
    Vec::from_iter(statements).join(";")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(sql: &str) -> String {
        let sql = replace_owners(sql, "me", |role| format!("<{role}>"));
        Vec::from_iter(sql.split_whitespace()).join(" ")
    }

    #[test]
    fn every_form_of_a_new_owner_is_replaced() {
        for (sql, expected) in [
            (
                "alter table t owner/**/to App, ADD v int",
                "alter table t owner/**/to <app> , ADD v int",
            ),
            (
                r#"ALTER TYPE e OWNER TO"A""b"; ALTER TYPE f OWNER TO current_role"#,
                r#"ALTER TYPE e OWNER TO <A"b> ; ALTER TYPE f OWNER TO <me>"#,
            ),
            (
                r#"CREATE SCHEMA s AUTHORIZATION "current_user" CREATE TABLE t ()"#,
                "CREATE SCHEMA s AUTHORIZATION <current_user> CREATE TABLE t ()",
            ),
            (
                "CREATE SCHEMA AUTHORIZATION a",
                r#"CREATE SCHEMA "a" AUTHORIZATION <a>"#,
            ),
            (
                "CREATE SCHEMA IF NOT EXISTS AUTHORIZATION CURRENT_USER",
                r#"CREATE SCHEMA IF NOT EXISTS "me" AUTHORIZATION <me>"#,
            ),
        ] {
            assert_eq!(rewritten(sql), expected);
        }
    }

    #[test]
    fn other_uses_of_the_keywords_are_unchanged() {
        for sql in [
            "ALTER TABLE t RENAME owner TO keeper",
            "GRANT SELECT ON owner TO reader",
            "COMMENT ON TABLE t IS 'OWNER TO a'",
        ] {
            assert_eq!(rewritten(sql), sql);
            assert_eq!(named_owners(sql), [""; 0]);
        }
    }

    #[test]
    fn a_long_name_is_truncated_as_postgres_does() {
        let sql = format!("ALTER TABLE t OWNER TO {}", "é".repeat(40));
        assert_eq!(named_owners(&sql), ["é".repeat(31)]);
    }
}
