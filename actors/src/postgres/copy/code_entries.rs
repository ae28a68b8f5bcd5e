//! The query for the entries of a schema that evaluate code when they are restored.

use crate::postgres::guard::UNSAFE;

pub(super) fn entries_sql() -> String {
    include_str!("guarded/entries.sql").replace("$unsafe", UNSAFE)
}
