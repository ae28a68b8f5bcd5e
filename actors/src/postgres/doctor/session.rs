//! Runs each probe in a read-only transaction with timeouts, and turns its failure into a fact.

use futures_util::future::BoxFuture;
use pgcapture_engine::{
    codes::source,
    doctor::facts::{Fact, ProbeError, SourceSpec},
};
use tokio::time::{Instant, timeout_at};

use crate::{
    causes::with_causes,
    postgres::{Connection, PgError},
};

/// Compiling a catalog query with JIT takes longer than running it.
const BEGIN: &str = "BEGIN READ ONLY; SET LOCAL statement_timeout = '10s'; \
                     SET LOCAL lock_timeout = '1s'; SET LOCAL search_path = pg_catalog, pg_temp; \
                     SET LOCAL jit = off";

/// The connection and the inputs of the probes.
pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) spec: SourceSpec,
    /// The OIDs of the tables to examine.
    pub(super) tables: Vec<u32>,
}

pub(super) struct Prober {
    /// The session, or the error that made its connection unusable.
    session: Fact<Session>,
    deadline: Instant,
}

type Probe<T> = fn(&mut Session) -> BoxFuture<'_, Result<T, PgError>>;

impl Prober {
    pub(super) const fn new(session: Session, deadline: Instant) -> Self {
        Self {
            session: Ok(session),
            deadline,
        }
    }

    pub(super) fn set_tables(&mut self, oids: Vec<u32>) {
        if let Ok(session) = &mut self.session {
            session.tables = oids;
        }
    }

    pub(super) async fn read<T>(&mut self, probe: Probe<T>) -> Fact<T> {
        let session = self.session.as_mut().map_err(|error| error.clone())?;
        let lost = match timeout_at(self.deadline, in_transaction(session, probe)).await {
            Ok(Ok(fact)) => return fact,
            Ok(Err(error)) => probe_error(&error),
            Err(_elapsed) => out_of_time(),
        };
        self.session = Err(lost.clone());
        Err(lost)
    }
}

/// The outer error means that the connection is unusable.
async fn in_transaction<T>(session: &mut Session, probe: Probe<T>) -> Result<Fact<T>, PgError> {
    session.connection.batch_execute(BEGIN).await?;
    let fact = match probe(session).await {
        Ok(value) => Ok(value),
        Err(error @ PgError::Server(_)) => Err(ProbeError {
            reason: query_failure(&error),
            ..probe_error(&error)
        }),
        Err(error) => return Err(error),
    };
    session.connection.batch_execute("ROLLBACK").await?;
    Ok(fact)
}

fn query_failure(error: &PgError) -> &'static str {
    match error.server_error().map(|it| it.sqlstate.as_str()) {
        Some("55P03") => "another session holds a lock on a catalog",
        Some("57014") => "a query took too long",
        Some("42501") => "the role may not read a catalog",
        Some(_) | None => "a query failed",
    }
}

pub(super) fn probe_error(error: &PgError) -> ProbeError {
    ProbeError {
        code: error.error_code(),
        reason: error.error_code().title,
        message: with_causes(error),
    }
}

pub(super) const fn out_of_time() -> ProbeError {
    ProbeError {
        code: &source::SERVER_UNAVAILABLE,
        reason: "the time ran out; raise --timeout",
        message: String::new(),
    }
}
