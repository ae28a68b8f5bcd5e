//! Finds the statements of a `pg_restore` script that rely on a superuser, although another role can have the same effect.

use super::script::unquoted;
use crate::apply::ddl::{Kind, Token, Tokens};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SuperuserStatement {
    /// Only a superuser can give an object to a role that lacks `CREATE` on its schema. The script grants that later.
    ObjectOwner { schema: String, owner: String },
    /// Before PostgreSQL 15, the first superuser owns the schema `public`.
    PublicOwner { owner: String },
    /// Only the owner of a schema can set its comment. An administrator may own `public` and the schemas of extensions.
    SchemaComment { schema: String },
    /// `SET` or `RESET SESSION AUTHORIZATION` around a grant by another grantor. Holds the `SET ROLE` or
    /// `RESET ROLE` statement to run instead.
    Grantor(String),
}

impl SuperuserStatement {
    /// `statement` has no leading comments.
    #[must_use]
    pub fn parse(statement: &str) -> Option<Self> {
        if let Some(role) = statement.strip_prefix("SET SESSION AUTHORIZATION ") {
            return Some(Self::Grantor(format!("SET ROLE {role}")));
        }
        if let Some(rest) = statement.strip_prefix("COMMENT ON SCHEMA ") {
            let name = Vec::from_iter(Tokens(rest).take_while(|it| it.kind != Kind::Space));
            return Some(Self::SchemaComment {
                schema: unquoted(&text(&name)),
            });
        }
        if statement == "RESET SESSION AUTHORIZATION" {
            return Some(Self::Grantor("RESET ROLE".to_owned()));
        }
        // `pg_restore` quotes the names in these statements only where it must.
        let tokens = Vec::from_iter(Tokens(statement.strip_prefix("ALTER ")?));
        let parts = Vec::from_iter(tokens.split(|it| it.kind == Kind::Space));
        let [object @ .., keyword, preposition, owner] = parts.as_slice() else {
            return None;
        };
        if text(keyword) != "OWNER" || text(preposition) != "TO" {
            return None;
        }
        let owner = unquoted(&text(owner));
        if object
            .iter()
            .map(|it| unquoted(&text(it)))
            .eq(["SCHEMA", "public"])
        {
            return Some(Self::PublicOwner { owner });
        }
        let schema = object.iter().find_map(|part| {
            let dot = part.iter().position(|it| it.text.starts_with('.'))?;
            Some(unquoted(&text(part.get(..dot)?)))
        })?;
        Some(Self::ObjectOwner { schema, owner })
    }
}

fn text(tokens: &[Token<'_>]) -> String {
    tokens.iter().map(|it| it.text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_owner_names_its_schema_and_its_role() {
        for (statement, schema, owner) in [
            ("ALTER MATERIALIZED VIEW s1.t OWNER TO app", "s1", "app"),
            (
                r#"ALTER FUNCTION "a""."."f"("b"."c") OWNER TO "x "" OWNER TO y""#,
                "a\".",
                "x \" OWNER TO y",
            ),
            (
                r#"ALTER OPERATOR "s".=== (integer, integer) OWNER TO "app""#,
                "s",
                "app",
            ),
            (r#"ALTER STATISTICS "a b".x OWNER TO app"#, "a b", "app"),
        ] {
            let (schema, owner) = (schema.to_owned(), owner.to_owned());
            let expected = SuperuserStatement::ObjectOwner { schema, owner };
            assert_eq!(SuperuserStatement::parse(statement), Some(expected));
        }
    }

    #[test]
    fn other_statements_need_no_change() {
        for statement in [
            r#"ALTER SCHEMA "s" OWNER TO "app""#,
            r#"ALTER TABLE "s"."t" ALTER "OWNER" SET DEFAULT ' OWNER TO x'"#,
            r#"COMMENT ON TABLE "s"."t" IS 'SET SESSION AUTHORIZATION x'"#,
        ] {
            assert_eq!(SuperuserStatement::parse(statement), None, "{statement}");
        }
    }
}
