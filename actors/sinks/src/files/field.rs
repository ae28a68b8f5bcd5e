//! Maps a table's columns to the names and types of Parquet fields.

use std::collections::HashMap;

use parquet::basic::{LogicalType, TimeUnit, Type as Physical};
use pgcapture_engine::sink::{
    rules::ColumnList,
    table::{Column, Table},
};
use pgcapture_values::oid;
use serde::{Deserialize, Serialize};

/// The option that stores chosen columns as strings in Parquet files.
pub(super) const STRING_COLUMNS: &str = "string_columns";

/// The prefix of the metadata columns.
const RESERVED_PREFIX: &str = "_pgc_";

/// Most readers have no wider decimals.
const DECIMAL_DIGITS_MAX: u8 = 38;

/// Decimals up to this precision are stored as `INT64`, and others as 16 bytes.
pub(super) const INT64_DIGITS: u8 = 18;

/// The type of a single value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Scalar {
    Boolean,
    Int16,
    Int32,
    Int64,
    Float,
    Double,
    Decimal { precision: u8, scale: u8 },
    Date,
    Time,
    Timestamp,
    TimestampUtc,
    Uuid,
    Json,
    Binary,
    String,
}

/// A column of a Parquet file. Stored as JSON, so fields may only be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Field {
    pub(super) name: String,
    /// The number of the table's column, or 0.
    pub(super) number: u32,
    pub(super) type_oid: u32,
    pub(super) scalar: Scalar,
    pub(super) is_list: bool,
    /// See [`Column::mask`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mask: Option<String>,
}

impl Scalar {
    pub(super) const fn physical_type(self) -> Physical {
        match self {
            Self::Boolean => Physical::BOOLEAN,
            Self::Int16 | Self::Int32 | Self::Date => Physical::INT32,
            Self::Int64 | Self::Time | Self::Timestamp | Self::TimestampUtc => Physical::INT64,
            Self::Float => Physical::FLOAT,
            Self::Double => Physical::DOUBLE,
            Self::Decimal { precision, .. } if precision <= INT64_DIGITS => Physical::INT64,
            Self::Decimal { .. } | Self::Uuid => Physical::FIXED_LEN_BYTE_ARRAY,
            Self::Json | Self::Binary | Self::String => Physical::BYTE_ARRAY,
        }
    }

    pub(super) fn logical_type(self) -> Option<LogicalType> {
        Some(match self {
            Self::Boolean
            | Self::Int32
            | Self::Int64
            | Self::Float
            | Self::Double
            | Self::Binary => {
                return None;
            }
            Self::Int16 => LogicalType::integer(16, true),
            Self::Decimal { precision, scale } => {
                LogicalType::decimal(scale.into(), precision.into())
            }
            Self::Date => LogicalType::Date,
            Self::Time => LogicalType::time(false, TimeUnit::MICROS),
            Self::Timestamp => LogicalType::timestamp(false, TimeUnit::MICROS),
            Self::TimestampUtc => LogicalType::timestamp(true, TimeUnit::MICROS),
            Self::Uuid => LogicalType::Uuid,
            Self::Json => LogicalType::Json,
            Self::String => LogicalType::String,
        })
    }
}

impl Field {
    /// Creates a field that is not a column of a table.
    pub(super) fn own(name: &str, scalar: Scalar) -> Self {
        Self {
            name: name.to_owned(),
            number: 0,
            type_oid: 0,
            scalar,
            is_list: false,
            mask: None,
        }
    }
}

fn decimal(column: &Column) -> Option<Scalar> {
    let (precision, scale) = column.numeric_precision()?;
    let (precision, scale) = (u8::try_from(precision).ok()?, u8::try_from(scale).ok()?);
    ((1..=DECIMAL_DIGITS_MAX).contains(&precision) && scale <= precision)
        .then_some(Scalar::Decimal { precision, scale })
}

fn scalar(column: &Column) -> Scalar {
    match column.base_type_oid {
        oid::BOOL => Scalar::Boolean,
        oid::BYTEA => Scalar::Binary,
        oid::INT8 | oid::OID => Scalar::Int64,
        oid::INT2 => Scalar::Int16,
        oid::INT4 => Scalar::Int32,
        oid::JSON | oid::JSONB => Scalar::Json,
        oid::FLOAT4 => Scalar::Float,
        oid::FLOAT8 => Scalar::Double,
        oid::DATE => Scalar::Date,
        oid::TIME => Scalar::Time,
        oid::TIMESTAMP => Scalar::Timestamp,
        oid::TIMESTAMPTZ => Scalar::TimestampUtc,
        oid::UUID => Scalar::Uuid,
        _ => decimal(column).unwrap_or(Scalar::String),
    }
}

/// Returns each field with the index of its column. A column of unknown type has no values, and
/// gets no field.
///
/// Readers ignore case in names. A name that would collide with an earlier column or with a
/// metadata column therefore gets the prefix `_pgc_N_`, where N counts the columns of that name.
pub(super) fn fields(table: &Table, strings: &ColumnList) -> Vec<(usize, Field)> {
    let mut counts = HashMap::<String, usize>::new();
    let mut fields = Vec::with_capacity(table.columns.len());
    for (index, column) in table.columns.iter().enumerate() {
        let folded = column.name.to_lowercase();
        let is_reserved = folded.starts_with(RESERVED_PREFIX);
        let count = counts.entry(folded).or_default();
        *count += 1;
        if column.type_oid == 0 {
            continue;
        }
        // The text formats of `int2vector`, `oidvector` and `box[]` are not those of other arrays.
        let is_string = strings.contains(&table.name, &column.name)
            || matches!(column.type_oid, oid::INT2VECTOR | oid::OIDVECTOR)
            || column.base_type_oid == oid::BOX;
        let field = Field {
            name: match is_reserved || *count > 1 {
                true => format!("{RESERVED_PREFIX}{count}_{}", column.name),
                false => column.name.clone(),
            },
            number: column.number,
            type_oid: column.type_oid,
            scalar: match is_string {
                true => Scalar::String,
                false => scalar(column),
            },
            is_list: column.is_array && !is_string,
            mask: column.mask.clone(),
        };
        fields.push((index, field));
    }
    fields
}
