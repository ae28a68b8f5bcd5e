//! Zero-copy parser for the messages of PostgreSQL's pgoutput plugin, protocol version 1.
//!
//! [`Message::parse`] checks every length before it returns, so iterating over a parsed [`Tuple`]
//! cannot fail. The parser is stateless and does not track relations. No input causes a panic. The
//! layout follows "Logical Replication Message Formats" in the PostgreSQL manual.

mod reader;
mod relation;
mod tuple;

use reader::Reader;

pub use reader::ParseError;
pub use relation::{RelationColumn, RelationColumns, RelationMessage, ReplicaIdentity};
pub use tuple::{ColumnValue, ColumnValues, OldTuple, Tuple};

use crate::lsn::{Lsn, PgTime};

/// A pgoutput message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    Begin(Begin),
    Commit(Commit),
    /// The transaction was first committed on another server.
    Origin(Origin<'a>),
    /// Describes a relation before its first row, and again after each change to its definition.
    Relation(RelationMessage<'a>),
    /// Names a type that is not built in.
    Type(TypeName<'a>),
    Insert(Insert<'a>),
    Update(Update<'a>),
    Delete(Delete<'a>),
    Truncate(Truncate<'a>),
    /// A message written by `pg_logical_emit_message`.
    Logical(Logical<'a>),
}

/// Start of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Begin {
    /// Commit LSN of the transaction, known before its rows.
    pub final_lsn: Lsn,
    pub commit_time: PgTime,
    pub xid: u32,
}

/// End of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// Start of the commit record.
    pub commit_lsn: Lsn,
    /// End of the commit record.
    pub end_lsn: Lsn,
    pub commit_time: PgTime,
}

/// The origin of a replicated transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin<'a> {
    /// Commit LSN on the origin.
    pub commit_lsn: Lsn,
    pub name: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TypeName<'a> {
    pub oid: u32,
    /// Namespace; empty means `pg_catalog`.
    pub schema: &'a str,
    pub name: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Insert<'a> {
    /// The ID from an earlier [`RelationMessage`].
    pub relation_id: u32,
    pub new: Tuple<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Update<'a> {
    /// The ID from an earlier [`RelationMessage`].
    pub relation_id: u32,
    /// The old key, if it changed, or the old row under REPLICA IDENTITY FULL.
    pub old: Option<OldTuple<'a>>,
    pub new: Tuple<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delete<'a> {
    /// The ID from an earlier [`RelationMessage`].
    pub relation_id: u32,
    /// The key, or the row under REPLICA IDENTITY FULL.
    pub old: OldTuple<'a>,
}

/// The relations truncated by one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Truncate<'a> {
    /// `TRUNCATE … CASCADE`.
    pub is_cascade: bool,
    /// `TRUNCATE … RESTART IDENTITY`.
    pub restarts_identity: bool,
    ids: &'a [[u8; 4]],
}

impl<'a> Truncate<'a> {
    pub fn relation_ids(&self) -> impl ExactSizeIterator<Item = u32> + use<'a> {
        self.ids.iter().map(|id| u32::from_be_bytes(*id))
    }
}

/// A message written by `pg_logical_emit_message`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Logical<'a> {
    /// Whether the message is part of the enclosing transaction.
    pub is_transactional: bool,
    /// The LSN of the message itself.
    pub lsn: Lsn,
    pub prefix: &'a str,
    /// Arbitrary bytes.
    pub content: &'a [u8],
}

impl<'a> Message<'a> {
    /// Parses one complete message.
    ///
    /// # Errors
    ///
    /// Returns [`ParseError`] if the message is truncated, has trailing bytes or contains an
    /// unknown tag.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Self, ParseError> {
        let (&kind, rest) = bytes.split_first().ok_or(ParseError::Empty)?;
        let mut reader = Reader::new(kind, rest);
        let message = match kind {
            b'I' => Self::Insert(Insert {
                relation_id: reader.u32("the relation id")?,
                new: reader.new_tuple()?,
            }),
            b'U' => Self::Update(reader.update()?),
            b'D' => Self::Delete(Delete {
                relation_id: reader.u32("the relation id")?,
                old: reader.old_tuple()?,
            }),
            b'B' => Self::Begin(Begin {
                final_lsn: reader.lsn()?,
                commit_time: reader.time()?,
                xid: reader.u32("the transaction id")?,
            }),
            b'C' => Self::Commit(reader.commit()?),
            b'R' => Self::Relation(reader.relation()?),
            b'Y' => Self::Type(TypeName {
                oid: reader.u32("the type OID")?,
                schema: reader.name("type schema")?,
                name: reader.name("type name")?,
            }),
            b'O' => Self::Origin(Origin {
                commit_lsn: reader.lsn()?,
                name: reader.name("origin name")?,
            }),
            b'T' => Self::Truncate(reader.truncate()?),
            b'M' => Self::Logical(reader.logical()?),
            other => return Err(ParseError::UnknownKind(other)),
        };
        reader.finish()?;
        Ok(message)
    }
}

impl<'a> Reader<'a> {
    fn update(&mut self) -> Result<Update<'a>, ParseError> {
        let relation_id = self.u32("the relation id")?;
        let old = match self.peek() {
            Some(b'K' | b'O') => Some(self.old_tuple()?),
            _ => None,
        };
        Ok(Update {
            relation_id,
            old,
            new: self.new_tuple()?,
        })
    }

    fn commit(&mut self) -> Result<Commit, ParseError> {
        // The flags are unused in every version so far.
        self.u8("the flags")?;
        Ok(Commit {
            commit_lsn: self.lsn()?,
            end_lsn: self.lsn()?,
            commit_time: self.time()?,
        })
    }

    fn truncate(&mut self) -> Result<Truncate<'a>, ParseError> {
        let count = self.u32("the number of relations")?;
        let flags = self.u8("the flags")?;
        let bytes = self.bytes(u64::from(count) * 4, "the relation ids")?;
        Ok(Truncate {
            is_cascade: flags & 1 != 0,
            restarts_identity: flags & 2 != 0,
            ids: bytes.as_chunks().0,
        })
    }

    fn logical(&mut self) -> Result<Logical<'a>, ParseError> {
        let flags = self.u8("the flags")?;
        let lsn = self.lsn()?;
        let prefix = self.name("message prefix")?;
        let length = self.u32("the content length")?;
        Ok(Logical {
            is_transactional: flags & 1 != 0,
            lsn,
            prefix,
            content: self.bytes(u64::from(length), "the content")?,
        })
    }
}

#[cfg(test)]
mod tests;
