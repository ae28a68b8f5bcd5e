//! The constants of a row filter, converted to the types of their columns.

use std::cmp::Ordering;

use jiff::{
    Timestamp,
    civil::{Date, DateTime},
    tz::TimeZone,
};
use pgcapture_values::{
    Value,
    calendar::{DAY_MICROS, UNIX_TO_POSTGRES_DAYS},
    from_text, oid, text,
};

use super::syntax::Literal;
use crate::{
    apply::table::FIRST_USER_OID,
    sink::table::{Column, Table},
};

#[derive(Debug)]
pub(super) enum Constant {
    Bool(bool),
    Integer(i64),
    Decimal(Decimal),
    Float(f64),
    Text(String),
    /// For `char(n)`, which ignores trailing spaces.
    Padded(String),
    Uuid(Vec<u8>),
    /// Days or microseconds since 2000-01-01.
    Time(i64),
}

/// An exact number without leading or trailing zeros.
#[derive(Debug)]
pub(super) struct Decimal {
    is_negative: bool,
    whole: String,
    fraction: String,
}

impl Decimal {
    fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let mut all = whole.bytes().chain(fraction.bytes()).peekable();
        all.peek()?;
        all.all(|byte| byte.is_ascii_digit()).then_some(())?;
        let (whole, fraction) = (
            whole.trim_start_matches('0'),
            fraction.trim_end_matches('0'),
        );
        Some(Self {
            is_negative: text.starts_with('-') && !(whole.is_empty() && fraction.is_empty()),
            whole: whole.to_owned(),
            fraction: fraction.to_owned(),
        })
    }

    /// Orders the number in `text` relative to this one. In PostgreSQL, NaN is the greatest number.
    fn order_of(&self, text: &str) -> Option<Ordering> {
        let other = match text {
            "NaN" | "Infinity" => return Some(Ordering::Greater),
            "-Infinity" => return Some(Ordering::Less),
            _ => Self::parse(text)?,
        };
        let magnitude = (other.whole.len(), &other.whole, &other.fraction).cmp(&(
            self.whole.len(),
            &self.whole,
            &self.fraction,
        ));
        Some(match (other.is_negative, self.is_negative) {
            (false, false) => magnitude,
            (true, true) => magnitude.reverse(),
            (true, false) => Ordering::Less,
            (false, true) => Ordering::Greater,
        })
    }
}

impl Constant {
    pub(super) fn new(
        table: &Table,
        column: &Column,
        literal: &Literal,
        is_ordering: bool,
    ) -> Result<Self, String> {
        let (name, oid) = (&column.name, column.base_type_oid);
        let is_enum = table.types.layout(oid).is_some_and(|it| it.kind == "e");
        let is_text = is_enum || matches!(oid, oid::NAME | oid::TEXT | oid::BPCHAR | oid::VARCHAR);
        if is_ordering && (is_text || oid == oid::UUID) {
            return Err(format!("column \"{name}\" supports only =, <> and IN"));
        }
        let constant = match (oid, literal) {
            _ if column.is_array => None,
            (oid::BOOL, Literal::Bool(value)) => Some(Self::Bool(*value)),
            (
                oid::INT8 | oid::INT2 | oid::INT4 | oid::OID | oid::NUMERIC,
                Literal::Number(text),
            ) => match text.parse() {
                Ok(integer) if oid != oid::NUMERIC => Some(Self::Integer(integer)),
                Ok(_) | Err(_) => Decimal::parse(text).map(Self::Decimal),
            },
            (oid::FLOAT4 | oid::FLOAT8, Literal::Number(text)) => {
                text.parse().ok().map(Self::Float)
            }
            (oid::BPCHAR, Literal::Text(text)) => {
                Some(Self::Padded(text.trim_end_matches(' ').to_owned()))
            }
            (_, Literal::Text(text)) if is_text => Some(Self::Text(text.clone())),
            (oid::UUID, Literal::Text(text)) => {
                let mut bytes = Vec::new();
                let parsed = from_text::put(oid, text, &mut bytes).filter(|()| bytes.len() == 16);
                parsed.map(|()| Self::Uuid(bytes))
            }
            (_, Literal::Text(text)) => time(oid, text).map(Self::Time),
            (_, Literal::Bool(_) | Literal::Number(_)) => None,
        };
        constant.ok_or_else(|| {
            if column.type_name.is_empty() && !(1..FIRST_USER_OID).contains(&oid) {
                return format!(
                    "the source no longer has the type of column \"{name}\" in a pending change, as after the end of an \
                     upgrade; to keep this filter, remove the sink and add it again with --dump"
                );
            }
            format!(
                "column \"{name}\" of type {} cannot be compared with this constant; filters compare \
                 numbers, booleans, text, enums, uuids, dates and timestamps, and a timestamptz needs \
                 an offset, as in '2030-01-31 08:00+00'",
                column.type_name
            )
        })
    }

    /// Orders a value that is not NULL relative to this constant. `None` if the value is malformed.
    pub(super) fn compare(&self, table: &Table, value: Value<'_>) -> Option<Ordering> {
        let as_text = || {
            let mut out = String::new();
            text::write(&table.types, value, &mut out);
            out
        };
        let float =
            |value: f64, constant: &f64| value.partial_cmp(constant).or(Some(Ordering::Greater));
        match (self, value) {
            (Self::Bool(constant), Value::Bool(value)) => Some(value.cmp(constant)),
            (Self::Integer(constant), Value::Int2(value)) => Some(i64::from(value).cmp(constant)),
            (Self::Integer(constant), Value::Oid(value)) => Some(i64::from(value).cmp(constant)),
            (Self::Integer(constant), Value::Int4(value))
            | (Self::Time(constant), Value::Date(value)) => Some(i64::from(value).cmp(constant)),
            (Self::Integer(constant), Value::Int8(value))
            | (Self::Time(constant), Value::Timestamp(value) | Value::TimestampTz(value)) => {
                Some(value.cmp(constant))
            }
            (Self::Decimal(constant), _) => constant.order_of(&as_text()),
            (Self::Float(constant), Value::Float4(value)) => float(value.into(), constant),
            (Self::Float(constant), Value::Float8(value)) => float(value, constant),
            (Self::Text(constant), Value::Text(value)) => Some(value.cmp(constant)),
            (Self::Text(constant), Value::Other { bytes, .. }) => {
                Some(bytes.cmp(constant.as_bytes()))
            }
            (Self::Padded(constant), Value::Text(value)) => {
                Some(value.trim_end_matches(' ').cmp(constant))
            }
            (Self::Uuid(constant), Value::Uuid(value)) => Some(value.as_slice().cmp(constant)),
            _ => None,
        }
    }
}

/// Parses a date or a timestamp into PostgreSQL's binary value.
fn time(oid: u32, text: &str) -> Option<i64> {
    let in_utc = |civil: DateTime| TimeZone::UTC.to_timestamp(civil).ok();
    let moment = match oid {
        oid::DATE => in_utc(text.parse::<Date>().ok()?.into())?,
        oid::TIMESTAMP => in_utc(text.parse().ok()?)?,
        oid::TIMESTAMPTZ => text.parse::<Timestamp>().ok()?,
        _ => return None,
    };
    let micros = moment.as_microsecond() - UNIX_TO_POSTGRES_DAYS * DAY_MICROS;
    Some(if oid == oid::DATE {
        micros / DAY_MICROS
    } else {
        micros
    })
}
