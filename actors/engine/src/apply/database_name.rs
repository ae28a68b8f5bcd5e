//! Removes the source's database from qualified names, for a replica whose database has another name.

use super::ddl::{Kind, Token, Tokens};

/// Rewrites each `database.schema.name` as `schema.name`. Use it only after the replica has rejected
/// `sql`, because `schema.table.column` also matches if the schema is named like the database.
#[must_use]
pub fn without_database(sql: &str, database: &str) -> String {
    let is_database = |token: &Token<'_>| match token.text.strip_prefix('"') {
        Some(quoted) => quoted.strip_suffix('"') == Some(database),
        None => token.kind == Kind::Word && token.text.to_ascii_lowercase() == database,
    };
    let mut result = String::with_capacity(sql.len());
    let (mut tokens, mut previous) = (Tokens(sql), "");
    while let Some(token) = tokens.next() {
        let mut following = Tokens(tokens.0).filter(|it| it.kind != Kind::Space);
        let mut is_dot_after = |skipped| following.nth(skipped).is_some_and(|it| it.text == ".");
        if previous != "." && is_database(&token) && is_dot_after(0) && is_dot_after(1) {
            tokens.find(|it| it.text == ".");
            result.push(' ');
            previous = ".";
        } else {
            result.push_str(token.text);
            if token.kind != Kind::Space {
                previous = token.text;
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_of_three_or_more_parts_is_removed() {
        for (sql, expected) in [
            (r#"TABLE"shop".s."t""#, r#"TABLE s."t""#),
            ("SHOP /* . */ .shop.t.id", " shop.t.id"),
        ] {
            assert_eq!(without_database(sql, "shop"), expected);
        }
        let others = r#"shop.t, "SHOP".s.t, 'shop.s.t', other.shop.t.id"#;
        assert_eq!(without_database(others, "shop"), others);
    }
}
