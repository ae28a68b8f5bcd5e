//! The reasons why Debezium's format cannot represent a value.

use crate::format::encoder::Unencodable;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Problem {
    NotFinite,
    Multidimensional,
    OutOfRange,
    /// The value is older than a change of the column's precision.
    TooPrecise,
    Malformed,
    Unavailable,
    /// The row is older than the table's key.
    NullKey,
}

impl Problem {
    pub(super) fn in_column(self, column: &str) -> Unencodable {
        const AVOID: &str = "use the format json, or exclude the column and resync the table";
        let (value, advice) = match self {
            Self::NotFinite => ("a numeric NaN or infinity", AVOID),
            Self::Multidimensional => ("a multidimensional array", AVOID),
            Self::OutOfRange => ("a value beyond 64 bits of microseconds", AVOID),
            Self::Malformed => ("a value that is invalid for its type", AVOID),
            Self::TooPrecise => (
                "a value with more digits than its current type allows",
                "if the type was widened without DDL capture, restart the sink; otherwise send the row to a dead-letter destination \
                 and resync the table",
            ),
            Self::NullKey => (
                "NULL in the key",
                "send the row to a dead-letter destination and resync the table",
            ),
            Self::Unavailable => (
                "a value that PostgreSQL did not send, such as an unchanged TOASTed value",
                "set REPLICA IDENTITY FULL on the table, or use the format json",
            ),
        };
        Unencodable(format!(
            "column {column:?} has {value}, which Debezium's format cannot represent; {advice}"
        ))
    }
}
