//! Typed changes to the rows of a table.

use crate::{
    columns::Columns,
    decode::DecodeError,
    raw::{Operation, RawChange, RawRow},
    row::Row,
};

/// A change to a row of `T`'s table.
#[derive(Clone, Debug)]
pub enum Change<T> {
    /// A new row.
    Insert(T),
    /// An updated row.
    Update {
        /// The row after the update.
        new: T,
        /// The old key, or the whole old row under `REPLICA IDENTITY FULL`. In the latter case,
        /// decode it with `old.decode::<T>()`. Otherwise it is empty if the key did not change.
        old: RawRow,
        /// The columns that may have changed.
        changed: Changed,
    },
    /// A deleted row.
    Delete {
        /// The row's key, or the whole row under `REPLICA IDENTITY FULL`.
        key: RawRow,
    },
    /// A row read by a dump. Apply it as an upsert.
    ///
    /// The row is complete and has no unchanged columns. Every change visible in the dump's
    /// snapshot is delivered before it, and every later change after it.
    Snapshot(T),
    /// The table was truncated. Delivered only if `truncates` is enabled.
    Truncate,
}

impl<T: Row> Change<T> {
    pub(crate) fn decode(change: RawChange, is_dump: bool) -> Result<Self, DecodeError> {
        let (op, new, old) = change.into_rows();
        let row = |new: &RawRow| T::decode(&mut Columns::new(new));
        Ok(match op {
            Operation::Insert => Self::Insert(row(&new)?),
            // A dumped row has an old key only if debouncing merged it with a key change. It then
            // stays an update.
            Operation::Update if is_dump && old.is_empty() => Self::Snapshot(row(&new)?),
            Operation::Update => {
                let decoded = row(&new)?;
                Self::Update {
                    new: decoded,
                    changed: Changed::between(new, &old),
                    old,
                }
            }
            Operation::Delete => Self::Delete { key: old },
        })
    }
}

/// The columns that an update may have changed.
///
/// Without `REPLICA IDENTITY FULL`, PostgreSQL does not report which columns changed, so every
/// column that was sent may have. Unchanged TOAST columns are never included.
#[derive(Clone, Debug)]
pub struct Changed {
    new: RawRow,
    /// For each column of `new`, whether it is known to be unchanged. Empty if there is no old
    /// image.
    same: Vec<bool>,
}

impl Changed {
    fn between(new: RawRow, old: &RawRow) -> Self {
        let is_same = |(name, value)| old.value(name) == Some(value);
        let same = if old.is_empty() {
            Vec::new()
        } else {
            new.columns().map(is_same).collect()
        };
        Self { new, same }
    }

    /// Whether the column may have changed. `false` means that it certainly did not.
    #[must_use]
    pub fn contains(&self, column: &str) -> bool {
        let found = self.new.find(0, column);
        found.is_some_and(|(at, _)| !self.same.get(at).copied().unwrap_or(false))
    }

    /// The columns that may have changed.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        let names = self.new.columns().map(|(name, _)| name);
        names
            .enumerate()
            .filter(|(at, _)| !self.same.get(*at).copied().unwrap_or(false))
            .map(|(_, name)| name)
    }
}
