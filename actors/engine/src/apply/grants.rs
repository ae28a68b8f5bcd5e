//! Removes changes of privileges from the DDL for a replica that lacks the source's owners.
//!
//! A role of that replica may have the name of an unrelated role of the source. A `GRANT` would also bypass the row security
//! that the replica lacks.

use super::ddl::{Kind, Tokens, split, words};

#[must_use]
pub fn changes_only_privileges(tag: &str) -> bool {
    matches!(tag, "GRANT" | "REVOKE" | "ALTER DEFAULT PRIVILEGES")
}

/// Returns a query string without its changes of privileges. A superuser's `REVOKE` is kept.
#[must_use]
pub fn without_grants(sql: &str, is_by_superuser: bool) -> String {
    let kept = split(sql).into_iter().filter_map(|statement| {
        let words = words(statement, 2);
        match Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
            ["REVOKE", ..] if !is_by_superuser => None,
            ["GRANT", ..] | ["ALTER", "DEFAULT"] => None,
            ["CREATE", "SCHEMA"] => Some(without_grant_elements(statement)),
            _ => Some(statement.to_owned()),
        }
    });
    Vec::from_iter(kept).join(";")
}

/// The part of `CREATE SCHEMA` that a token belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Definition,
    /// From `GRANT` to `TO`, where `CREATE` is a privilege.
    Privileges,
    Grantees,
}

fn without_grant_elements(statement: &str) -> String {
    let (mut kept, mut part, mut before) = (String::new(), Part::Definition, "");
    for token in Tokens(statement) {
        // After `.` or `AS`, a reserved word is an ordinary identifier.
        let is_name = before == "." || before.eq_ignore_ascii_case("as");
        let is = |keyword: &str| !is_name && token.text.eq_ignore_ascii_case(keyword);
        part = match part {
            Part::Grantees if before.eq_ignore_ascii_case("with") => part,
            Part::Grantees if is("create") => Part::Definition,
            Part::Definition | Part::Grantees if is("grant") => Part::Privileges,
            Part::Privileges if is("to") => Part::Grantees,
            Part::Definition | Part::Privileges | Part::Grantees => part,
        };
        if part == Part::Definition {
            kept.push_str(token.text);
        }
        if token.kind != Kind::Space {
            before = token.text;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_superusers_revoke_is_kept() {
        let sql = "/* a */ grant ALL ON t TO a;DROP TABLE \"grant\";REVOKE ALL ON t FROM a;\
                   ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO a";
        assert_eq!(without_grants(sql, false), "DROP TABLE \"grant\"");
        assert_eq!(
            without_grants(sql, true),
            "DROP TABLE \"grant\";REVOKE ALL ON t FROM a"
        );
    }

    #[test]
    fn a_schema_keeps_its_other_elements() {
        let sql = "CREATE SCHEMA s GRANT ALL ON t TO a GRANT USAGE, CREATE ON SCHEMA s TO a WITH GRANT OPTION \
                   CREATE VIEW v AS SELECT t.grant AS grant FROM t GRANT SELECT ON v TO public";
        assert_eq!(
            without_grants(sql, true),
            "CREATE SCHEMA s CREATE VIEW v AS SELECT t.grant AS grant FROM t "
        );
    }
}
