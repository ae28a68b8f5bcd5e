//! Maps PostgreSQL types to Debezium's types, and describes them as Kafka Connect schemas.

use pgcapture_engine::sink::table::Column;
use pgcapture_values::{Types, oid};

use super::{
    jackson::{self, quoted},
    temporal::Unit,
};

/// Debezium's placeholder for an unchanged TOASTed value.
const UNAVAILABLE: &str = "__debezium_unavailable_value";

/// The placeholder for an unchanged TOASTed `uuid[]`: the name-based UUID of [`UNAVAILABLE`].
const UNAVAILABLE_UUID: &str = "b68a35a7-17ad-35b3-af2a-ae46edb4545a";

const POINT_FIELDS: &str = concat!(
    r#""struct","fields":[{"type":"double","optional":false,"field":"x"},"#,
    r#"{"type":"double","optional":false,"field":"y"},"#,
    r#"{"type":"bytes","optional":true,"field":"wkb"},"#,
    r#"{"type":"int32","optional":true,"field":"srid"}]"#,
);

const VARIABLE_DECIMAL_FIELDS: &str = concat!(
    r#""struct","fields":[{"type":"int32","optional":false,"field":"scale"},"#,
    r#"{"type":"bytes","optional":false,"field":"value"}]"#,
);

/// The type of a single value, grouped by whether it is converted from PostgreSQL's binary or text format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Binary(FromBinary),
    Text(FromText),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FromBinary {
    Bool,
    Int16,
    Int32,
    Int64,
    Oid,
    Float,
    Double,
    Bytes,
    Date,
    Time(Unit),
    Timestamp(Unit),
    ZonedTimestamp { decimals: u32 },
    Interval,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FromText {
    /// PostgreSQL's text format, with the name of its semantic type if it has one.
    String(Option<&'static str>),
    Uuid,
    Enum,
    Hstore,
    Decimal {
        precision: u32,
        scale: i32,
    },
    VariableDecimal,
    Money,
    Bit,
    Bits {
        length: i32,
    },
    ZonedTime,
    Point,
}

/// The type of a column.
#[derive(Clone, Copy, Debug)]
pub(super) struct Type {
    pub(super) kind: Kind,
    /// The PostgreSQL type of a single value.
    pub(super) oid: u32,
    pub(super) is_array: bool,
}

impl Type {
    pub(super) fn of(column: &Column, types: &Types) -> Self {
        let kind = match FromBinary::of(column) {
            Some(kind) => Kind::Binary(kind),
            None => Kind::Text(FromText::of(column, types)),
        };
        Self {
            kind,
            oid: column.base_type_oid,
            is_array: column.is_array,
        }
    }

    /// Returns the members of the column's schema that precede `default` and `field`.
    pub(super) fn schema(self, column: &Column, is_optional: bool) -> String {
        if !self.is_array {
            return self.kind.schema(column, is_optional);
        }
        let items = self.kind.schema(column, true);
        format!(r#""type":"array","items":{{{items}}},"optional":{is_optional}"#)
    }

    /// Returns the JSON that Debezium writes for a NOT NULL column that an old row lacks.
    pub(super) const fn zero(self) -> &'static str {
        use {FromBinary as B, FromText as T};
        if self.is_array {
            return "[]";
        }
        match self.kind {
            Kind::Binary(B::Bool) | Kind::Text(T::Bit) => "false",
            Kind::Binary(B::Int16 | B::Int32 | B::Int64 | B::Oid)
            | Kind::Binary(B::Date | B::Time(_) | B::Timestamp(_) | B::Interval) => "0",
            Kind::Binary(B::Float | B::Double) => "0.0",
            Kind::Binary(B::ZonedTimestamp { .. }) => r#""1970-01-01T00:00:00Z""#,
            Kind::Binary(B::Bytes)
            | Kind::Text(T::String(_) | T::Uuid | T::Enum | T::Bits { .. }) => r#""""#,
            Kind::Text(T::Hstore) => r#""{}""#,
            Kind::Text(T::Decimal { .. } | T::Money) => r#""AA==""#,
            Kind::Text(T::VariableDecimal) => r#"{"scale":0,"value":"AA=="}"#,
            Kind::Text(T::ZonedTime) => r#""00:00:00Z""#,
            Kind::Text(T::Point) => {
                r#"{"x":0.0,"y":0.0,"wkb":"AQEAAAAAAAAAAAAAAAAAAAAAAAAA","srid":null}"#
            }
        }
    }

    /// Returns the JSON for an unchanged TOASTed value. Returns `None` if the type has no placeholder
    /// that consumers recognize.
    pub(super) fn placeholder(self) -> Option<String> {
        use {FromBinary as B, FromText as T};
        let single = match self.kind {
            Kind::Text(T::String(_) | T::Enum) => quoted(UNAVAILABLE),
            Kind::Text(T::Hstore) => quoted(&format!(r#"{{"{UNAVAILABLE}":"{UNAVAILABLE}"}}"#)),
            Kind::Text(T::Uuid) if self.is_array => quoted(UNAVAILABLE_UUID),
            Kind::Binary(B::Bytes) => {
                let mut json = String::new();
                jackson::bytes(UNAVAILABLE.as_bytes(), &mut json);
                json
            }
            Kind::Binary(B::Int32 | B::Int64) if self.is_array => {
                let numbers: Vec<_> = UNAVAILABLE.bytes().map(|it| it.to_string()).collect();
                numbers.join(",")
            }
            Kind::Binary(_) | Kind::Text(_) => return None,
        };
        Some(match self.is_array {
            true => format!("[{single}]"),
            false => single,
        })
    }
}

impl Kind {
    fn schema(self, column: &Column, is_optional: bool) -> String {
        let (literal, name) = match self {
            Self::Binary(kind) => kind.names(),
            Self::Text(kind) => kind.names(),
        };
        let mut schema = format!(r#""type":{literal},"optional":{is_optional}"#);
        if let Some(name) = name {
            schema += &format!(r#","name":"{name}","version":1"#);
        }
        if let Self::Text(kind) = self {
            schema += &kind.details(column);
        }
        schema
    }
}

impl FromBinary {
    fn of(column: &Column) -> Option<Self> {
        let decimals = u32::try_from(column.type_modifier).unwrap_or(6);
        let unit = match decimals {
            ..=3 => Unit::Millis,
            4.. => Unit::Micros,
        };
        Some(match column.base_type_oid {
            oid::BOOL => Self::Bool,
            oid::BYTEA => Self::Bytes,
            oid::INT8 => Self::Int64,
            oid::INT2 => Self::Int16,
            oid::INT4 => Self::Int32,
            oid::OID => Self::Oid,
            oid::FLOAT4 => Self::Float,
            oid::FLOAT8 => Self::Double,
            oid::DATE => Self::Date,
            oid::TIME => Self::Time(unit),
            oid::TIMESTAMP => Self::Timestamp(unit),
            oid::TIMESTAMPTZ => Self::ZonedTimestamp { decimals },
            oid::INTERVAL => Self::Interval,
            _ => return None,
        })
    }

    /// Returns the JSON of the literal type, and the name of the semantic type.
    const fn names(self) -> (&'static str, Option<&'static str>) {
        let (int32, int64) = (r#""int32""#, r#""int64""#);
        match self {
            Self::Bool => (r#""boolean""#, None),
            Self::Int16 => (r#""int16""#, None),
            Self::Int32 => (int32, None),
            Self::Int64 | Self::Oid => (int64, None),
            Self::Float => (r#""float""#, None),
            Self::Double => (r#""double""#, None),
            Self::Bytes => (r#""bytes""#, None),
            Self::Date => (int32, Some("io.debezium.time.Date")),
            Self::Time(Unit::Millis) => (int32, Some("io.debezium.time.Time")),
            Self::Time(Unit::Micros) => (int64, Some("io.debezium.time.MicroTime")),
            Self::Timestamp(Unit::Millis) => (int64, Some("io.debezium.time.Timestamp")),
            Self::Timestamp(Unit::Micros) => (int64, Some("io.debezium.time.MicroTimestamp")),
            Self::ZonedTimestamp { .. } => (r#""string""#, Some("io.debezium.time.ZonedTimestamp")),
            Self::Interval => (int64, Some("io.debezium.time.MicroDuration")),
        }
    }
}

impl FromText {
    fn of(column: &Column, types: &Types) -> Self {
        if let Some((precision, scale)) = column.numeric_precision() {
            return Self::Decimal { precision, scale };
        }
        match column.base_type_oid {
            oid::JSON | oid::JSONB => Self::String(Some("io.debezium.data.Json")),
            oid::XML => Self::String(Some("io.debezium.data.Xml")),
            oid::POINT => Self::Point,
            oid::MONEY => Self::Money,
            oid::TIMETZ => Self::ZonedTime,
            oid::BIT | oid::VARBIT => match column.type_modifier {
                1 => Self::Bit,
                ..1 => Self::Bits { length: i32::MAX },
                length => Self::Bits { length },
            },
            oid::NUMERIC => Self::VariableDecimal,
            oid::UUID => Self::Uuid,
            oid::TSVECTOR => Self::String(Some("io.debezium.data.Tsvector")),
            _ if !column.enum_labels.is_empty() => Self::Enum,
            oid => match types.layout(oid).map(|layout| layout.send.as_str()) {
                Some("hstore_send") => Self::Hstore,
                Some("ltree_send") => Self::String(Some("io.debezium.data.Ltree")),
                _ => Self::String(None),
            },
        }
    }

    /// See [`FromBinary::names`].
    const fn names(self) -> (&'static str, Option<&'static str>) {
        let (string, bytes) = (r#""string""#, r#""bytes""#);
        match self {
            Self::String(name) => (string, name),
            Self::Uuid => (string, Some("io.debezium.data.Uuid")),
            Self::Enum => (string, Some("io.debezium.data.Enum")),
            Self::Hstore => (string, Some("io.debezium.data.Json")),
            Self::Decimal { .. } | Self::Money => {
                (bytes, Some("org.apache.kafka.connect.data.Decimal"))
            }
            Self::VariableDecimal => (
                VARIABLE_DECIMAL_FIELDS,
                Some("io.debezium.data.VariableScaleDecimal"),
            ),
            Self::Bit => (r#""boolean""#, None),
            Self::Bits { .. } => (bytes, Some("io.debezium.data.Bits")),
            Self::ZonedTime => (string, Some("io.debezium.time.ZonedTime")),
            Self::Point => (POINT_FIELDS, Some("io.debezium.data.geometry.Point")),
        }
    }

    /// Returns the schema's `doc` or `parameters`, with a leading comma.
    fn details(self, column: &Column) -> String {
        let parameters = match self {
            Self::VariableDecimal => return r#","doc":"Variable scaled decimal""#.to_owned(),
            Self::Point => return r#","doc":"Geometry (POINT)""#.to_owned(),
            Self::String(_) | Self::Uuid | Self::Hstore | Self::Bit | Self::ZonedTime => {
                return String::new();
            }
            Self::Enum => format!(r#""allowed":{}"#, quoted(&column.enum_labels.join(","))),
            Self::Decimal { precision, scale } => {
                format!(r#""scale":"{scale}","connect.decimal.precision":"{precision}""#)
            }
            Self::Money => r#""scale":"2""#.to_owned(),
            Self::Bits { length } => format!(r#""length":"{length}""#),
        };
        format!(r#","parameters":{{{parameters}}}"#)
    }
}
