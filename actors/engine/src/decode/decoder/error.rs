//! Errors in decoding a stream of pgoutput messages.

use crate::{
    codes::{ErrorCode, source},
    decode::{
        encode::RowError,
        pgoutput::ParseError,
        relations::{Relation, TooManyRelations},
    },
    lsn::Lsn,
};

/// A message could not be decoded. `lsn` is the transaction's commit LSN, or the stream position if
/// no transaction is open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a valid pgoutput message.
    #[error("malformed pgoutput message at {lsn}")]
    Malformed { lsn: Lsn, source: ParseError },
    /// A message that must be inside a transaction arrived outside one.
    #[error("received {what} outside a transaction at {lsn}")]
    OutsideTransaction {
        lsn: Lsn,
        /// The kind of message.
        what: &'static str,
    },
    /// A message that must be outside a transaction arrived inside one.
    #[error("received {what} inside transaction {lsn}")]
    InsideTransaction {
        lsn: Lsn,
        /// The kind of message.
        what: &'static str,
    },
    /// A transaction began before the previous one ended.
    #[error("transaction {lsn} begins inside open transaction {open}")]
    BeginInsideTransaction {
        /// The new transaction.
        lsn: Lsn,
        /// The transaction that was still open.
        open: Lsn,
    },
    /// A Commit's LSN does not match its Begin.
    #[error("transaction {lsn} ends with the commit of transaction {found}")]
    CommitMismatch {
        /// The open transaction.
        lsn: Lsn,
        /// The commit LSN in the Commit message.
        found: Lsn,
    },
    /// Transactions arrived out of commit order on one connection.
    #[error("transaction {lsn} arrived out of order, after {previous}")]
    CommitOrder { lsn: Lsn, previous: Lsn },
    /// A row refers to a relation that was never described.
    #[error("relation {id} in transaction {lsn} was not described by a Relation message")]
    UnknownRelation { lsn: Lsn, id: u32 },
    /// The server described too many relations.
    #[error("too many relations at {lsn}")]
    TooManyRelations { lsn: Lsn, source: TooManyRelations },
    /// A row does not match its relation or cannot be represented in the consumer protocol.
    #[error("a row of {schema}.{table} in transaction {lsn} cannot be encoded")]
    Row {
        lsn: Lsn,
        schema: String,
        table: String,
        source: RowError,
    },
    #[error(
        "a row of {schema}.{table} in transaction {lsn} is {bytes} bytes, more than the limit of {limit}"
    )]
    RowTooLarge {
        lsn: Lsn,
        schema: String,
        table: String,
        /// Size of the encoded entry.
        bytes: usize,
        limit: usize,
    },
    #[error(
        "a logical message \"{prefix}\" at {lsn} is {bytes} bytes, more than the limit of {limit}"
    )]
    MessageTooLarge {
        lsn: Lsn,
        prefix: String,
        bytes: usize,
        limit: usize,
    },
    /// The server sent a transaction at an LSN where the change log recorded none.
    #[error("the server sent a transaction at {lsn}, where the change log recorded none")]
    OtherHistory { lsn: Lsn },
    /// A transaction has more changes than a checkpoint can count.
    #[error("transaction {lsn} has more than 4294967294 changes")]
    TooManyChanges { lsn: Lsn },
}

impl DecodeError {
    pub(super) fn row(lsn: Lsn, relation: &Relation, source: RowError) -> Self {
        Self::Row {
            lsn,
            schema: relation.schema.clone(),
            table: relation.table.clone(),
            source,
        }
    }

    #[cold]
    pub(super) fn row_too_large(lsn: Lsn, relation: &Relation, bytes: usize, limit: usize) -> Self {
        Self::RowTooLarge {
            lsn,
            schema: relation.schema.clone(),
            table: relation.table.clone(),
            bytes,
            limit,
        }
    }

    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Malformed { .. }
            | Self::OutsideTransaction { .. }
            | Self::InsideTransaction { .. }
            | Self::BeginInsideTransaction { .. }
            | Self::CommitMismatch { .. }
            | Self::CommitOrder { .. }
            | Self::Row { .. }
            | Self::UnknownRelation { .. } => &source::PGOUTPUT_VIOLATION,
            Self::TooManyRelations { .. } => &source::TOO_MANY_RELATIONS,
            Self::RowTooLarge { .. } | Self::MessageTooLarge { .. } => &source::ROW_TOO_LARGE,
            Self::TooManyChanges { .. } => &source::TOO_MANY_CHANGES,
            Self::OtherHistory { .. } => &source::HISTORY_DIVERGED,
        }
    }

    /// Returns whether rereading the same WAL would fail the same way, so that an operator must
    /// act. The other errors may be caused by a broken connection and are worth a reconnect.
    #[must_use]
    pub const fn is_permanent(&self) -> bool {
        match self {
            Self::RowTooLarge { .. }
            | Self::MessageTooLarge { .. }
            | Self::TooManyChanges { .. } => true,
            Self::Malformed { .. }
            | Self::OutsideTransaction { .. }
            | Self::InsideTransaction { .. }
            | Self::BeginInsideTransaction { .. }
            | Self::CommitMismatch { .. }
            | Self::CommitOrder { .. }
            | Self::UnknownRelation { .. }
            | Self::Row { .. }
            | Self::OtherHistory { .. }
            | Self::TooManyRelations { .. } => false,
        }
    }
}
