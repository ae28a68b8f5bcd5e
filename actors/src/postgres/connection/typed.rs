//! Runs a statement with tokio-postgres on a session that is already logged in.
//!
//! tokio-postgres cannot take over an open session, and its own login lacks many libpq options. So
//! it gets an in-memory pipe instead of a socket. The relay at the other end accepts its startup
//! message, and then forwards one request and its response. The session is idle again afterwards,
//! so the same transaction can continue with a COPY on our own client.
//!
//! A statement is unnamed and takes one round trip, so it leaves nothing behind in the session.
//! tokio-postgres would need more requests to look up a user-defined type, so result columns must
//! have built-in types.

use std::{error::Error as _, io};

use fallible_iterator::FallibleIterator as _;
use postgres_protocol::message::backend::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio_postgres::{
    NoTls,
    config::SslMode,
    types::{ToSql, Type},
};

use super::{
    framing::{Frame, malformed},
    wire::{Wire, error_in, parse},
};
use crate::postgres::{error::PgError, parameter::Parameter, row::Row};

/// The most bytes that the pipe holds in each direction.
const PIPE_BYTES: usize = 64 << 10;
/// `AuthenticationOk` and `ReadyForQuery`.
const LOGIN_RESPONSE: &[u8] = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I";

const SYNC: u8 = b'S';
const TERMINATE: u8 = b'X';
const ERROR_RESPONSE: u8 = b'E';
const ROW_DESCRIPTION: u8 = b'T';
const READY_FOR_QUERY: u8 = b'Z';

/// Runs one statement and returns its rows. The session is still usable after a server error.
pub(super) async fn query(
    wire: &mut Wire,
    sql: &str,
    parameters: &[&dyn Parameter],
) -> Result<Vec<Row>, PgError> {
    let (client_end, relay_end) = duplex(PIPE_BYTES);
    let (rows, relayed) = tokio::join!(
        run_client(client_end, sql, parameters),
        relay(relay_end, wire)
    );
    relayed?;
    let rows = rows.map_err(|error| {
        let cause = error.source().map(|cause| format!(": {cause}"));
        PgError::Protocol(format!("{error}{}", cause.unwrap_or_default()))
    })?;
    Ok(rows.into_iter().map(Row::binary).collect())
}

async fn run_client(
    pipe: DuplexStream,
    sql: &str,
    parameters: &[&dyn Parameter],
) -> Result<Vec<tokio_postgres::Row>, tokio_postgres::Error> {
    let bound: Vec<_> = parameters.iter().map(|it| it.bind()).collect();
    let bound = bound
        .iter()
        .map(|(value, sql_type)| (&**value as &(dyn ToSql + Sync), sql_type.clone()));
    let bound: Vec<(&(dyn ToSql + Sync), Type)> = bound.collect();
    let mut config = tokio_postgres::Config::new();
    config.user("relay").ssl_mode(SslMode::Disable);
    let (client, connection) = config.connect_raw(pipe, NoTls).await?;
    let rows = async move { client.query_typed(sql, &bound).await };
    // Ignore the connection's result: it always ends when the pipe closes, and an earlier failure also fails the query.
    let (rows, _closed) = tokio::join!(rows, connection);
    rows
}

/// Forwards one request to the server and its whole response back, then closes the pipe.
async fn relay(mut pipe: DuplexStream, wire: &mut Wire) -> Result<(), PgError> {
    let Some(request) = read_request(&mut pipe).await.map_err(PgError::Io)? else {
        return Ok(());
    };
    wire.send(&request).await?;
    let mut failed = None;
    let mut is_client_reading = true;
    loop {
        let frame = wire.frame().await?;
        match frame.tag {
            ERROR_RESPONSE => failed = Some(error_in(frame)),
            ROW_DESCRIPTION => failed = check_types(frame).err(),
            _ => {}
        }
        // Read the response to its end even after a failure. If tokio-postgres has failed, it reports its own error.
        if is_client_reading && failed.is_none() {
            let length = u32::try_from(frame.body.len() + 4).map_err(|_| malformed("length"))?;
            let message = [&[frame.tag][..], &length.to_be_bytes(), frame.body].concat();
            is_client_reading = pipe.write_all(&message).await.is_ok();
        }
        if frame.tag == READY_FOR_QUERY {
            return failed.map_or(Ok(()), Err);
        }
    }
}

/// Rejects a user-defined type, because the client would wait forever for its lookup.
fn check_types(row_description: Frame<'_>) -> Result<(), PgError> {
    let Message::RowDescription(body) = parse(row_description)? else {
        return Err(malformed("row description"));
    };
    let mut columns = body.fields();
    let unknown = columns.find(|column| Ok(Type::from_oid(column.type_oid()).is_none()));
    match unknown.map_err(|error| malformed(&error.to_string()))? {
        None => Ok(()),
        Some(column) => Err(PgError::Protocol(format!(
            "column \"{}\" of a query result does not have a built-in type",
            column.name()
        ))),
    }
}

/// Accepts the client's login and returns its messages up to `Sync`. Returns `None` if the client
/// quits instead, because it cannot encode the statement.
async fn read_request(pipe: &mut DuplexStream) -> io::Result<Option<Vec<u8>>> {
    let mut startup = Vec::new();
    append_body(pipe, &mut startup).await?;
    pipe.write_all(LOGIN_RESPONSE).await?;
    let mut request = Vec::new();
    loop {
        let tag = pipe.read_u8().await?;
        request.push(tag);
        append_body(pipe, &mut request).await?;
        match tag {
            SYNC => return Ok(Some(request)),
            TERMINATE => return Ok(None),
            _ => {}
        }
    }
}

/// Appends the length field and the body of the next message to `out`.
async fn append_body(pipe: &mut DuplexStream, out: &mut Vec<u8>) -> io::Result<()> {
    let length = pipe.read_u32().await?;
    out.extend(length.to_be_bytes());
    let body_bytes = u64::from(length.saturating_sub(4));
    pipe.take(body_bytes).read_to_end(out).await.map(drop)
}
