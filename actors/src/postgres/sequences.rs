//! Brings the values of sequences from one database to another: the stream has none of them.

use std::collections::BTreeSet;

use super::{
    Config, Connection, PgError, Replication, quote_literal,
    row::{first_column, flag, owned, parsed},
};

/// Sequences in one statement: the server holds a lock of each until the transaction ends.
const TOGETHER_MAX: usize = 200;

/// A sequence that a migration holds is left to the next round.
const LOCK_MAX: &str = "SET lock_timeout = '2s'";

/// Those of the application, each with whether the role may read it.
const SEQUENCES: &str = "SELECT format('\"%s\".\"%s\"', replace(nspname, '\"', '\"\"'), replace(relname, '\"', '\"\"')), \
     has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE') \
     FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE relkind = 'S' AND relpersistence <> 't' AND nspname <> 'pgcapture' ORDER BY 1";

/// Gives every sequence of `from` to its namesake in `to`, so that both hand out the same number next; returns how
/// many there are. Exact when no session draws numbers meanwhile. A sequence that `to` lacks is left to the schema comparison.
///
/// # Errors
///
/// When one cannot be read or set.
pub async fn copy_sequences(from: &mut Connection, to: &mut Connection) -> Result<usize, PgError> {
    let there: BTreeSet<_> = first_column(&to.query(SEQUENCES).await?)
        .into_iter()
        .collect();
    let mut names = first_column(&from.query(SEQUENCES).await?);
    names.retain(|name| there.contains(name));
    for sql in set_sql(from, &names).await? {
        to.query(&sql).await?;
    }
    Ok(names.len())
}

/// Moves the sequences that both have forward to where they are in `from`; never back, so that no number is handed out
/// twice by a replica that has begun to take writes.
///
/// # Errors
///
/// When a side cannot be reached, or changes its sequences just now.
pub async fn advance_sequences(from: &Config, to: &Config) -> Result<(), PgError> {
    let (mut to, there) = open(to).await?;
    if there.is_empty() {
        return Ok(());
    }
    let (mut from, here) = open(from).await?;
    let names: Vec<_> = here.intersection(&there).cloned().collect();
    let advance = |name: &str, value, is_called| {
        format!(
            "SELECT setval(seqrelid, {value}, {is_called}) FROM {name}, pg_sequence \
             WHERE seqrelid = {}::regclass AND {value} BETWEEN seqmin AND seqmax \
             AND (({value} - last_value::numeric) * seqincrement, {is_called}) > (0, is_called);",
            quote_literal(name)
        )
    };
    for sql in statements(&mut from, &names, advance).await? {
        to.query(&sql).await?;
    }
    Ok(())
}

/// Returns messages that set these sequences to where they are in `from`.
pub(super) async fn set_sql(
    from: &mut Connection,
    names: &[String],
) -> Result<Vec<String>, PgError> {
    let set = |name: &str, value, is_called| {
        format!(
            "SELECT pg_catalog.setval({}, {value}, {is_called});",
            quote_literal(name)
        )
    };
    statements(from, names, set).await
}

/// Connects, and lists the sequences that may be read.
async fn open(config: &Config) -> Result<(Connection, BTreeSet<String>), PgError> {
    let config = config
        .clone()
        .with_application_name("pgcapture/sequences")
        .on_primary();
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    let rows = connection
        .query(&format!("{LOCK_MAX}; {SEQUENCES}"))
        .await?;
    let readable = rows.iter().filter(|row| flag(row, 1));
    Ok((connection, readable.map(|row| owned(row, 0)).collect()))
}

async fn statements(
    from: &mut Connection,
    names: &[String],
    write: impl Fn(&str, i64, bool) -> String,
) -> Result<Vec<String>, PgError> {
    let mut messages = Vec::new();
    for names in names.chunks(TOGETHER_MAX) {
        let read: String = names
            .iter()
            .map(|name| format!("SELECT last_value, is_called FROM {name};"))
            .collect();
        let rows = from.query(&read).await?;
        let values = names.iter().zip(&rows);
        let message: Option<String> = values
            .map(|(name, row)| Some(write(name, parsed(row, 0)?, flag(row, 1))))
            .collect();
        messages.push(
            message.ok_or_else(|| PgError::Protocol("a sequence without a value".to_owned()))?,
        );
    }
    Ok(messages)
}
