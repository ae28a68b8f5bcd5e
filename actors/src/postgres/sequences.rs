//! Copies sequence values between databases, because the change stream does not include them.

use std::collections::BTreeSet;

use super::{Config, Connection, PgError, Replication, Row, quote_literal};

/// Maximum number of sequences per query. The server holds a lock on each until the transaction
/// ends.
const BATCH_SIZE: usize = 200;

/// If a migration has locked a sequence, all sequences are left for the next round.
const LOCK_TIMEOUT_SQL: &str = "SET lock_timeout = '2s'";

/// Selects the application's sequences, and whether the role may read each.
const SEQUENCES: &str = "SELECT format('\"%s\".\"%s\"', replace(nspname, '\"', '\"\"'), \
      replace(relname, '\"', '\"\"')) AS name, \
     (has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE')) IS TRUE AS is_readable \
     FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE relkind = 'S' AND relpersistence <> 't' AND nspname <> 'pgcapture' ORDER BY 1";

/// Copies each sequence in `from` to the sequence of the same name in `to`, so that both return the
/// same next value. Returns the number of sequences copied.
///
/// The result is exact if no session uses the sequences meanwhile. A sequence that `to` lacks is
/// left for the schema comparison to report.
pub async fn copy_sequences(from: &mut Connection, to: &mut Connection) -> Result<usize, PgError> {
    let there = BTreeSet::from_iter(sequence_names(to).await?);
    let mut names = sequence_names(from).await?;
    names.retain(|name| there.contains(name));
    for sql in set_sql(from, &names).await? {
        to.batch_execute(&sql).await?;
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
        to.batch_execute(&sql).await?;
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

async fn sequence_names(connection: &mut Connection) -> Result<Vec<String>, PgError> {
    let rows = connection.query(SEQUENCES, &[]).await?;
    rows.iter().map(|row| row.get("name")).collect()
}

/// Connects and lists the readable sequences.
async fn open(config: &Config) -> Result<(Connection, BTreeSet<String>), PgError> {
    let config = config
        .clone()
        .with_application_name("pgcapture/sequences")
        .on_primary();
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    connection.batch_execute(LOCK_TIMEOUT_SQL).await?;
    let mut readable = BTreeSet::new();
    for row in connection.query(SEQUENCES, &[]).await? {
        if row.get::<bool>("is_readable")? {
            readable.insert(row.get("name")?);
        }
    }
    Ok((connection, readable))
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
        // Each sequence needs its own statement, and a simple query sends them in one round trip.
        let rows = from.simple_query(&read).await?;
        let statement = |(name, row): (&String, &Row)| {
            Ok(write(name, row.get("last_value")?, row.get("is_called")?))
        };
        let message: Result<String, PgError> = names.iter().zip(&rows).map(statement).collect();
        messages.push(message?);
    }
    Ok(messages)
}
