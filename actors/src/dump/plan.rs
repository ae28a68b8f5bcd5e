//! Plans the tables of a dump from the request and a dump source's catalog.
//!
//! A heap that matches several names or patterns is dumped once. A problem with any table rejects
//! the whole request, so that a user never silently gets a partial dump.

use std::collections::BTreeMap;

use pgcapture_engine::{
    cluster::{DumpOptions, PageSelection, PlannedTable},
    codes,
    dump::{PageRange, TableName},
};

use super::{DumpError, RangeRetryPolicy, ResolvedTable, ResolvedTables};
use crate::cursors::SubscriptionId;

/// A request to create a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpRequest {
    /// The URI exactly as the requester wrote it.
    pub uri: String,
    /// The subscription that the URI resolves to.
    pub subscription: SubscriptionId,
    pub tables: Vec<TableRequest>,
    pub options: DumpOptions,
}

/// A table or table pattern in a dump request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRequest {
    /// A name such as `public.orders`, or a pattern such as `public.*`.
    pub pattern: String,
    /// The pages to dump, or empty for the whole table. Allowed only if the name resolves to a
    /// single heap.
    pub pages: Vec<PageRange>,
}

/// A range in the form that existing external schedulers submit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledRange {
    pub table: TableName,
    /// Pages beyond the end of the table contain no rows and are not an error.
    pub pages: PageRange,
}

/// Plans tables given by names and patterns, optionally with page ranges. Fails with the error of
/// the first table that cannot be dumped as requested.
pub(super) fn tables(
    requests: &[TableRequest],
    found: ResolvedTables,
) -> Result<Vec<PlannedTable>, DumpError> {
    let tables = without_problems(found)?;
    let mut by_hand: BTreeMap<String, Vec<PageRange>> = BTreeMap::new();
    for request in requests.iter().filter(|request| !request.pages.is_empty()) {
        let known = by_hand.entry(request.pattern.clone()).or_default();
        known.extend_from_slice(&request.pages);
    }
    let planned = plan(tables, &mut by_hand, true)?;
    if let Some(name) = by_hand.into_keys().next() {
        return Err(not_one_heap(&name));
    }
    Ok(planned)
}

/// Plans tables from the page ranges of an existing external scheduler. Pages beyond the end of a
/// table contain no rows and are not an error. Fails with the error of the first table that cannot
/// be dumped as requested.
pub(super) fn scheduled(
    ranges: &[ScheduledRange],
    found: ResolvedTables,
) -> Result<Vec<PlannedTable>, DumpError> {
    let tables = without_problems(found)?;
    let mut by_hand: BTreeMap<String, Vec<PageRange>> = BTreeMap::new();
    for range in ranges {
        let known = by_hand.entry(range.table.to_string()).or_default();
        known.push(range.pages);
    }
    let tables = tables
        .into_iter()
        .filter(|table| by_hand.contains_key(&table.heap.name.to_string()))
        .collect();
    let planned = plan(tables, &mut by_hand, false)?;
    if let Some(name) = by_hand.into_keys().next() {
        return Err(not_one_heap(&name));
    }
    Ok(planned)
}

/// Returns the distinct table names of a schedule, in order of first appearance.
pub(super) fn names(ranges: &[ScheduledRange]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    let mut known = std::collections::BTreeSet::new();
    for range in ranges {
        if known.insert(&range.table) {
            names.push(range.table.to_string());
        }
    }
    names
}

fn without_problems(found: ResolvedTables) -> Result<Vec<ResolvedTable>, DumpError> {
    let count = found.problems.len();
    let mut problems = found.problems.into_iter();
    let Some(mut first) = problems.next() else {
        if found.tables.is_empty() {
            let what = "no table matches the request".to_owned();
            return Err(rejected(&codes::dump::BAD_REQUEST, what));
        }
        return Ok(found.tables);
    };
    if count > 1 {
        first.message = format!("{}; and {} more cannot be dumped", first.message, count - 1);
    }
    Err(first)
}

/// Plans each table. `by_hand` holds the explicitly requested page ranges by table name. Used entries are removed from
/// it.
fn plan(
    tables: Vec<ResolvedTable>,
    by_hand: &mut BTreeMap<String, Vec<PageRange>>,
    ends_matter: bool,
) -> Result<Vec<PlannedTable>, DumpError> {
    let mut planned: BTreeMap<u32, usize> = BTreeMap::new();
    let mut plans = Vec::with_capacity(tables.len());
    for table in tables {
        let index = plans.len();
        if *planned.entry(table.heap.oid).or_insert(index) != index {
            continue;
        }
        let wanted = match by_hand.remove(&table.heap.name.to_string()) {
            Some(ranges) => {
                let end = ends_matter.then_some(table.layout.pages_end);
                check(&table.heap.name, &ranges, end)?;
                PageSelection::Ranges(ranges)
            }
            None => PageSelection::Whole,
        };
        plans.push(PlannedTable {
            heap: table.heap,
            wanted,
            layout: table.layout,
            needs_sweep: table.needs_sweep,
        });
    }
    Ok(plans)
}

fn check(table: &TableName, ranges: &[PageRange], end: Option<u32>) -> Result<(), DumpError> {
    for pages in ranges {
        if pages.first > pages.last {
            let what = format!(
                "invalid page range {}-{} of {table}: the first page is after the last",
                pages.first, pages.last
            );
            return Err(rejected(&codes::dump::PAGES_BACKWARDS, what));
        }
        // Allow page 0 of an empty table, because the first insert creates that page.
        if let Some(end) = end.filter(|end| pages.first >= (*end).max(1)) {
            let what = format!(
                "pages {pages} are beyond the end of {table}, which has {end} pages, numbered \
                 from 0"
            );
            return Err(rejected(&codes::dump::PAGES_BEYOND_END, what));
        }
    }
    Ok(())
}

fn not_one_heap(name: &str) -> DumpError {
    let what = format!(
        "page ranges require a single table with its own storage, and \"{name}\" is not one: specify \
         schema.table, and list each partition of a partitioned table separately"
    );
    rejected(&codes::dump::BAD_REQUEST, what)
}

fn rejected(error_code: &'static codes::ErrorCode, message: String) -> DumpError {
    DumpError {
        error_code,
        message,
        retry_policy: RangeRetryPolicy::Fail,
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{cluster::TableLayout, codes::dump_source, dump::Heap};

    use super::*;

    fn name(table: &str) -> TableName {
        TableName {
            schema: "public".to_owned(),
            table: table.to_owned(),
        }
    }

    fn found(tables: &[(&str, u32, u32)]) -> ResolvedTables {
        let table = |(table, oid, pages_end): &(&str, u32, u32)| ResolvedTable {
            heap: Heap {
                name: name(table),
                label: name(table),
                oid: *oid,
                filenode: *oid,
            },
            layout: TableLayout {
                pages_end: *pages_end,
                ..TableLayout::default()
            },
            needs_sweep: table.starts_with("wide"),
            sharing: Default::default(),
        };
        ResolvedTables {
            tables: tables.iter().map(table).collect(),
            problems: Vec::new(),
        }
    }

    fn request(pattern: &str, pages: &[(u32, u32)]) -> TableRequest {
        TableRequest {
            pattern: pattern.to_owned(),
            pages: ranges(pages),
        }
    }

    fn ranges(pages: &[(u32, u32)]) -> Vec<PageRange> {
        let range = |(first, last): &(u32, u32)| PageRange {
            first: *first,
            last: *last,
        };
        pages.iter().map(range).collect()
    }

    #[test]
    fn whole_tables_and_page_ranges_are_planned_as_asked() {
        let requests = [
            request("public.*", &[]),
            request("public.orders", &[(0, 4), (3, 500)]),
            request("public.orders", &[(9, 9)]),
        ];
        let tables_found = found(&[("orders", 1, 10), ("wide", 2, 5), ("orders", 1, 10)]);
        let planned = tables(&requests, tables_found).unwrap();
        assert_eq!(planned.len(), 2, "a heap must be planned only once");
        let wanted = PageSelection::Ranges(ranges(&[(0, 4), (3, 500), (9, 9)]));
        assert_eq!(planned[0].wanted, wanted);
        assert!(!planned[0].needs_sweep);
        assert_eq!(planned[1].wanted, PageSelection::Whole);
        assert!(planned[1].needs_sweep, "changes may omit TOASTed values");
    }

    #[test]
    fn wrong_page_ranges_are_refused_with_their_code() {
        for (pages_end, pages, code) in [
            (10, (9, 3), Some("PGC-E02")),
            (10, (10, 12), Some("PGC-E03")),
            (10, (9, 12), None),
            (0, (0, 0), None),
            (0, (1, 1), Some("PGC-E03")),
        ] {
            let requests = [request("public.orders", &[pages])];
            let planned = tables(&requests, found(&[("orders", 1, pages_end)]));
            let found_code = planned.err().map(|error| error.error_code.code);
            assert_eq!(found_code, code, "{pages:?} of {pages_end}");
        }
    }

    #[test]
    fn page_ranges_need_one_heap() {
        for pattern in ["public.*", "public.partitioned", "orders"] {
            let requests = [request(pattern, &[(0, 1)])];
            let error = tables(&requests, found(&[("orders", 1, 10)])).unwrap_err();
            assert_eq!(error.error_code.code, "PGC-E07");
            assert!(error.message.contains(pattern), "{}", error.message);
        }
    }

    #[test]
    fn table_problems_reported_by_the_dump_source_are_propagated() {
        let problem = || DumpError {
            error_code: &dump_source::NO_SELECT,
            message: "the role may not read table public.secret".to_owned(),
            retry_policy: RangeRetryPolicy::Fail,
        };
        let with_problems = |problems| ResolvedTables {
            problems,
            ..found(&[("orders", 1, 10)])
        };
        let requests = [request("public.*", &[])];
        let error = tables(&requests, with_problems(vec![problem()])).unwrap_err();
        assert_eq!(error.error_code.code, "PGC-E28");
        let three = vec![problem(), problem(), problem()];
        let error = tables(&requests, with_problems(three)).unwrap_err();
        assert!(error.message.ends_with("and 2 more cannot be dumped"));
        let error = tables(&requests, found(&[])).unwrap_err();
        assert_eq!(error.error_code.code, "PGC-E07");
    }

    #[test]
    fn a_schedule_takes_ranges_beyond_the_end_and_names_each_table_once() {
        let range = |table: &str, first, last| ScheduledRange {
            table: name(table),
            pages: PageRange { first, last },
        };
        let schedule = [
            range("b", 0, 9),
            range("a", 0, 0),
            range("b", 10, 5_000),
            range("b", 6_000, 6_001),
        ];
        assert_eq!(names(&schedule), ["public.b", "public.a"]);
        let planned = scheduled(&schedule, found(&[("a", 1, 0), ("b", 2, 10)])).unwrap();
        let wanted = PageSelection::Ranges(ranges(&[(0, 9), (10, 5_000), (6_000, 6_001)]));
        assert_eq!(planned[1].wanted, wanted);

        let partitioned = scheduled(&schedule, found(&[("b", 2, 10), ("leaf", 3, 1)]));
        assert!(partitioned.unwrap_err().message.contains("public.a"));
        let backwards = scheduled(&[range("b", 5, 1)], found(&[("b", 2, 10)]));
        assert_eq!(backwards.unwrap_err().error_code.code, "PGC-E02");
    }
}
