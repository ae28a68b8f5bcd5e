//! Finds the copied objects that the source's role cannot read, or that would differ on the replica.

use std::collections::HashMap;

use pgcapture_engine::{
    apply::upgrade::listed,
    codes::{ErrorCode, dump_source, initial_copy as codes},
    tables::coverage::Publication,
};

use super::Plan;
use crate::postgres::{
    Connection, PgError,
    catalog::{self, oid_columns_sql},
};

/// The database's locale. The columns differ between major versions, and `UTF-8` has several spellings.
pub(super) const LOCALE: &str = "SELECT replace(concat_ws(' ', \
     CASE j->>'datlocprovider' WHEN 'i' THEN 'ICU' WHEN 'b' THEN 'builtin' END, \
     coalesce(j->>'datlocale', j->>'daticulocale', j->>'datcollate'), nullif(j->>'datctype', j->>'datcollate')), 'utf8', 'UTF-8') \
     FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()";

const ROW_SECURITY: &str =
    "SELECT id::regclass::text FROM unnest($1::oid[]) id WHERE row_security_active(id)";

const UNREADABLE_SEQUENCES: &str = "SELECT c.oid::regclass::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE format('\"%s\".\"%s\"', replace(nspname, '\"', '\"\"'), replace(relname, '\"', '\"\"')) = ANY ($1) \
     AND relkind = 'S' AND NOT (has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE'))";

/// The collation with the OID 100 is the database's default.
const TEXT_RANGES: &str = "SELECT partrelid::regclass::text FROM pg_partitioned_table WHERE partstrat = 'r' \
     AND 100 = ANY (partcollation) AND partrelid IN (SELECT pg_partition_ancestors(id) FROM unnest($1::oid[]) id) ORDER BY 1";

const ENUM_HASHES: &str = "SELECT partrelid::regclass::text FROM pg_partitioned_table \
     WHERE partstrat = 'h' AND EXISTS (SELECT FROM pg_opclass WHERE oid = ANY (partclass) AND opcintype = 'anyenum'::regtype) \
     AND partrelid IN (SELECT pg_partition_ancestors(id) FROM unnest($1::oid[]) id) ORDER BY 1";

const REFERENCES: &str = "SELECT format('%I of %s', conname, conrelid::regclass) FROM pg_constraint \
     WHERE contype = 'f' AND conrelid = ANY ($1) AND confrelid = ANY ($2) ORDER BY 1";

const COLUMNS: &str = "SELECT attrelid, attname, format('%s.%I', attrelid::regclass, attname) AS name FROM pg_attribute \
     WHERE attrelid = ANY ($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY 1, attnum";

pub(super) struct Problem {
    pub(super) error_code: &'static ErrorCode,
    pub(super) text: String,
}

/// Returns a problem that lists `names`, or `None` if `names` is empty.
fn problem(error_code: &'static ErrorCode, what: &str, names: &[String]) -> Option<Problem> {
    let text = format!("{what}: {}", listed(names));
    (!names.is_empty()).then_some(Problem { error_code, text })
}

fn oids(plan: &Plan) -> Vec<u32> {
    plan.tables.iter().map(|table| table.oid).collect()
}

/// Returns the problems that would make the copy fail.
pub(super) async fn errors(source: &mut Connection, plan: &Plan) -> Result<Vec<Problem>, PgError> {
    let secured = source.query_column(ROW_SECURITY, &[&oids(plan)]).await?;
    let sequences = source
        .query_column(UNREADABLE_SEQUENCES, &[&plan.sequences])
        .await?;
    let filled = plan.tables.iter().filter(|it| it.size.pages > 0);
    let filled = Vec::from_iter(filled.map(|it| it.oid));
    let hashed = source.query_column(ENUM_HASHES, &[&filled]).await?;
    let problems = [
        problem(
            &codes::ENUM_HASH,
            "tables that are partitioned by the hash of an enum",
            &hashed,
        ),
        problem(
            &dump_source::ROW_SECURITY,
            "row security hides rows from the source's role",
            &secured,
        ),
        problem(
            &dump_source::NO_SELECT,
            "the source's role may not read these sequences",
            &sequences,
        ),
    ];
    Ok(problems.into_iter().flatten().collect())
}

pub(super) async fn warnings(
    source: &mut Connection,
    plan: &Plan,
    publication: &str,
) -> Result<Vec<Problem>, PgError> {
    let publication = catalog::publication(source, publication).await?;
    let operations = publication.iter().flat_map(Publication::omitted_operations);
    let operations = Vec::from_iter(operations.map(str::to_owned));
    let tables = oids(plan);
    let oid_columns = source
        .query_column(&oid_columns_sql("SELECT unnest($1)"), &[&tables])
        .await?;
    let filtered = plan.tables.iter().filter(|it| it.row_filter.is_some());
    let filtered = Vec::from_iter(filtered.map(|it| it.oid));
    let references = source
        .query_column(REFERENCES, &[&tables, &filtered])
        .await?;
    let by_oid: HashMap<_, _> = plan.tables.iter().map(|it| (it.oid, it)).collect();
    let mut unpublished = Vec::new();
    for row in source.query(COLUMNS, &[&tables]).await? {
        let (table, column): (u32, String) = (row.get("attrelid")?, row.get("attname")?);
        if by_oid.get(&table).is_some_and(|it| it.omits(&column)) {
            unpublished.push(row.get("name")?);
        }
    }
    let problems = [
        problem(
            &codes::OID_COLUMNS,
            "columns that store OIDs, which differ on the replica",
            &oid_columns,
        ),
        problem(
            &codes::PARTLY_PUBLISHED,
            "unpublished operations, which the replica will miss",
            &operations,
        ),
        problem(
            &codes::PARTLY_PUBLISHED,
            "unpublished columns, which get their default on the replica",
            &unpublished,
        ),
        problem(
            &codes::PARTLY_PUBLISHED,
            "foreign keys to a table with a row filter",
            &references,
        ),
    ];
    Ok(problems.into_iter().flatten().collect())
}

/// Describes the effect of a replica whose locale is `to` instead of `from`.
pub(super) async fn other_locale(
    source: &mut Connection,
    plan: &Plan,
    from: &str,
    to: &str,
) -> Result<Problem, PgError> {
    let text = format!("the source has the locale {from}, but the replica has {to}");
    let tables = source.query_column(TEXT_RANGES, &[&oids(plan)]).await?;
    let error_code = &codes::OTHER_LOCALE;
    let partitioned = problem(
        error_code,
        &format!("{text}; rows may belong to other partitions in"),
        &tables,
    );
    Ok(partitioned.unwrap_or(Problem { error_code, text }))
}
