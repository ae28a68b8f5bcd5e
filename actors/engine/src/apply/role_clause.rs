//! Decides whether a routine with a `SET role` clause can be defined outside the restricted context of replayed DDL.
//!
//! PostgreSQL rejects that clause inside a `SECURITY DEFINER` function. Outside one, code could leave the role of the
//! statement's author. Defining a routine evaluates code only to parse a string literal in an expression, because the
//! applier turns `check_function_bodies` off.

use super::ddl::{Kind, Tokens, upper_tokens};

/// Returns whether `statement` is a single statement that gives a routine a `SET role` or `SET session_authorization`
/// clause, and that evaluates no code.
#[must_use]
pub fn only_sets_role(statement: &str) -> bool {
    let tokens = Vec::from_iter(Tokens(statement).filter(|token| token.kind != Kind::Space));
    let texts = upper_tokens(statement);
    let texts = Vec::from_iter(texts.iter().map(String::as_str));
    let is_routine = matches!(
        texts.as_slice(),
        ["CREATE", "OR", "REPLACE", "FUNCTION" | "PROCEDURE", ..]
            | ["CREATE" | "ALTER", "FUNCTION" | "PROCEDURE" | "ROUTINE", ..]
    );
    let has_clause = texts.windows(2).any(|pair| {
        matches!(pair, ["SET", name]
            if ["ROLE", "SESSION", "SESSION_AUTHORIZATION"].contains(&name.trim_matches('"')))
    });
    // `FROM CURRENT` would store the applier's value of the setting.
    let reads_session = texts.windows(2).any(|pair| pair == ["FROM", "CURRENT"]);
    let (mut depth, mut is_in_body) = (0_u32, false);
    for (token, text) in tokens.iter().zip(&texts) {
        let is_literal = token.kind == Kind::Quoted && !text.starts_with('"');
        // The server may end these tokens elsewhere, for example with `standard_conforming_strings = off`.
        let is_ambiguous = is_literal && !text.starts_with('$') && text.contains('\\')
            || token.kind == Kind::Word && text.contains('$');
        if *text == ";" || is_ambiguous || is_literal && (depth > 0 || is_in_body) {
            return false;
        }
        match *text {
            "(" => depth += 1,
            ")" => depth = depth.saturating_sub(1),
            "RETURN" | "ATOMIC" => is_in_body = true,
            _ => {}
        }
    }
    is_routine && has_clause && !reads_session
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_that_may_evaluate_code_stays_restricted() {
        for statement in [
            r"CREATE FUNCTION f(a int DEFAULT 1) RETURNS text LANGUAGE sql SET role = 'a' AS $$ SELECT '\'; $$",
            "create or replace procedure p() set session authorization a language sql as 'SELECT'",
            r#"ALTER ROUTINE f SET "role" TO a"#,
        ] {
            assert!(only_sets_role(statement), "{statement}");
        }
        for statement in [
            "CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'SET role = a'",
            "CREATE FUNCTION f(a d[] DEFAULT '{1}') RETURNS int SET role = a RETURN 1",
            "CREATE FUNCTION f() RETURNS d[] SET role = a RETURN $${1}$$::d[]",
            "ALTER FUNCTION f SET role = a; RESET ROLE",
            r"ALTER FUNCTION f SET role = 'a\' '; RESET ROLE; --'",
            "ALTER FUNCTION f SET role FROM CURRENT",
            "ALTER TABLE t ALTER c SET role",
        ] {
            assert!(!only_sets_role(statement), "{statement}");
        }
    }
}
