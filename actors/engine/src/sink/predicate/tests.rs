//! Tests of row filters. The expected results are those of PostgreSQL.

use std::sync::Arc;

use pgcapture_values::from_text;

use super::*;
use crate::sink::cells::Cell;
use crate::sink::testing::{INT8, TEXT, schema};

/// Evaluates a condition on a table `(c, absent)`, where `c` has this type and value.
fn result(condition: &str, oid: u32, value: Option<&str>) -> Result<Option<bool>, String> {
    let table = schema("t", 1, &[("c", oid), ("absent", INT8)]);
    let table = Table::new(&table, Arc::default());
    let cell = value.map_or(Cell::Null, |text| {
        let mut bytes = Vec::new();
        match from_text::put(oid, text, &mut bytes) {
            Some(()) => Cell::Binary(bytes.leak()),
            None => Cell::Binary(text.as_bytes()),
        }
    });
    let predicate = Predicate::parse(condition)?.bind(&table, true)?;
    Ok(predicate.matches(&table, &Cells::from_iter([cell, Cell::Absent])))
}

#[test]
fn comparisons_follow_the_columns_type() {
    for (condition, oid, value, expected) in [
        ("c = 7", INT8, "7", true),
        ("C <> 7", INT8, "7", false),
        ("\"c\" >= -7", 21, "-7", true),
        ("c < 7.5", 23, "7", true),
        (
            "c < 99999999999999999999",
            INT8,
            "9223372036854775807",
            true,
        ),
        ("c = 10.50", 1700, "10.5000", true),
        ("c > 9.99", 1700, "10", true),
        ("c > -0.5", 1700, "-0.45", true),
        ("c <= -10", 1700, "-9.9", false),
        ("c = -0", 1700, "0.00", true),
        ("c > 1000", 1700, "NaN", true),
        ("c > 1", 701, "NaN", true),
        ("c = 0.1", 700, "0.1", false),
        ("c", 16, "t", true),
        ("NOT c", 16, "t", false),
        ("c = false", 16, "f", true),
        ("c = 'it''s; a:b'", TEXT, "it's; a:b", true),
        ("c = 'a'", TEXT, "a ", false),
        ("c = 'a'", 1042, "a  ", true),
        ("c in ('a', 'b')", 1043, "b", true),
        ("c not in ('a', 'b')", 1043, "b", false),
        (
            "c = 'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11'",
            2950,
            "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11",
            true,
        ),
        ("c = '1999-12-31'", 1082, "1999-12-31", true),
        ("c > '2030-01-01'", 1082, "infinity", true),
        ("c >= '2030-01-31'", 1114, "2030-01-31 00:00:00", true),
        (
            "c = '2030-01-31 10:00+02'",
            1184,
            "2030-01-31 08:00:00+00",
            true,
        ),
        ("c = 1 or c = 2 and c = 3", INT8, "1", true),
        ("(c = 1 or c = 2) and c = 3", INT8, "1", false),
    ] {
        assert_eq!(
            result(condition, oid, Some(value)),
            Ok(Some(expected)),
            "{condition}"
        );
    }
}

#[test]
fn null_matches_only_a_test_for_null() {
    for (condition, expected) in [
        ("c = 1", false),
        ("c <> 1", false),
        ("not (c = 1)", false),
        ("c not in (1, 2)", false),
        ("c is not null", false),
        ("c is null", true),
        ("c = 1 or c is null", true),
    ] {
        assert_eq!(
            result(condition, INT8, None),
            Ok(Some(expected)),
            "{condition}"
        );
    }
}

#[test]
fn an_absent_value_matters_only_if_the_result_depends_on_it() {
    for (condition, expected) in [
        ("absent = 1", None),
        ("absent is null", None),
        ("c = 1 and absent = 1", None),
        ("c = 2 and absent = 1", Some(false)),
        ("c = 1 or absent = 1", Some(true)),
    ] {
        assert_eq!(
            result(condition, INT8, Some("1")),
            Ok(expected),
            "{condition}"
        );
    }
}

#[test]
fn unsupported_conditions_are_errors() {
    let deep = format!("{}c{}", "(".repeat(1_000), ")".repeat(1_000));
    for (condition, oid, hint) in [
        ("", INT8, "expected a column"),
        ("c = ", INT8, "expected a number"),
        ("c = null", INT8, "expected a number"),
        ("c = 1 1", INT8, "unexpected text"),
        ("c like 'a%'", TEXT, "unexpected text"),
        ("c + 1 = 2", INT8, "unexpected character"),
        ("c in ()", INT8, "expected a number"),
        (&deep, 16, "nesting"),
        ("missing = 1", INT8, "no column \"missing\""),
        ("c = '1'", INT8, "cannot be compared"),
        ("c = 1-2", INT8, "cannot be compared"),
        ("c < 'a'", TEXT, "only =, <> and IN"),
        ("c = '{}'", 3802, "cannot be compared"),
        ("c = 'sad'", 20_000, "no longer has the type"),
        ("c > '2030-01-31 08:00'", 1184, "needs an offset"),
    ] {
        let error = result(condition, oid, None).unwrap_err();
        assert!(error.contains(hint), "{condition}: {error}");
    }
}
