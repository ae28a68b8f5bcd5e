//! Selects a table's columns in the format that the change stream has for them.

use pgcapture_engine::dump::copy_row::{RowColumn, ValueForm};

use super::{PgError, Row, catalog::lacks_binary, quote_ident};

/// Returns the select list that [`read_column`] parses, without `is_key`. It refers to
/// `pg_attribute a` and `pg_type t`.
pub(super) fn format_sql() -> String {
    // Most types have no component types, and can skip the recursive query.
    format!(
        "a.attname, a.atttypid, NOT (CASE WHEN t.typsend = 0 THEN true \
         WHEN t.typelem = 0 AND t.typbasetype = 0 AND t.typtype = 'b' THEN false ELSE {} END) AS has_binary, \
         t.typoutput IN ('textout'::regproc, 'varcharout'::regproc, 'bpcharout'::regproc) AS is_text",
        lacks_binary("a.atttypid")
    )
}

/// Returns a column, and the expression that selects its values in a binary COPY.
pub(super) fn read_column(row: &Row, wants_binary: bool) -> Result<(RowColumn, String), PgError> {
    let (has_binary, is_text): (bool, bool) = (row.get("has_binary")?, row.get("is_text")?);
    let form = match wants_binary && has_binary {
        true => ValueForm::Binary,
        false => ValueForm::Text,
    };
    let name: String = row.get("attname")?;
    let quoted = quote_ident(&name);
    let expression = match form {
        ValueForm::Text if !is_text => format!(
            // format() calls the type's output function, which a cast to text may not.
            "CASE WHEN {quoted} IS DISTINCT FROM NULL THEN pg_catalog.format('%s', {quoted}) END"
        ),
        ValueForm::Text | ValueForm::Binary => quoted,
    };
    let column = RowColumn {
        name,
        type_oid: row.get("atttypid")?,
        form,
        is_key: row.get("is_key")?,
    };
    Ok((column, expression))
}
