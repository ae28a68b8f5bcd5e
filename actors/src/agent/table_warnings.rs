//! The warnings about a source's tables, each with the statements that fix it.

use pgcapture_engine::{
    codes::source as codes,
    dump::TableName,
    tables::{
        coverage::{Coverage, Missing, MissingReason},
        watch::{Outcome, Partial},
    },
};

use super::status::Diagnostic;

/// Maximum tables and statements listed in a warning. `source show` lists all of them.
const NAMED_MAX: usize = 5;

/// The codes of the warnings in this module.
pub(super) const CODES: [&str; 7] = [
    codes::GENERATED_KEY.code,
    codes::PARTITION_IDENTITY.code,
    codes::IDENTITY_MISSING.code,
    codes::TABLES_MISSING.code,
    codes::PUBLICATION_PARTIAL.code,
    codes::PARTITIONS_RENAMED.code,
    codes::DETACH_UNFINISHED.code,
];

/// Returns the warnings of one comparison. `detaches` has each partition whose detach has not finished, with its parent.
pub(super) fn all(
    publication: &str,
    coverage: &Coverage,
    outcome: &Outcome,
    detaches: &[(String, String)],
    mismatched: &[(String, TableName)],
) -> Vec<Diagnostic> {
    let warnings = [
        identity_warning(coverage),
        missing(outcome),
        partial(publication, &outcome.partial),
        renamed(publication, outcome.restore_via_root.as_deref()),
        unfinished(detaches),
        partition_identities(coverage, mismatched),
    ];
    warnings.into_iter().flatten().collect()
}

/// Returns the warning for published tables without a usable replica identity.
///
/// If the publication currently omits UPDATE and DELETE, nothing fails yet. The tables must be
/// fixed before those operations are restored.
fn identity_warning(coverage: &Coverage) -> Option<Diagnostic> {
    let harmed = coverage.captured.iter().flat_map(|it| &it.write_blocked);
    let harmed: Vec<_> = harmed.collect();
    let names = harmed.iter().map(|(table, _)| table.to_string());
    let names = abbreviated_list(names)?;
    Some(Diagnostic {
        code: codes::IDENTITY_MISSING.code,
        text: format!(
            "the application's UPDATE and DELETE statements fail on tables that publish these operations but \
             have no usable replica identity: {names}"
        ),
        next: suggested_fixes(harmed.iter().map(|(_, help)| help.as_deref())),
    })
}

/// Returns the warning for selected tables that are not captured, but could be or used to be.
fn missing(outcome: &Outcome) -> Option<Diagnostic> {
    let is_possible = |it: &&Missing| {
        outcome.made_unlogged.contains(&it.table)
            || !matches!(
                it.reason,
                MissingReason::Unlogged | MissingReason::Foreign | MissingReason::NoPartition
            )
    };
    let missing = outcome.missing.iter().filter(is_possible);
    let missing: Vec<_> = missing.collect();
    let names = missing
        .iter()
        .map(|it| format!("{} ({})", it.table, it.reason));
    let names = abbreviated_list(names)?;
    Some(Diagnostic {
        code: codes::TABLES_MISSING.code,
        text: format!("matching tables are not captured: {names}"),
        next: suggested_fixes(missing.iter().map(|it| it.help.as_deref())),
    })
}

/// Returns the warning for a publication that omits changes.
fn partial(publication: &str, partial: &Partial) -> Option<Diagnostic> {
    if partial.is_whole() {
        return None;
    }
    let operations = partial.operations.join(", ");
    let filtered = abbreviated_list(partial.filtered.iter().map(ToString::to_string));
    let operations = (!operations.is_empty()).then(|| format!("does not publish {operations}"));
    let filtered = filtered.map(|tables| format!("has a row filter or column list for {tables}"));
    let what: Vec<_> = operations.into_iter().chain(filtered).collect();
    Some(Diagnostic {
        code: codes::PUBLICATION_PARTIAL.code,
        text: format!("publication \"{publication}\" {}", what.join(" and ")),
        next: partial.fix_sql(publication),
    })
}

fn renamed(publication: &str, names_back: Option<&str>) -> Option<Diagnostic> {
    names_back.map(|statement| Diagnostic {
        code: codes::PARTITIONS_RENAMED.code,
        text: format!(
            "publish_via_partition_root of publication \"{publication}\" was changed: rows of partitions now \
             arrive under different table names"
        ),
        next: statement.to_owned(),
    })
}

/// Returns the warning for partitions whose detach has not finished. Replicas still treat them as part of the parent.
fn unfinished(detaches: &[(String, String)]) -> Option<Diagnostic> {
    let names = abbreviated_list(detaches.iter().map(|(partition, _)| partition.clone()))?;
    let statements = detaches.iter().take(NAMED_MAX);
    let statements = statements.map(|(partition, parent)| {
        format!("ALTER TABLE {parent} DETACH PARTITION {partition} FINALIZE;")
    });
    Some(Diagnostic {
        code: codes::DETACH_UNFINISHED.code,
        text: format!(
            "replicas can differ until these partitions are completely detached: {names}"
        ),
        next: Vec::from_iter(statements).join(" "),
    })
}

/// Returns the warning for partitions that are captured under an ancestor's name, but whose replica identity differs
/// from that ancestor's key.
fn partition_identities(
    coverage: &Coverage,
    mismatched: &[(String, TableName)],
) -> Option<Diagnostic> {
    let is_captured = |table: &TableName| coverage.captured.iter().any(|it| it.table == *table);
    let partitions = mismatched
        .iter()
        .filter(|(_, ancestor)| is_captured(ancestor));
    let partitions = Vec::from_iter(partitions.map(|(name, _)| name.clone()));
    let statements = partitions
        .iter()
        .take(NAMED_MAX)
        .map(|name| format!("ALTER TABLE {name} REPLICA IDENTITY FULL;"));
    let next = Vec::from_iter(statements).join(" ");
    let names = abbreviated_list(partitions.into_iter())?;
    Some(Diagnostic {
        code: codes::PARTITION_IDENTITY.code,
        text: format!(
            "deletes and key changes can be missed, because the replica identity of these partitions is not \
             their table's key: {names}"
        ),
        next,
    })
}

/// Returns the warning for captured tables whose key has a generated column. `tables` lists the tables with such a key,
/// captured or not.
pub(super) fn generated_keys(coverage: &Coverage, tables: &[TableName]) -> Option<Diagnostic> {
    let captured = coverage.captured.iter().map(|it| &it.table);
    let names = captured
        .filter(|it| tables.contains(it))
        .map(ToString::to_string);
    let problem = &codes::GENERATED_KEY;
    Some(Diagnostic {
        code: problem.code,
        text: format!("{}: {}", problem.title, abbreviated_list(names)?),
        next: problem.next.to_owned(),
    })
}

/// Joins the first few texts and counts the rest. Returns `None` if there are none.
pub(super) fn abbreviated_list(texts: impl Iterator<Item = String>) -> Option<String> {
    let mut texts: Vec<String> = texts.collect();
    let more = texts.len().saturating_sub(NAMED_MAX);
    texts.truncate(NAMED_MAX);
    if more > 0 {
        texts.push(format!("{more} more"));
    }
    (!texts.is_empty()).then(|| texts.join(", "))
}

fn suggested_fixes<'a>(helps: impl Iterator<Item = Option<&'a str>>) -> String {
    let helps: Vec<_> = helps.flatten().collect();
    match helps.get(..NAMED_MAX) {
        _ if helps.is_empty() => "run `pgcapture source show NAME` for details".to_owned(),
        Some(first) if helps.len() > NAMED_MAX => {
            format!(
                "{} and more: `pgcapture source show NAME -o json` lists all statements",
                first.join(" ")
            )
        }
        _ => helps.join(" "),
    }
}
