//! Checks of the captured tables' privileges, sizes and columns.

use std::collections::BTreeSet;

use super::{
    facts::{Fact, SourceFacts, SourceSpec, TableDetails},
    finding::{Finding, or_passed},
};
use crate::{
    codes::source,
    tables::coverage::{quote_ident, sql_name},
    units::human_bytes,
};

/// With at least this many TOASTed bytes per row, logging whole old rows multiplies a table's WAL volume.
const WIDE_ROW_BYTES: u64 = 64 << 10;

fn names(facts: &SourceFacts, is_affected: impl Fn(&TableDetails) -> bool) -> Fact<Vec<String>> {
    let tables = facts.details.as_ref()?.iter().filter(|it| is_affected(it));
    Ok(tables.map(|it| sql_name(&it.name)).collect())
}

pub(super) fn select_privilege(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let (role, tables) = (
        quote_ident(&facts.role.as_ref()?.name),
        facts.details.as_ref()?,
    );
    let closed = tables.iter().filter(|it| !it.may_use_schema);
    let schemas: BTreeSet<_> = closed.map(|it| quote_ident(&it.name.schema)).collect();
    let usage = schemas
        .iter()
        .map(|it| format!("GRANT USAGE ON SCHEMA {it} TO {role};"));
    let select = names(facts, |it| !it.may_select)?.into_iter();
    let select = select.map(|it| format!("GRANT SELECT ON {it} TO {role};"));
    let finding = Finding::warning(format!(
        "role {role} may not read tables, so it cannot dump or copy them"
    ))
    .code(&source::PRIVILEGE_MISSING)
    .sql(usage.chain(select))
    .if_any(names(facts, |it| !it.may_select || !it.may_use_schema)?);
    let evidence = format!("role {role} may read all {} table(s)", tables.len());
    Ok(or_passed([finding], evidence))
}

pub(super) fn full_identity(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let is_wide = |it: &TableDetails| it.toast_bytes_per_row >= WIDE_ROW_BYTES;
    let findings = [
        Finding::warning(
            "tables have REPLICA IDENTITY FULL and no primary key, so targets must find rows by all \
             their columns",
        )
        .next("add a primary key")
        .if_any(names(facts, |it| it.has_full_identity && !it.has_primary_key)?),
        Finding::warning(format!(
            "tables have REPLICA IDENTITY FULL and rows of over {}, which every UPDATE writes to the WAL",
            human_bytes(WIDE_ROW_BYTES)
        ))
        .next("use the primary key as the replica identity, unless consumers need whole old rows")
        .if_any(names(facts, |it| it.has_full_identity && is_wide(it))?),
    ];
    Ok(or_passed(
        findings,
        "no keyless or wide table has REPLICA IDENTITY FULL",
    ))
}

pub(super) fn toast(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let note =
        Finding::note("an UPDATE of these tables omits TOASTed values that it does not change")
            .next("keep the previous value in consumers, or set REPLICA IDENTITY FULL")
            .if_any(names(facts, |it| {
                it.has_toasted_values && !it.has_full_identity
            })?);
    Ok(or_passed(
        [note],
        "statistics show no TOASTed values that an UPDATE would omit",
    ))
}

pub(super) fn row_size(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let limit = human_bytes(spec.row_bytes_max);
    // Stored values may be compressed, and an UPDATE can carry the old row as well.
    let is_large = |it: &TableDetails| it.toast_bytes_per_row >= spec.row_bytes_max / 4;
    let finding = Finding::warning(format!(
        "the average row of these tables takes over a quarter of limits.max_row ({limit}), and a \
         row above the limit halts the source"
    ))
    .code(&source::ROW_TOO_LARGE)
    .next("raise limits.max_row above the largest row, and limits.memory to 64 MiB plus 16 times that")
    .if_any(names(facts, is_large)?);
    let evidence = format!("every table's average row is far below limits.max_row ({limit})");
    Ok(or_passed([finding], evidence))
}

pub(super) fn types(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let types = facts.types.as_ref()?;
    let names = |lacks_binary: bool| {
        let types = types
            .iter()
            .filter(move |it| it.lacks_binary == lacks_binary);
        types.map(|it| it.name.clone())
    };
    let findings = [
        Finding::warning("column types have no binary format, so values are sent as text")
            .code(&source::BINARY_MISSING)
            .next(source::BINARY_MISSING.next)
            .if_any(names(true)),
        Finding::note("consumers must decode user-defined column types").if_any(names(false)),
    ];
    Ok(or_passed(
        findings,
        "all columns have built-in types with a binary format",
    ))
}

pub(super) fn generated(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let publication = facts.catalog.as_ref()?.publication.as_ref();
    let omits_stored = !publication.is_some_and(|it| it.generated);
    let is_affected =
        |it: &TableDetails| it.has_virtual_columns || omits_stored && it.has_stored_columns;
    let note = Finding::note("changes of these tables omit generated columns")
        .next("compute them in consumers; PostgreSQL 18 can publish stored ones")
        .if_any(names(facts, is_affected)?);
    Ok(or_passed([note], "no generated column is omitted"))
}
