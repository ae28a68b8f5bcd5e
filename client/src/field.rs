//! `Field`, the type of a column that a change may omit.
//!
//! PostgreSQL does not send a TOASTed value that an UPDATE left unchanged. That is neither a value
//! nor NULL, so it needs a third state.

/// A column's value, NULL, or "not sent because it did not change".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Field<T> {
    /// The value.
    Value(T),
    /// SQL NULL.
    Null,
    /// The change omits the column, which keeps its previous value. In an old image, an omitted
    /// column may also be NULL or not part of the key.
    #[default]
    Unchanged,
}

impl<T> Field<T> {
    /// Returns the value, or `None` if it is NULL or unchanged.
    pub fn value(self) -> Option<T> {
        match self {
            Self::Value(value) => Some(value),
            Self::Null | Self::Unchanged => None,
        }
    }

    /// Converts from `&Field<T>` to `Field<&T>`.
    pub fn as_ref(&self) -> Field<&T> {
        match self {
            Self::Value(value) => Field::Value(value),
            Self::Null => Field::Null,
            Self::Unchanged => Field::Unchanged,
        }
    }

    /// Whether the column was not sent.
    pub fn is_unchanged(&self) -> bool {
        matches!(self, Self::Unchanged)
    }

    /// Applies the field to the consumer's stored value, leaving it as it is if the field is
    /// unchanged.
    pub fn apply_to(self, stored: &mut Option<T>) {
        match self {
            Self::Value(value) => *stored = Some(value),
            Self::Null => *stored = None,
            Self::Unchanged => {}
        }
    }
}

impl<T: serde::Serialize> serde::Serialize for Field<T> {
    /// Serializes a value or null. Use `skip_serializing_if = "Field::is_unchanged"` to leave
    /// unchanged fields out.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(value) => value.serialize(serializer),
            Self::Null | Self::Unchanged => serializer.serialize_none(),
        }
    }
}
