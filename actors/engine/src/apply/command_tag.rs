//! Derives command tags from the text of a query string. The Go program's extension does not record which statement has which tag.

use super::ddl::{split, words};

/// The kinds of objects whose name has several words, and that a decision of the applier distinguishes.
const LONG_KINDS: [&str; 10] = [
    "ACCESS METHOD",
    "FOREIGN DATA WRAPPER",
    "FOREIGN TABLE",
    "OPERATOR CLASS",
    "OPERATOR FAMILY",
    "TEXT SEARCH CONFIGURATION",
    "TEXT SEARCH DICTIONARY",
    "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE",
    "USER MAPPING",
];

/// Returns each statement after its tag. A modifier takes the place of the kind, as in `CREATE UNIQUE`.
pub(super) fn tagged_statements(sql: &str) -> Vec<(String, &str)> {
    split(sql).into_iter().map(|it| (tag(it), it)).collect()
}

fn tag(statement: &str) -> String {
    let start = words(statement, 6).join(" ");
    let (verb, rest) = start.split_once(' ').unwrap_or((&start, ""));
    if !matches!(verb, "ALTER" | "CREATE" | "DROP" | "SECURITY") {
        return verb.to_owned();
    }
    let rest = format!("{} ", rest.strip_prefix("OR REPLACE ").unwrap_or(rest));
    let mut kinds = LONG_KINDS.into_iter().chain(rest.split(' '));
    let kind = kinds.find(|kind| rest.starts_with(&format!("{kind} ")));
    format!("{verb} {}", kind.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_statement_gets_its_own_tag() {
        let sql = "create or replace function f() AS 'a; b'; DROP /* ; */ Text Search Dictionary d; \
             REVOKE ALL ON t FROM r; CREATE OPERATOR class_of; DO $$ DROP SCHEMA s $$";
        let tags = Vec::from_iter(tagged_statements(sql).into_iter().map(|it| it.0));
        assert_eq!(
            tags.join(", "),
            "CREATE FUNCTION, DROP TEXT SEARCH DICTIONARY, REVOKE, CREATE OPERATOR, DO"
        );
    }
}
