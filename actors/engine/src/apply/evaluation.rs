//! Decides whether a DDL statement can evaluate an expression, and so run code that its text does not name.
//!
//! The text cannot tell whether a statement loads a partition key, whose constant calls PostgreSQL then evaluates. The caller must
//! look for such keys in the catalog.

use super::{command_tag::tagged_statements, ddl::upper_tokens, fallback::updated_extension};

/// Kinds of objects whose definitions contain no expression.
const WITHOUT_EXPRESSIONS: [&str; 15] = [
    "ACCESS METHOD",
    "CAST",
    "COLLATION",
    "CONVERSION",
    "FOREIGN DATA WRAPPER",
    "LANGUAGE",
    "OPERATOR",
    "OPERATOR CLASS",
    "OPERATOR FAMILY",
    "SERVER",
    "TEXT SEARCH DICTIONARY",
    "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
    "USER MAPPING",
];

/// The tokens with which an `ALTER` statement defines an expression, or scans or rewrites a table.
const EVALUATING_TOKENS: [&str; 11] = [
    "(", "ADD", "ATTACH", "DEFAULT", "DETACH", "LOGGED", "METHOD", "NULL", "TYPE", "UNLOGGED",
    "VALIDATE",
];

/// Returns `true` unless the statement is of a kind that is known to evaluate nothing.
#[must_use]
pub fn may_evaluate(tag: &str, sql: &str) -> bool {
    let tokens = upper_tokens(sql);
    match tag.split_once(' ').unwrap_or((tag, "")) {
        ("COMMENT" | "DROP" | "SECURITY", _)
        | ("CREATE", "TYPE")
        | ("ALTER", "AGGREGATE" | "FUNCTION" | "PROCEDURE" | "ROUTINE") => false,
        ("ALTER", "EXTENSION") => updated_extension(tag, sql).is_some(),
        (_, kind) if WITHOUT_EXPRESSIONS.contains(&kind) => false,
        // PostgreSQL checks the constants in a body in SQL, which can call the checks of domains.
        ("CREATE", "FUNCTION" | "PROCEDURE") => {
            let is_sql = |name: &str| name.trim_matches(['\'', '"']) == "SQL";
            let has_language = tokens.iter().any(|it| it == "LANGUAGE");
            !has_language || has_parameter_default(&tokens) || tokens.iter().any(|it| is_sql(it))
        }
        ("CREATE", "FOREIGN TABLE") => {
            let clauses = [
                "CHECK",
                "DEFAULT",
                "GENERATED",
                "INHERITS",
                "LIKE",
                "PARTITION",
            ];
            tokens.iter().any(|it| clauses.contains(&it.as_str()))
        }
        // The first two tokens are the tag, which can be `ALTER TYPE`.
        ("ALTER", _) => {
            let mut actions = tokens.iter().skip(2);
            actions.any(|it| EVALUATING_TOKENS.contains(&it.as_str()))
        }
        _ => true,
    }
}

/// Like [`may_evaluate`], for a query string that the Go program's extension has recorded. `DROP OWNED` counts too, because it
/// also reaches objects that its text does not name.
#[must_use]
pub fn message_may_evaluate(sql: &str) -> bool {
    let mut statements = tagged_statements(sql).into_iter();
    statements.any(|(tag, sql)| match tag.as_str() {
        "" | "REVOKE" => false,
        "DROP OWNED" => true,
        _ => may_evaluate(&tag, sql),
    })
}

/// A default starts with `DEFAULT` or `=`. Outside parentheses, these tokens belong to a `SET` clause.
fn has_parameter_default(tokens: &[String]) -> bool {
    let mut depth = 0_usize;
    tokens.iter().any(|token| {
        match token.as_str() {
            "(" => depth += 1,
            ")" => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth > 0 && matches!(token.as_str(), "DEFAULT" | "=")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statements_without_expressions_or_scans_evaluate_nothing() {
        for (tag, rest, expected) in [
            (
                "ALTER TABLE",
                "t DISABLE TRIGGER ALL, SET TABLESPACE fast",
                false,
            ),
            ("ALTER TABLE", "t OWNER TO a, ALTER v type text", true),
            ("ALTER TABLE", "t VALIDATE CONSTRAINT c", true),
            ("ALTER TYPE", "t OWNER TO a", false),
            ("ALTER TYPE", "t ALTER ATTRIBUTE a TYPE text CASCADE", true),
            ("ALTER FUNCTION", "f(int) LEAKPROOF", false),
            (
                "CREATE FUNCTION",
                "f(int) RETURNS int LANGUAGE c AS 'lib'",
                false,
            ),
            (
                "CREATE FUNCTION",
                "f() RETURNS int LANGUAGE 'sql' AS 'SELECT 1'",
                true,
            ),
            ("CREATE FUNCTION", "f() RETURNS int RETURN 1", true),
            (
                "CREATE FUNCTION",
                "f(numeric(3), v code='a') RETURNS int LANGUAGE c AS 'lib'",
                true,
            ),
            (
                "CREATE PROCEDURE",
                "p(v code DEFAULT 'a') LANGUAGE c AS 'lib'",
                true,
            ),
            (
                "CREATE PROCEDURE",
                "p(v code) SET work_mem = DEFAULT LANGUAGE c AS 'lib'",
                false,
            ),
            ("CREATE EXTENSION", "postgis", true),
            ("ALTER EXTENSION", "postgis UPDATE", true),
            ("ALTER EXTENSION", "postgis ADD TYPE t", false),
            ("CREATE FOREIGN TABLE", "f (v text) SERVER s", false),
            (
                "CREATE FOREIGN TABLE",
                "f PARTITION OF t DEFAULT SERVER s",
                true,
            ),
            ("CREATE INDEX", "ON t (v)", true),
            ("DROP TABLE", "t", false),
            ("REFRESH MATERIALIZED VIEW", "v", true),
        ] {
            let sql = format!("{tag} {rest}");
            assert_eq!(may_evaluate(tag, &sql), expected, "{sql}");
        }
    }

    #[test]
    fn a_message_evaluates_code_if_any_of_its_statements_may() {
        let harmless =
            "DROP EXTENSION dblink; ALTER TABLE t OWNER TO app; REVOKE ALL ON t FROM app; -- end";
        assert!(!message_may_evaluate(harmless));
        for more in [
            "DO 'BEGIN END'",
            "DROP OWNED BY app",
            "SET search_path = etl",
            "CREATE UNIQUE INDEX ON t (v)",
        ] {
            assert!(
                message_may_evaluate(&format!("{more}; {harmless}")),
                "{more}"
            );
        }
    }
}
