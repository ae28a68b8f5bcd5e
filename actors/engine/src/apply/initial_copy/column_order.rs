//! Makes a `pg_restore` script keep the column order of tables with `INHERITS`.
//!
//! `CREATE TABLE` puts inherited columns first, in the order of the parents. Such a table therefore gets an additional
//! first parent, its *template*, which has all columns in the source's order. The template is then dropped. Unlike
//! `ALTER TABLE … INHERIT`, this does not mark the inherited columns as local, so `DROP COLUMN` on the parent still
//! drops them.

use std::collections::BTreeMap;

use super::script::{rewritten, split_name};
use crate::apply::ddl::Tokens;

/// A table that exists only while another table is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnTemplate {
    /// The quoted, qualified name.
    pub name: String,
    /// The statements that create the template.
    pub definition: String,
}

/// The templates by the qualified name of their table, in which both parts are quoted.
pub type ColumnTemplates = BTreeMap<String, ColumnTemplate>;

/// Rewrites a script with quoted identifiers, so that the tables in `templates` get the column order of their template.
/// The added statements become part of the table's entry.
#[must_use]
pub fn with_column_order(script: String, templates: &ColumnTemplates) -> String {
    if templates.is_empty() {
        return script;
    }
    rewritten(&script, |statement| with_template(statement, templates))
}

/// Returns `None` unless `statement` creates a table that has a template.
fn with_template(statement: &str, templates: &ColumnTemplates) -> Option<String> {
    let kinds = ["TABLE ", "UNLOGGED TABLE ", "FOREIGN TABLE "];
    let created = statement.strip_prefix("CREATE ")?;
    let named = kinds.iter().find_map(|kind| created.strip_prefix(kind))?;
    let (table, _) = split_name(named);
    let ColumnTemplate { name, definition } = templates.get(table)?;
    let columns = Tokens(statement).take_while(|token| token.text != "INHERITS");
    let (columns, rest) = statement.split_at_checked(columns.map(|it| it.text.len()).sum())?;
    let parents = rest.strip_prefix("INHERITS (")?;
    Some(format!(
        "{definition};\n{columns}INHERITS ({name}, {parents};\n\
         ALTER TABLE {table} NO INHERIT {name};\nDROP TABLE {name}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_statement_that_creates_the_table_is_rewritten() {
        let template = ColumnTemplate {
            name: "x".to_owned(),
            definition: "CREATE TABLE x ()".to_owned(),
        };
        let templates = [(r#""s"."a ""b""#.to_owned(), template)].into();
        let table = r#"CREATE UNLOGGED TABLE "s"."a ""b" ("INHERITS" text DEFAULT ';INHERITS (')"#;
        let others =
            r#"CREATE TABLE "s"."a " () INHERITS ("p"); SELECT 'CREATE TABLE "s"."a ""b" ';"#;
        let script = format!("-- Name: a\n{table} INHERITS (\"p\");{others}");
        let expected = format!(
            "-- Name: a\nCREATE TABLE x ();\n{table} INHERITS (x, \"p\");\n\
             ALTER TABLE \"s\".\"a \"\"b\" NO INHERIT x;\nDROP TABLE x;{others}"
        );
        assert_eq!(with_column_order(script, &templates), expected);
    }
}
