//! Determines whether a connection has a server session to itself, without changing any state.
//!
//! A pooler in transaction mode lends each server session to many clients in turn. Our settings,
//! advisory locks and temporary objects would then reach the application, so the login must fail.
//!
//! Every name in these queries is schema-qualified, because the search path is not pinned yet.

use super::wire::Wire;
use crate::postgres::{error::PgError, row::only};

/// The number of queries that compare two connections. See [`stays_separate`].
const COMPARISONS: usize = 24;

/// Size of the padding that makes RDS Proxy pin the server session to this client, as any statement
/// above 16 KB does. A `SET` would also pin it, but is not safe to send yet.
const PINNING_BYTES: usize = 17 << 10;

/// Selects whether the session is a walsender, which no pooler shares, or got our settings in its startup message.
///
/// A setting has the source `client` only in the latter case: a pooler applies a client's parameters with `SET`.
const IS_DEDICATED: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_settings \
     WHERE name OPERATOR(pg_catalog.=) 'bytea_output' AND source OPERATOR(pg_catalog.=) 'client') \
     OR EXISTS (SELECT FROM pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid()) \
     WHERE backend_type OPERATOR(pg_catalog.=) 'walsender')";

/// Returns whether the server session was evidently started for this connection.
pub(super) async fn is_dedicated(wire: &mut Wire) -> Result<bool, PgError> {
    only(wire.query(IS_DEDICATED).await?)?.value()
}

/// Returns whether `ours` always reaches the same server process, and `other` never reaches it.
///
/// The connection for each query is chosen at random. A pooler that hands out its sessions
/// regardless of the client therefore passes each comparison with a probability of at most one half,
/// whatever its order and load.
pub(super) async fn stays_separate(ours: &mut Wire, other: &mut Wire) -> Result<bool, PgError> {
    let own_pid = backend_pid(ours, PINNING_BYTES).await?;
    let choices: [bool; COMPARISONS] = rand::random();
    for is_ours in choices {
        let wire = if is_ours { &mut *ours } else { &mut *other };
        if (backend_pid(wire, 0).await? == own_pid) != is_ours {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn backend_pid(wire: &mut Wire, padding_bytes: usize) -> Result<i32, PgError> {
    let padding = " ".repeat(padding_bytes);
    let sql = format!("SELECT {padding}pg_catalog.pg_backend_pid()");
    only(wire.query(&sql).await?)?.value()
}
