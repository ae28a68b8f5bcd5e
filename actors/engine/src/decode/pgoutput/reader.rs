//! Bounds-checked reader for the fields of a pgoutput message. Its only state is the read position.

use crate::lsn::{Lsn, PgTime};

/// The input is not a valid message of protocol version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("a pgoutput message is empty")]
    Empty,
    /// The first byte is not a message kind of protocol version 1.
    #[error("pgoutput sent a message of unknown kind {0:#04x}")]
    UnknownKind(u8),
    /// The message is truncated.
    #[error("a pgoutput message of kind '{}' is truncated in {what}", char::from(*kind))]
    Truncated {
        kind: u8,
        /// The field that could not be read.
        what: &'static str,
    },
    /// The message has trailing bytes.
    #[error("a pgoutput message of kind '{}' has {count} trailing bytes", char::from(*kind))]
    Trailing { kind: u8, count: usize },
    /// A tag byte has an invalid value.
    #[error("a pgoutput message of kind '{}' has the invalid value {found:#04x} for {what}", char::from(*kind))]
    UnexpectedByte {
        kind: u8,
        /// The field that holds the byte.
        what: &'static str,
        found: u8,
    },
    /// A name is not valid UTF-8, although the connection requests that encoding.
    #[error("a pgoutput message of kind '{}' has a {what} that is not UTF-8", char::from(*kind))]
    NotUtf8 {
        kind: u8,
        /// The field that holds the name.
        what: &'static str,
    },
}

/// The unread remainder of one message. Each read consumes a field from the front or fails.
pub(super) struct Reader<'a> {
    kind: u8,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(super) const fn new(kind: u8, rest: &'a [u8]) -> Self {
        Self { kind, rest }
    }

    pub(super) const fn truncated_error(&self, what: &'static str) -> ParseError {
        ParseError::Truncated {
            kind: self.kind,
            what,
        }
    }

    pub(super) const fn unexpected(&self, what: &'static str, found: u8) -> ParseError {
        ParseError::UnexpectedByte {
            kind: self.kind,
            what,
            found,
        }
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.rest.first().copied()
    }

    pub(super) const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(super) const fn set_rest(&mut self, rest: &'a [u8]) {
        self.rest = rest;
    }

    #[inline]
    pub(super) fn array<const N: usize>(
        &mut self,
        what: &'static str,
    ) -> Result<[u8; N], ParseError> {
        let (array, rest) = self
            .rest
            .split_first_chunk::<N>()
            .ok_or_else(|| self.truncated_error(what))?;
        self.rest = rest;
        Ok(*array)
    }

    pub(super) fn u8(&mut self, what: &'static str) -> Result<u8, ParseError> {
        self.array::<1>(what).map(|[byte]| byte)
    }

    pub(super) fn u16(&mut self, what: &'static str) -> Result<u16, ParseError> {
        self.array(what).map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self, what: &'static str) -> Result<u32, ParseError> {
        self.array(what).map(u32::from_be_bytes)
    }

    pub(super) fn lsn(&mut self) -> Result<Lsn, ParseError> {
        self.array("an LSN")
            .map(|bytes| Lsn(u64::from_be_bytes(bytes)))
    }

    pub(super) fn time(&mut self) -> Result<PgTime, ParseError> {
        self.array("a timestamp")
            .map(|bytes| PgTime(i64::from_be_bytes(bytes)))
    }

    pub(super) fn bytes(
        &mut self,
        length: u64,
        what: &'static str,
    ) -> Result<&'a [u8], ParseError> {
        let (bytes, rest) = usize::try_from(length)
            .ok()
            .and_then(|length| self.rest.split_at_checked(length))
            .ok_or_else(|| self.truncated_error(what))?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads a NUL-terminated string.
    pub(super) fn name(&mut self, what: &'static str) -> Result<&'a str, ParseError> {
        let length = self.rest.iter().position(|byte| *byte == 0);
        let (name, rest) = length
            .and_then(|length| Some((self.rest.get(..length)?, self.rest.get(length + 1..)?)))
            .ok_or_else(|| self.truncated_error(what))?;
        self.rest = rest;
        std::str::from_utf8(name).map_err(|_| ParseError::NotUtf8 {
            kind: self.kind,
            what,
        })
    }

    pub(super) const fn finish(&self) -> Result<(), ParseError> {
        if self.rest.is_empty() {
            return Ok(());
        }
        Err(ParseError::Trailing {
            kind: self.kind,
            count: self.rest.len(),
        })
    }
}
