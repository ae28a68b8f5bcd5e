//! Sends and receives protocol messages outside of COPY mode.
//!
//! Parses frames into messages, converts server errors to [`PgError::Server`], and discards
//! asynchronous messages such as notices and parameter changes.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "every other message type is unexpected and is an error"
)]

use std::sync::Arc;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::message::{
    backend::{ErrorResponseBody, Message},
    frontend,
};

use pgcapture_engine::decode::charset::escape_invalid_utf8;

use super::{
    framing::{Frame, HEADER_BYTES, Inbound, malformed, unwritable},
    transport::Transport,
};
use crate::postgres::{
    error::{PgError, ServerError},
    row::Row,
};

/// Session parameters that the server reported at login.
#[derive(Clone, Debug, Default)]
pub(in crate::postgres) struct Session {
    pub(super) backend_pid: i32,
    pub(super) server_version: u32,
    /// The database's encoding; empty if the server did not report it.
    pub(super) server_encoding: String,
    pub(super) is_standby: Option<bool>,
    pub(super) is_read_only: Option<bool>,
    pub(in crate::postgres) has_streamed: bool,
}

/// A transport with its receive buffer.
#[derive(Debug)]
pub(in crate::postgres) struct Wire {
    pub(in crate::postgres) transport: Transport,
    pub(in crate::postgres) inbound: Inbound,
    pub(in crate::postgres) is_unix: bool,
}

impl Wire {
    /// Sends bytes. Not cancellation-safe.
    pub(in crate::postgres) async fn send(&self, bytes: &[u8]) -> Result<(), PgError> {
        self.transport.write_all(bytes).await.map_err(PgError::Io)
    }

    /// Sends a simple query.
    pub(in crate::postgres) async fn send_query(&self, sql: &str) -> Result<(), PgError> {
        let mut out = BytesMut::new();
        frontend::query(sql, &mut out).map_err(|error| unwritable(&error))?;
        self.send(&out).await
    }

    /// Receives the next frame, skipping asynchronous messages. Cancellation-safe.
    pub(in crate::postgres) async fn frame(&mut self) -> Result<Frame<'_>, PgError> {
        self.peek_tag().await?;
        self.inbound.next(&self.transport).await
    }

    /// Like `frame`, but returns only the tag and does not consume the frame. Cancellation-safe.
    pub(in crate::postgres) async fn peek_tag(&mut self) -> Result<u8, PgError> {
        loop {
            let size = self.peek().await?;
            let tag = self.inbound.unread().first().copied().unwrap_or_default();
            if !matches!(tag, b'N' | b'S' | b'A') {
                return Ok(tag);
            }
            self.inbound.consume(size);
        }
    }

    async fn peek(&mut self) -> Result<usize, PgError> {
        loop {
            if let Some(size) = self.inbound.complete()? {
                return Ok(size);
            }
            let room = self.inbound.spare_capacity()?;
            let count = self.transport.read(room).await.map_err(PgError::Io)?;
            if count == 0 {
                return Err(PgError::Closed);
            }
            self.inbound.filled(count);
        }
    }

    /// Receives the next message. An `ErrorResponse` is returned as `Err`.
    pub(super) async fn message(&mut self) -> Result<Message, PgError> {
        match parse(self.frame().await?)? {
            Message::ErrorResponse(body) => Err(server_error(&body)),
            message => Ok(message),
        }
    }

    /// After authentication, reads messages until the server is ready.
    pub(super) async fn until_ready(&mut self) -> Result<Session, PgError> {
        let mut session = Session::default();
        loop {
            let frame = self.inbound.next(&self.transport).await?;
            match parse(frame)? {
                Message::ParameterStatus(body) => {
                    let name = body.name().map_err(|error| unwritable(&error))?;
                    let value = body.value().map_err(|error| unwritable(&error))?;
                    match name {
                        "server_version" => session.server_version = version_number(value),
                        "server_encoding" => value.clone_into(&mut session.server_encoding),
                        "in_hot_standby" => session.is_standby = Some(value == "on"),
                        "default_transaction_read_only" => {
                            session.is_read_only = Some(value == "on");
                        }
                        _ => {}
                    }
                }
                Message::BackendKeyData(body) => session.backend_pid = body.process_id(),
                Message::ReadyForQuery(_) => {
                    self.transport.mark_logged_in();
                    return Ok(session);
                }
                Message::ErrorResponse(body) => return Err(server_error(&body)),
                Message::NoticeResponse(_) => {}
                _ => return Err(malformed("startup message")),
            }
        }
    }

    /// Runs statements and returns all their rows. The connection is still usable after a server
    /// error.
    pub(in crate::postgres) async fn query(&mut self, sql: &str) -> Result<Vec<Row>, PgError> {
        self.send_query(sql).await?;
        self.read_response().await
    }

    /// Pipelines several simple queries. Call [`Self::read_response`] once for each. Every query runs even
    /// if an earlier one fails.
    pub(in crate::postgres) async fn send_queries(&self, queries: &[&str]) -> Result<(), PgError> {
        let mut out = BytesMut::new();
        for sql in queries {
            frontend::query(sql, &mut out).map_err(|error| unwritable(&error))?;
        }
        self.send(&out).await
    }

    /// Receives the rows of a query that has been sent.
    pub(in crate::postgres) async fn read_response(&mut self) -> Result<Vec<Row>, PgError> {
        let mut rows = Vec::new();
        let mut names: Arc<[String]> = Arc::default();
        let mut failed = None;
        loop {
            match parse(self.frame().await?)? {
                Message::DataRow(body) => {
                    let mut row = Vec::new();
                    let mut ranges = body.ranges();
                    while let Some(range) = ranges.next().map_err(|error| unwritable(&error))? {
                        let bytes = range.and_then(|range| body.buffer().get(range));
                        row.push(bytes.map(|text| escape_invalid_utf8(text).into_owned()));
                    }
                    rows.push(Row::text(Arc::clone(&names), row));
                }
                Message::RowDescription(body) => {
                    let fields = body.fields().map(|field| Ok(field.name().to_owned()));
                    // A replayed statement can return a name that is not UTF-8. Such columns stay
                    // unnamed, so that only reading them by name fails.
                    names = fields.collect::<Vec<_>>().unwrap_or_default().into();
                }
                Message::ErrorResponse(body) => failed = Some(server_error(&body)),
                Message::ReadyForQuery(_) => break,
                Message::CommandComplete(_)
                | Message::EmptyQueryResponse
                | Message::CopyData(_)
                | Message::CopyDone
                | Message::CopyOutResponse(_) => {}
                Message::CopyInResponse(_) => {
                    let mut out = BytesMut::new();
                    frontend::copy_fail("not expected", &mut out)
                        .map_err(|error| unwritable(&error))?;
                    self.send(&out).await?;
                }
                _ => return Err(malformed("response to a query")),
            }
        }
        failed.map_or(Ok(rows), Err)
    }
}

/// Parses a frame. This copies the frame, so do not use it on the data path.
pub(in crate::postgres) fn parse(frame: Frame<'_>) -> Result<Message, PgError> {
    let mut bytes = BytesMut::with_capacity(HEADER_BYTES + frame.body.len());
    let length = u32::try_from(frame.body.len() + 4).map_err(|_| malformed("length"))?;
    bytes.extend_from_slice(&[frame.tag]);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(frame.body);
    // Parser errors never include the message's contents.
    let message = Message::parse(&mut bytes).map_err(|error| malformed(&error.to_string()))?;
    message.ok_or_else(|| malformed("message"))
}

/// Converts a frame that is expected to be an `ErrorResponse` into an error.
pub(in crate::postgres) fn error_in(frame: Frame<'_>) -> PgError {
    match parse(frame) {
        Ok(Message::ErrorResponse(body)) => server_error(&body),
        Ok(_) => malformed("message; an error was expected"),
        Err(error) => error,
    }
}

pub(in crate::postgres) fn server_error(body: &ErrorResponseBody) -> PgError {
    let mut error = ServerError::default();
    let mut fields = body.fields();
    while let Ok(Some(field)) = fields.next() {
        let value = String::from_utf8_lossy(field.value_bytes()).into_owned();
        match field.type_() {
            b'C' => error.sqlstate = value,
            b'V' => error.severity = value,
            b'M' => error.message = value,
            b'D' => error.detail = value,
            b'H' => error.hint = value,
            b'R' => error.routine = value,
            b's' => error.schema = value,
            b't' => error.table = value,
            _ => {}
        }
    }
    PgError::Server(Box::new(error))
}

/// Converts `15.18 (Debian …)` to 150018. Returns 0 if the text is not a version.
fn version_number(text: &str) -> u32 {
    let digits = |part: &str| -> u32 {
        let end = part.find(|c: char| !c.is_ascii_digit());
        let number = part.get(..end.unwrap_or(part.len())).unwrap_or_default();
        number.parse().unwrap_or(0)
    };
    let mut parts = text.splitn(2, '.');
    let (major, minor) = (
        parts.next().map_or(0, digits),
        parts.next().map_or(0, digits),
    );
    major.saturating_mul(10_000).saturating_add(minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_strings_parse_to_server_version_num() {
        for (text, number) in [
            ("15.18 (Debian 15.18-0+deb12u1)", 150_018),
            ("14.0", 140_000),
            ("19devel", 190_000),
            ("18beta2", 180_000),
            ("", 0),
        ] {
            assert_eq!(version_number(text), number, "{text}");
        }
    }
}
