//! Copies sequence values between databases, because the change stream does not include them.

use std::collections::BTreeSet;

use super::{
    Config, Connection, PgError, Replication, quote_literal,
    row::{first_column, flag, owned, parsed},
};

/// Maximum number of sequences per query. The server holds a lock on each until the transaction
/// ends.
const BATCH_SIZE: usize = 200;

/// A sequence that a migration has locked is left for the next round.
const LOCK_TIMEOUT_SQL: &str = "SET lock_timeout = '2s'";

/// Selects the application's sequences, and whether the role may read each.
const SEQUENCES: &str = "SELECT format('\"%s\".\"%s\"', replace(nspname, '\"', '\"\"'), replace(relname, '\"', '\"\"')), \
     has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE') \
     FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE relkind = 'S' AND relpersistence <> 't' AND nspname <> 'pgcapture' ORDER BY 1";

/// Copies each sequence in `from` to the sequence of the same name in `to`, so that both return the
/// same next value. Returns the number of sequences copied.
///
/// The result is exact if no session uses the sequences meanwhile. A sequence that `to` lacks is
/// left for the schema comparison to report.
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

/// Advances the sequences that exist in both databases to their values in `from`. A sequence never
/// moves backwards, so a replica that has started taking writes does not return a value twice.
///
/// # Errors
///
/// Fails if either database is unreachable or is altering its sequences.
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

/// Returns batches of statements that set the named sequences to their values in `from`.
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

/// Connects and lists the readable sequences.
async fn open(config: &Config) -> Result<(Connection, BTreeSet<String>), PgError> {
    let config = config
        .clone()
        .with_application_name("pgcapture/sequences")
        .on_primary();
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    let rows = connection
        .query(&format!("{LOCK_TIMEOUT_SQL}; {SEQUENCES}"))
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
    for names in names.chunks(BATCH_SIZE) {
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
