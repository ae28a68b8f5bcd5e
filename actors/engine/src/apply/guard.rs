//! Decides which tables are written as their owners, and wraps the statements for those tables.
//!
//! A table's owner can put code into checks, domains, generated columns, indexes and partition keys. That code must not
//! run with the rights of the replica's role. A table with such code is *guarded*: each statement is passed as text to a
//! function that runs it as the owner. The function is in `actors/src/postgres/guard/install.sql`.

use crate::tables::coverage::quote_ident;

/// Delimits a parameter number in a statement template. No identifier can contain this character.
pub(super) const MARK: char = '\0';

/// How a table's owner relates to the session's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The session's own role, which is a superuser.
    SessionSuperuser,
    /// A role that already has the session's privileges.
    Trusted,
    /// Another role, which the session can act as.
    Other,
    /// Another role, which the session cannot act as.
    Unreachable,
}

/// Describes the owner-controlled code that a write to a table can run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposure {
    /// Whether every write can run owner-controlled code.
    pub runs_code: bool,
    /// Columns whose default expression runs owner-controlled code.
    pub unsafe_defaults: Vec<String>,
    pub owner: Owner,
}

/// The role under which a table is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// As the session's role, because that is safe.
    Directly,
    /// As the table's owner.
    AsOwner,
    /// As an unprivileged role, to which the table must be transferred first.
    AsStandIn,
    /// As the session's role, because the session cannot act as the owner.
    Unguarded,
}

impl Exposure {
    /// Returns whether an insert can run owner-controlled code. `is_omitted` returns true for the
    /// columns that the insert omits.
    pub fn has_code(&self, is_omitted: impl Fn(&str) -> bool) -> bool {
        self.runs_code || self.unsafe_defaults.iter().any(|name| is_omitted(name))
    }

    /// Decides under which role to write the table. If `has_owners` is false, the session's role
    /// owns tables that a different role controls on the source.
    pub fn write_mode(&self, is_omitted: impl Fn(&str) -> bool, has_owners: bool) -> WriteMode {
        match self.owner {
            _ if !self.has_code(is_omitted) => WriteMode::Directly,
            Owner::SessionSuperuser if !has_owners => WriteMode::AsStandIn,
            Owner::SessionSuperuser | Owner::Trusted => WriteMode::Directly,
            Owner::Other => WriteMode::AsOwner,
            Owner::Unreachable => WriteMode::Unguarded,
        }
    }
}

/// The role and relation name used to run statements on a guarded table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// OID of the role that runs the statements.
    pub owner: u32,
    /// OID of the guarded table. The owner's code must not write to any other table.
    pub table: u32,
    /// The quoted relation name in the statements: the table, or a view of it if the owner lacks a
    /// privilege on the table.
    pub relation: String,
}

/// Determines the type of the SQL literal that replaces a parameter.
pub(super) enum Literal<'a> {
    /// A value for this column.
    Value(&'a str),
    /// An array of values for this column.
    Array(&'a str),
    /// A value of the built-in type with this OID.
    BuiltIn(u32),
}

impl Guard {
    /// Returns a query that runs `statement` as the owner and returns no rows.
    #[must_use]
    pub fn run_sql(&self, statement: &str) -> String {
        format!("SELECT WHERE {} < 0", self.call(&quote(statement)))
    }

    /// Returns a query that fills a template with its parameters and runs it as the owner. It returns one empty row for each
    /// row written, so that its command tag has the row count.
    pub(super) fn wrap(&self, template: &str, literals: &[Literal<'_>]) -> String {
        let pieces = template.split(MARK).enumerate().map(|(index, piece)| {
            let number = piece.parse::<usize>().ok().filter(|_| index % 2 == 1);
            let literal = number.and_then(|number| literals.get(number.checked_sub(1)?));
            literal.map_or_else(|| quote(piece), |literal| self.literal(piece, literal))
        });
        let pieces = Vec::from_iter(pieces).join(", ");
        let call = self.call(&format!("array_to_string(ARRAY[{pieces}], '')"));
        format!("SELECT FROM generate_series(1, {call})")
    }

    fn call(&self, statement: &str) -> String {
        let Self { owner, table, .. } = self;
        format!("pg_temp.pgcapture_run_as({owner}::oid, {statement}::text, {table}::oid)")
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
        assert_eq!(other.write_mode(|it| it == "id", true), WriteMode::Directly);
        assert_eq!(other.write_mode(|it| it == "v", true), WriteMode::AsOwner);
        assert_eq!(own.write_mode(|_| true, true), WriteMode::Directly);
        assert_eq!(own.write_mode(|_| true, false), WriteMode::AsStandIn);
    }
}
