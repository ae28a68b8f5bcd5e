//! Rejections of dump commands.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{DumpAction, DumpState};
use crate::{
    codes::{self, ErrorCode},
    dump::{DumpId, PageRange, TableName},
};

/// The reason why a dump command was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DumpRejection {
    #[error("unknown dump {id}; it never existed, or it ended long ago and its record was removed")]
    Unknown { id: DumpId },
    /// Another dump of the same subscription blocks this one.
    #[error("dump {id} of \"{uri}\" is still active{}", table.as_ref().map_or_else(String::new, |table| format!(" and includes table {table}")))]
    Active {
        uri: String,
        id: DumpId,
        /// The table that both dumps include, if that is the reason.
        table: Option<TableName>,
    },
    /// The action is not allowed in the dump's current state.
    #[error("cannot {} dump {id}: it is {}", action.as_str(), state.as_str())]
    WrongState {
        id: DumpId,
        action: DumpAction,
        state: DumpState,
    },
    /// The dump cannot be removed until it has ended.
    #[error("dump {id} is {}; cancel it first", state.as_str())]
    NotOver { id: DumpId, state: DumpState },
    /// The dump has no tables, or a table has no page ranges.
    #[error("a dump needs at least one table")]
    NoTable,
    /// A range's first page is after its last page.
    #[error("page range {}-{} of {table} is reversed", pages.first, pages.last)]
    Backwards { table: TableName, pages: PageRange },
    /// An option's value is out of range.
    #[error("{option} is {found}; it must be {limits}")]
    Option {
        option: Cow<'static, str>,
        /// The requested value.
        found: String,
        /// The allowed range.
        limits: String,
    },
    /// A limit would be exceeded.
    #[error("{what}: {count}, and the limit is {limit}")]
    TooMany {
        /// The name of the limited resource.
        what: Cow<'static, str>,
        /// The count that the command would result in.
        count: usize,
        limit: usize,
    },
}

impl DumpRejection {
    /// Returns the error code for this rejection.
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Unknown { .. } => &codes::dump::UNKNOWN,
            Self::Active { .. } => &codes::dump::ALREADY_ACTIVE,
            Self::WrongState { .. } | Self::NotOver { .. } => &codes::dump::WRONG_STATE,
            Self::Backwards { .. } => &codes::dump::PAGES_BACKWARDS,
            Self::NoTable | Self::Option { .. } | Self::TooMany { .. } => &codes::dump::BAD_REQUEST,
        }
    }
}
