//! Tests every line of the type table in the crate's documentation, using the bytes that PostgreSQL
//! sends (`COPY (SELECT …) TO STDOUT (FORMAT binary)`).

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

use std::{
    collections::BTreeSet, fmt::Debug, net::IpAddr, ops::Bound, str::FromStr, time::SystemTime,
};

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use pgcapture::{
    Lsn, Value,
    decode::{self, ValueError},
    types::{Array, Date, Inet, Interval, Numeric, Range, Timestamp},
};
use postgres_types::FromSql;
use rust_decimal::Decimal;
use uuid::Uuid;

/// OIDs in the range that a database assigns to user-defined types.
const MOOD: u32 = 16_385;
const MOODS: u32 = 16_384;
const AGE: u32 = 16_390;
const AGES: u32 = 16_389;
const SPAN: u32 = 16_394;
const TREE: u32 = 16_400;

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<_> = hex
        .chars()
        .map(|digit| digit.to_digit(16).unwrap())
        .collect();
    digits
        .chunks(2)
        .map(|pair| (pair[0] * 16 + pair[1]) as u8)
        .collect()
}

fn read<T: for<'a> FromSql<'a>>(oid: u32, hex: &str) -> Result<T, ValueError> {
    let bytes = bytes(hex);
    decode::sql(Value::Binary { oid, bytes: &bytes })
}

/// The lines of the type table that have been tested.
#[derive(Default)]
struct TestedLines(BTreeSet<String>);

impl TestedLines {
    /// Decodes a value, compares it with `wanted`, and marks `line` as tested. A line is identified
    /// by its first column.
    fn is<T>(&mut self, line: &str, oid: u32, hex: &str, wanted: T)
    where
        T: for<'a> FromSql<'a> + PartialEq + Debug,
    {
        let value: T = read(oid, hex).unwrap_or_else(|error| panic!("{line}, {hex}: {error}"));
        assert_eq!(value, wanted, "{line}");
        self.0.insert(line.to_owned());
    }

    fn numbers(&mut self) {
        let whole = "`smallint`, `integer`, `bigint`";
        self.is(whole, 21, "fff9", -7_i16);
        self.is(whole, 21, "fff9", -7_i32);
        self.is(whole, 21, "fff9", -7_i64);
        self.is(whole, 23, "00011170", 70_000_i32);
        self.is(whole, 23, "00011170", 70_000_i64);
        self.is(whole, 20, "000000012a05f200", 5_000_000_000_i64);
        self.is("`oid`", 26, "ee6b2800", 4_000_000_000_u32);
        self.is("`oid`", 26, "ee6b2800", 4_000_000_000_i64);
        let real = "`real`, `double precision`";
        self.is(real, 700, "3fc00000", 1.5_f32);
        self.is(real, 700, "3fc00000", 1.5_f64);
        self.is(real, 701, "c002000000000000", -2.25_f64);
        let price = "0004000200000004000c0d801ed204b0";
        self.is(
            "`numeric`",
            1700,
            price,
            Decimal::from_str("1234567890.1200").unwrap(),
        );
        for (hex, text) in [
            (price, "1234567890.1200"),
            ("0001fffe4000000503e8", "-0.00001"),
            ("00000000c0000000", "NaN"),
            ("00000000d0000020", "Infinity"),
            ("0000000000000000", "0"),
            ("00010002000000000001", "100000000"),
            (
                "000b000900000001007b11d722c509291a85007b11d722c509291a851388",
                "123456789012345678901234567890123456789.5",
            ),
        ] {
            assert_eq!(read::<Numeric>(1700, hex).unwrap().as_str(), text);
        }
        self.is("`boolean`", 16, "01", true);
        self.is(
            "`pg_lsn`",
            3220,
            "00000016b374d848",
            Lsn::new(0x16_B374_D848),
        );
    }

    fn texts(&mut self) {
        let line = "`text`, `varchar`, `char`, `name`, `xml`, `citext`, `ltree`";
        self.is(line, 25, "6772c3bc6e", "grün".to_owned());
        self.is(line, 1043, "6162", "ab".to_owned());
        self.is(line, 1042, "616220", "ab ".to_owned());
        self.is(line, 18, "78", "x".to_owned());
        self.is(line, 18, "00", String::new());
        self.is(line, 19, "6162", "ab".to_owned());
        self.is(line, 142, "3c612f3e", "<a/>".to_owned());
        self.is(line, TREE, "01612e62", "a.b".to_owned());
        self.is("enums", MOOD, "736164", "sad".to_owned());
        let line = "`bytea`, and text that is not UTF-8";
        self.is(line, 17, "00ff", vec![0, 255_u8]);
        self.is(line, 25, "fc", vec![0xFC_u8]);
        let line = "`json`, `jsonb`";
        self.is(
            line,
            114,
            "7b2261223a20312e31307d",
            r#"{"a": 1.10}"#.to_owned(),
        );
        self.is(
            line,
            3802,
            "017b2261223a20312e31307d",
            r#"{"a": 1.10}"#.to_owned(),
        );
        self.is(
            line,
            3802,
            "017b2261223a20312e31307d",
            serde_json::json!({"a": 1.1}),
        );
        let uuid = "a0eebc999c0b4ef8bb6d6bb9bd380a11";
        self.is("`uuid`", 2950, uuid, Uuid::from_str(uuid).unwrap());
    }

    fn times(&mut self) {
        let (date, time) = ("00002279", "0000000b187d38e0");
        let moment = "0002b583ce03da00";
        let day = NaiveDate::from_ymd_opt(2024, 2, 29).unwrap();
        let clock = NaiveTime::from_hms_micro_opt(13, 14, 15, 500_000).unwrap();
        let at = day.and_hms_micro_opt(13, 14, 15, 123_456).unwrap();
        let parse = |text: &str| text.parse::<jiff::Timestamp>().unwrap();
        let zoned = parse("2024-02-29T13:14:15.123456Z");
        let civil = |text: &str| text.parse::<jiff::civil::DateTime>().unwrap();
        let both = "`timestamptz`, `timestamp`";
        self.is(both, 1184, moment, SystemTime::from(at.and_utc()));
        self.is(both, 1114, moment, SystemTime::from(at.and_utc()));
        self.is::<DateTime<Utc>>("`timestamptz`", 1184, moment, at.and_utc());
        self.is("`timestamptz`", 1184, moment, zoned);
        self.is::<NaiveDateTime>("`timestamp`", 1114, moment, at);
        self.is(
            "`timestamp`",
            1114,
            moment,
            civil("2024-02-29T13:14:15.123456"),
        );
        self.is("`date`", 1082, date, day);
        self.is("`date`", 1082, date, civil("2024-02-29T00:00").date());
        self.is("`time`", 1083, time, clock);
        self.is("`time`", 1083, time, civil("2024-02-29T13:14:15.5").time());
        let line = "dates and times with `infinity`";
        self.is(line, 1082, "7fffffff", Date::<NaiveDate>::PosInfinity);
        self.is(
            line,
            1184,
            "7fffffffffffffff",
            Timestamp::<DateTime<Utc>>::PosInfinity,
        );
        self.is(line, 1184, moment, Timestamp::Value(at.and_utc()));
        let interval = Interval {
            months: 14,
            days: -3,
            micros: ((4 * 60 + 5) * 60 + 6) * 1_000_000 + 700_000,
        };
        self.is(
            "`interval`",
            1186,
            "000000036c966ee0fffffffd0000000e",
            interval,
        );
    }

    fn addresses_and_ranges(&mut self) {
        let line = "`inet`, `cidr`";
        for (oid, hex, text) in [
            (869, "02180004c0a80709", "192.168.7.9/24"),
            (
                869,
                "0340001020010db8000000000000000000000001",
                "2001:db8::1/64",
            ),
            (650, "021001040a010000", "10.1.0.0/16"),
        ] {
            let (address, prefix) = text.split_once('/').unwrap();
            let address: IpAddr = address.parse().unwrap();
            let prefix = prefix.parse().unwrap();
            self.is(line, oid, hex, Inet { address, prefix });
            self.is(line, oid, hex, address);
        }
        let whole = Range::Between(Bound::Included(1), Bound::Excluded(5));
        self.is("ranges", 3904, "0200000004000000010000000400000005", whole);
        self.is("ranges", 3904, "01", Range::<i32>::Empty);
        let open = Range::Between(Bound::Unbounded, Bound::Excluded(5_i64));
        self.is("ranges", 3926, "08000000080000000000000005", open);
        let days = [(2024, 2, 29), (2024, 3, 2)];
        let [from, to] = days.map(|(y, m, d)| NaiveDate::from_ymd_opt(y, m, d).unwrap());
        let days = Range::Between(Bound::Included(from), Bound::Excluded(to));
        self.is("ranges", 3912, "020000000400002279000000040000227b", days);
        let own = Range::Between(Bound::Included(1.5), Bound::Included(2.5));
        let hex = "06000000083ff8000000000000000000084004000000000000";
        self.is("ranges", SPAN, hex, own);
    }

    fn arrays_and_domains(&mut self) {
        let two = "000000010000000000000017000000020000000100000004000000010000000400000002";
        self.is("arrays", 1007, two, vec![1_i32, 2]);
        self.is("arrays", 1007, two, vec![1_i64, 2]);
        self.is(
            "arrays",
            1016,
            "000000000000000000000014",
            Vec::<i64>::new(),
        );
        let texts = "000000010000000000000019000000020000000100000001610000000162";
        self.is("arrays", 1009, texts, vec!["a".to_owned(), "b".to_owned()]);
        let with_null = "00000001000000010000001900000002000000010000000161ffffffff";
        self.is("arrays", 1009, with_null, vec![Some("a".to_owned()), None]);
        let reals = "0000000100000001000002bc0000000200000001000000043fc00000ffffffff";
        self.is("arrays", 1021, reals, vec![Some(1.5_f64), None]);
        let moods = "000000010000000000004001000000020000000100000005686170707900000003736164";
        self.is(
            "arrays",
            MOODS,
            moods,
            vec!["happy".to_owned(), "sad".to_owned()],
        );
        let nested = "000000020000000000000017000000020000000100000002000000010000000400000001\
                      000000040000000200000004000000030000000400000004";
        let nested_as = |values| Array {
            dimensions: vec![2, 2],
            values,
        };
        let line = "multidimensional arrays";
        self.is(line, 1007, nested, nested_as(vec![1_i64, 2, 3, 4]));
        self.is("domains", AGE, "0000002a", 42_i32);
        self.is("domains", AGE, "0000002a", 42_i64);
        let ages = "000000010000000000004006000000020000000100000004000000010000000400000002";
        self.is("domains", AGES, ages, vec![1_i64, 2]);
    }
}

#[test]
fn every_row_of_the_documented_type_table_decodes() {
    let mut seen = TestedLines::default();
    seen.numbers();
    seen.texts();
    seen.times();
    seen.addresses_and_ranges();
    seen.arrays_and_domains();
    let lines = include_str!("../../src/lib.rs").lines();
    let table = lines.filter_map(|line| line.strip_prefix("//! | ")?.split(" | ").next());
    let table: BTreeSet<_> = table
        .filter(|line| !["PostgreSQL", "---"].contains(line))
        .collect();
    let seen: BTreeSet<_> = seen.0.iter().map(String::as_str).collect();
    assert_eq!(seen, table, "the table and the tests know the same lines");
}

#[test]
fn mismatched_types_are_rejected_and_never_guessed() {
    let rejected = |result: Result<String, ValueError>| result.unwrap_err().to_string();
    // A domain over an integer type must not decode as text or as a float.
    assert!(matches!(
        read::<String>(AGE, "0000002a"),
        Err(ValueError::Mismatch)
    ));
    assert!(matches!(
        read::<f32>(AGE, "0000002a"),
        Err(ValueError::Mismatch)
    ));
    assert!(matches!(
        read::<f64>(AGE, "0000002a"),
        Err(ValueError::Mismatch)
    ));
    assert!(matches!(
        read::<f64>(AGE, "000000000000002a"),
        Err(ValueError::Mismatch)
    ));
    // Integers are never narrowed, even if the value would fit.
    assert!(matches!(
        read::<i32>(20, "0000000000000001"),
        Err(ValueError::Mismatch)
    ));
    assert!(matches!(
        read::<i32>(AGE, "0000000000000001"),
        Err(ValueError::Mismatch)
    ));
    assert!(rejected(read(25, "fc")).contains("SQL_ASCII"));
    let with_null = "00000001000000010000001900000002000000010000000161ffffffff";
    let error = read::<Vec<String>>(1009, with_null).unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("make the field Vec<Option<String>>"),
        "{error}"
    );
}

#[test]
fn damaged_values_are_errors_and_never_a_panic() {
    let samples = [
        (
            1007,
            "000000010000000000000017000000020000000100000004000000010000000400000002",
        ),
        (3904, "0200000004000000010000000400000005"),
        (1700, "0004000200000004000c0d801ed204b0"),
        (1186, "000000036c966ee0fffffffd0000000e"),
        (869, "02180004c0a80709"),
        (
            AGES,
            "000000010000000000004006000000020000000100000004000000010000000400000002",
        ),
    ];
    for (oid, hex) in samples {
        let whole = bytes(hex);
        for at in 0..whole.len() {
            for damaged in [whole[..at].to_vec(), {
                let mut flipped = whole.clone();
                flipped[at] ^= 0xFF;
                flipped
            }] {
                let value = Value::Binary {
                    oid,
                    bytes: &damaged,
                };
                let _read = decode::sql::<Vec<i64>>(value).is_ok();
                let _read = decode::sql::<Array<i64>>(value).is_ok();
                let _read = decode::sql::<Range<i32>>(value).is_ok();
                let _read = decode::sql::<Numeric>(value).is_ok();
                let _read = decode::sql::<Interval>(value).is_ok();
                let _read = decode::sql::<Inet>(value).is_ok();
                let _read = decode::sql::<String>(value).is_ok();
            }
        }
    }
}

/// Asserts that the binary and text formats decode to the same value.
fn same<T>(oid: u32, hex: &str, text: &str)
where
    T: for<'a> FromSql<'a> + PartialEq + Debug,
{
    let from_text: Result<T, _> = decode::sql(Value::Text { oid, text });
    let from_text = from_text.unwrap_or_else(|error| panic!("{text}: {error:?}"));
    assert_eq!(from_text, read(oid, hex).unwrap(), "{text}");
}

#[test]
fn text_and_binary_values_decode_identically() {
    same::<i64>(23, "00011170", "70000");
    same::<f64>(701, "c002000000000000", "-2.25");
    same::<bool>(16, "01", "t");
    for (hex, text) in [
        ("0004000200000004000c0d801ed204b0", "1234567890.1200"),
        ("0001fffe4000000503e8", "-0.00001"),
        ("00000000c0000000", "NaN"),
        ("0000000000000000", "0"),
        ("00010002000000000001", "100000000"),
    ] {
        same::<Numeric>(1700, hex, text);
    }
    let uuid = "a0eebc999c0b4ef8bb6d6bb9bd380a11";
    same::<Uuid>(2950, uuid, "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11");
    same::<Vec<u8>>(17, "00ff", "\\x00ff");
    same::<Lsn>(3220, "00000016b374d848", "16/B374D848");
    same::<serde_json::Value>(3802, "017b2261223a20312e31307d", r#"{"a": 1.10}"#);
    same::<NaiveDate>(1082, "00002279", "2024-02-29");
    same::<Date<NaiveDate>>(1082, "7fffffff", "infinity");
    same::<NaiveTime>(1083, "0000000b187d38e0", "13:14:15.5");
    let moment = "0002b583ce03da00";
    same::<NaiveDateTime>(1114, moment, "2024-02-29 13:14:15.123456");
    same::<DateTime<Utc>>(1184, moment, "2024-02-29 18:44:15.123456+05:30");
    same::<DateTime<Utc>>(1184, moment, "2024-02-29 10:14:15.123456-03");
    let interval = "000000036c966ee0fffffffd0000000e";
    same::<Interval>(1186, interval, "1 year 2 mons -3 days 04:05:06.7");
    same::<Inet>(869, "02180004c0a80709", "192.168.7.9/24");
    same::<Inet>(
        869,
        "0380001020010db8000000000000000000000001",
        "2001:db8::1",
    );
}

#[test]
fn text_and_binary_arrays_and_ranges_decode_identically() {
    let with_null = "00000001000000010000001900000002000000010000000161ffffffff";
    same::<Vec<Option<String>>>(1009, with_null, "{a,NULL}");
    let odd = r#"{"a,\"}\\","NULL",""}"#;
    let odd = Value::Text {
        oid: 1009,
        text: odd,
    };
    let odd: Vec<String> = decode::sql(odd).unwrap();
    assert_eq!(odd, ["a,\"}\\", "NULL", ""]);
    let nested = "000000020000000000000017000000020000000100000002000000010000000400000001\
                  000000040000000200000004000000030000000400000004";
    same::<Array<i64>>(1007, nested, "{{1,2},{3,4}}");
    same::<Array<i32>>(1007, nested, "[0:1][5:6]={{1,2},{3,4}}");
    same::<Vec<i64>>(1016, "000000000000000000000014", "{}");
    let moods = "000000010000000000004001000000020000000100000005686170707900000003736164";
    same::<Vec<String>>(MOODS, moods, "{happy,sad}");
    same::<Range<i32>>(3904, "0200000004000000010000000400000005", "[1,5)");
    same::<Range<i32>>(3904, "01", "empty");
    same::<Range<i64>>(3926, "08000000080000000000000005", "(,5)");
    let days = "020000000400002279000000040000227b";
    same::<Range<NaiveDate>>(3912, days, r#"["2024-02-29",2024-03-02)"#);
    for broken in ["", "{", "}", "1", "{1}}", "[1,", "{{1},2"] {
        let broken = Value::Text {
            oid: 1007,
            text: broken,
        };
        assert!(decode::sql::<Array<i32>>(broken).is_err(), "{broken:?}");
        assert!(decode::sql::<Range<i32>>(broken).is_err(), "{broken:?}");
    }
}
