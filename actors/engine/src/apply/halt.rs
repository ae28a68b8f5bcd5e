//! Classifies the errors at which a logical replica halts, by the commands that get it past them.

use crate::codes::{self, ErrorCode, apply};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HaltCause {
    /// The change log lacks changes, so a resumed replica would halt again.
    LostChanges,
    /// A new copy of the table resolves the conflict.
    RowConflict,
    /// The replica's table does not accept a row. A new copy of the table would fail as well.
    RowRejected,
    DdlFailed,
    Other,
}

const CAUSES: [(&ErrorCode, HaltCause); 8] = [
    (&apply::GAP, HaltCause::LostChanges),
    (&apply::BROKEN_LOG, HaltCause::LostChanges),
    (&codes::log::REMOVED, HaltCause::LostChanges),
    (&apply::ROW_MISSING, HaltCause::RowConflict),
    (&apply::ROW_EXISTS, HaltCause::RowConflict),
    (&apply::VALUES_REJECTED, HaltCause::RowRejected),
    (&apply::TABLE_DIFFERS, HaltCause::RowRejected),
    (&apply::DDL_FAILED, HaltCause::DdlFailed),
];

impl HaltCause {
    #[must_use]
    pub fn of(code: &str) -> Self {
        let found = CAUSES.iter().find(|(known, _)| known.code == code);
        found.map_or(Self::Other, |(_, cause)| *cause)
    }

    /// Returns whether `replica skip` omits a row change.
    #[must_use]
    pub const fn is_about_rows(self) -> bool {
        matches!(self, Self::RowConflict | Self::RowRejected)
    }

    /// Returns whether the advice for the operator should offer `replica skip`.
    #[must_use]
    pub const fn is_skippable(self) -> bool {
        self.is_about_rows() || matches!(self, Self::DdlFailed)
    }
}
