//! `COPY … TO STDOUT`: chunks of rows, borrowed from the read buffer.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "every other message type is unexpected and is an error"
)]

use super::{
    framing::{Frame, malformed},
    wire::{Wire, parse, server_error},
};
use crate::postgres::error::PgError;
use postgres_protocol::message::backend::Message;

/// A running COPY. Read it until `None`: dropping it earlier leaves the connection unusable.
#[derive(Debug)]
pub struct CopyOut<'a> {
    wire: &'a mut Wire,
    is_done: bool,
}

pub(super) async fn start<'a>(wire: &'a mut Wire, sql: &str) -> Result<CopyOut<'a>, PgError> {
    begin(wire, sql).await?;
    Ok(CopyOut {
        wire,
        is_done: false,
    })
}

/// Sends the statement and waits for the first row or an error.
pub(in crate::postgres) async fn begin(wire: &mut Wire, sql: &str) -> Result<(), PgError> {
    wire.send_query(sql).await?;
    wait_started(wire).await
}

/// Waits for the first row or an error, after the statement has been sent.
pub(in crate::postgres) async fn wait_started(wire: &mut Wire) -> Result<(), PgError> {
    loop {
        return match parse(wire.frame().await?)? {
            Message::CopyOutResponse(_) => Ok(()),
            // Completes a SET that precedes the COPY.
            Message::CommandComplete(_) => continue,
            Message::ErrorResponse(body) => Err(finish(wire, Some(server_error(&body))).await),
            _ => Err(malformed("response to COPY")),
        };
    }
}

/// Reads until the server is ready. Returns `failed` if set, otherwise the error that occurred
/// meanwhile.
async fn finish(wire: &mut Wire, failed: Option<PgError>) -> PgError {
    match end(wire).await {
        Ok(()) => failed.unwrap_or(PgError::Closed),
        Err(error) => failed.unwrap_or(error),
    }
}

/// Reads the messages after the last row. The COPY has succeeded only when the server reports it
/// complete.
pub(in crate::postgres) async fn end(wire: &mut Wire) -> Result<(), PgError> {
    let mut failed = None;
    loop {
        match parse(wire.frame().await?)? {
            Message::ReadyForQuery(_) => return failed.map_or(Ok(()), Err),
            Message::ErrorResponse(body) => failed = Some(server_error(&body)),
            Message::CopyDone | Message::CommandComplete(_) => {}
            _ => return Err(malformed("end of COPY")),
        }
    }
}

impl CopyOut<'_> {
    /// Returns the next row as the server sent it. In `binary` format, the first row includes the
    /// file header. Returns `None` once the server has reported the command complete.
    /// Cancellation-safe until the end is reached.
    ///
    /// # Errors
    ///
    /// Returns any error that the server reports during the COPY. The connection is still usable
    /// afterwards.
    pub async fn next(&mut self) -> Result<Option<&[u8]>, PgError> {
        if self.is_done {
            return Ok(None);
        }
        let tag = self.wire.peek_tag().await?;
        match tag {
            b'd' => {
                let Frame { body, .. } = self.wire.frame().await?;
                Ok(Some(body))
            }
            _ => {
                self.is_done = true;
                end(self.wire).await.map(|()| None)
            }
        }
    }
}
