//! Decides which tables are written as their owners, and wraps the statements for those tables.
//!
//! A table's owner can put code into checks, domains, generated columns, indexes and partition keys. That code must not
//! run with the rights of the replica's role. A table with such code is *guarded*: each statement is passed as text to a
//! function that runs it as the owner. The function is in `actors/src/postgres/guard/install.sql`.

use crate::coverage::quote_ident;

/// Encloses the number of a parameter in a statement's template. No identifier can contain it.
pub(super) const MARK: char = '\0';

/// The owner of a table, as the session sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The session's role, which is a superuser.
    SessionSuperuser,
    /// A role that has the session's rights already.
    Trusted,
    /// Another role, which the session can act as.
    Other,
    /// Another role, which the session cannot act as.
    Unreachable,
}

/// The code that writing a table can run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposure {
    /// Every write can run code that the owner has chosen.
    pub runs_code: bool,
    /// Columns whose default runs such code.
    pub unsafe_defaults: Vec<String>,
    /// The table's owner.
    pub owner: Owner,
}

/// How to write a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writing {
    /// As the session's role, because that is safe.
    Directly,
    /// As the table's owner.
    AsOwner,
    /// As the role that stands in for the source's owners, which must get the table first.
    AsStandIn,
    /// As the session's role, because the session cannot act as the owner.
    Unguarded,
}

impl Exposure {
    /// Tells whether inserting rows that lack the columns which `is_omitted` selects can run the owner's code.
    pub fn has_code(&self, is_omitted: impl Fn(&str) -> bool) -> bool {
        self.runs_code || self.unsafe_defaults.iter().any(|name| is_omitted(name))
    }

    /// Decides how to write the table. Without `has_owners`, the session's role owns tables that another role controls on
    /// the source.
    pub fn writing(&self, is_omitted: impl Fn(&str) -> bool, has_owners: bool) -> Writing {
        match self.owner {
            _ if !self.has_code(is_omitted) => Writing::Directly,
            Owner::SessionSuperuser if !has_owners => Writing::AsStandIn,
            Owner::SessionSuperuser | Owner::Trusted => Writing::Directly,
            Owner::Other => Writing::AsOwner,
            Owner::Unreachable => Writing::Unguarded,
        }
    }
}

/// The way to run statements on a guarded table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// The OID of the role that runs them.
    pub owner: u32,
    /// The quoted name that they use: the table, or a view of it if the owner lacks a privilege on the table.
    pub relation: String,
}

/// How a parameter becomes a literal.
pub(super) enum Literal<'a> {
    /// A value for this column.
    Value(&'a str),
    /// An array of values for this column.
    Array(&'a str),
    /// A value of the built-in type with this OID.
    BuiltIn(u32),
}

impl Guard {
    /// Returns a query without rows that runs a statement as the owner.
    #[must_use]
    pub fn run_sql(&self, statement: &str) -> String {
        format!("SELECT WHERE {} < 0", self.call(&quote(statement)))
    }

    /// Returns a query that fills a template with its parameters and runs it as the owner. It returns one empty row for each
    /// row written, so that its command tag has the row count.
    pub(super) fn wrap(&self, template: &str, literals: &[Literal<'_>]) -> String {
        let pieces = template.split(MARK).enumerate().map(|(place, piece)| {
            let number = piece.parse::<usize>().ok().filter(|_| place % 2 == 1);
            let literal = number.and_then(|number| literals.get(number.checked_sub(1)?));
            literal.map_or_else(|| quote(piece), |literal| self.literal(piece, literal))
        });
        let pieces = Vec::from_iter(pieces).join(", ");
        let call = self.call(&format!("array_to_string(ARRAY[{pieces}], '')"));
        format!("SELECT FROM generate_series(1, {call})")
    }

    fn call(&self, statement: &str) -> String {
        let owner = self.owner;
        format!("pg_temp.pgcapture_run_as({owner}::oid, {statement}::text)")
    }

    /// `COALESCE` gives a literal the column's type without naming it: the owner may lack access to the type's schema.
    fn literal(&self, number: &str, literal: &Literal<'_>) -> String {
        let value = format!("format('%L', ${number})");
        let null = |column| format!("(NULL::{}).{}", self.relation, quote_ident(column));
        let sample = match *literal {
            Literal::BuiltIn(oid) => return format!("{value}, '::', format_type({oid}, -1)"),
            Literal::Value(column) => null(column),
            Literal::Array(column) => format!("ARRAY[{}]", null(column)),
        };
        format!("'COALESCE(', {value}, {}", quote(&format!(", {sample})")))
    }
}

fn quote(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_counts_only_when_its_column_is_omitted() {
        let exposure = |owner| Exposure {
            runs_code: false,
            unsafe_defaults: vec!["v".to_owned()],
            owner,
        };
        let (other, own) = (exposure(Owner::Other), exposure(Owner::SessionSuperuser));
        assert_eq!(other.writing(|it| it == "id", true), Writing::Directly);
        assert_eq!(other.writing(|it| it == "v", true), Writing::AsOwner);
        assert_eq!(own.writing(|_| true, true), Writing::Directly);
        assert_eq!(own.writing(|_| true, false), Writing::AsStandIn);
    }
}
