//! The status of an agent, as reported to operators.

use std::{error::Error, sync::Arc};

use pgcapture_engine::{
    codes::ErrorCode,
    lsn::{Lsn, PgTime},
    slot::{delay::Delays, freshness::Freshness, wal_guard::WalForecast},
    tables::coverage::TableSpec,
};
use tokio::sync::watch;
use tracing::warn;

use crate::{
    causes::with_causes,
    postgres::{catalog::LongTransaction, ddl::DdlRecorder},
};

/// The agent's status, for `source show`, `slot ls`, metrics and readiness checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentStatus {
    pub state: AgentState,
    /// Last position received from PostgreSQL.
    pub received_lsn: Lsn,
    /// The position that is durable in the change log.
    pub durable_lsn: Lsn,
    /// Position last reported to PostgreSQL.
    pub confirmed_lsn: Lsn,
    /// The last known end of the server's WAL.
    pub server_end_lsn: Lsn,
    /// Commit time of the newest durable transaction, or zero if unknown.
    pub commit_time: PgTime,
    pub freshness: Freshness,
    /// The slot's retained WAL at the last probe, or 0 if unknown.
    pub wal_retained_bytes: u64,
    /// Retained WAL relative to its limit. All zeros if there is no limit.
    pub wal_forecast: WalForecast,
    /// Upper bound on the temporary space that the current catch-up uses on the source. 0 while
    /// streaming.
    pub source_temp_bytes_max: u64,
    /// Rows decoded since the agent started.
    pub row_count: u64,
    /// Transactions decoded since the agent started.
    pub transaction_count: u64,
    /// The number of times that the pipeline was rebuilt.
    pub rebuild_count: u64,
    /// The last error. It is cleared when the pipeline next starts successfully.
    pub diagnostic: Option<Diagnostic>,
    /// Problems that need a fix but do not stop capture.
    pub warnings: Vec<Diagnostic>,
    /// The captured and omitted tables. `None` until the first table comparison.
    pub tables: Option<Arc<TableList>>,
    pub reader: ReaderStatus,
    pub delays: Delays,
    /// The server's oldest open write transaction, if two consecutive probes have seen it.
    pub oldest_transaction: Option<Arc<LongTransaction>>,
}

/// Which reader decodes a source: PostgreSQL through the slot, or this node's WAL reader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReaderStatus {
    /// `log` for the WAL reader, or `slot`. Empty before either has started.
    pub name: &'static str,
    /// Why this reader is in use.
    pub reason: String,
    /// The number of handovers from the WAL reader to the slot.
    pub handover_count: u64,
    /// Bytes of the WAL reader's messages that were verified to equal pgoutput's.
    pub verified_bytes: u64,
}

/// The lifecycle state of an agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum AgentState {
    /// Connecting, running checks and taking over the slot.
    #[default]
    Starting,
    /// Reading changes as they are committed.
    Following,
    /// Reading a backlog with COPY or the WAL reader.
    CatchingUp,
    /// The change log accepts no writes, so reading from the source is paused.
    Blocked,
    /// Waiting to retry after a transient error.
    Retrying,
    /// Stopped until an operator intervenes. See `diagnostic`.
    Halted,
    /// Shut down gracefully.
    Stopped,
}

impl AgentState {
    /// Returns the stable lowercase name for output and labels.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Following => "following",
            Self::CatchingUp => "catching_up",
            Self::Blocked => "blocked",
            Self::Retrying => "retrying",
            Self::Halted => "halted",
            Self::Stopped => "stopped",
        }
    }
}

/// An error or warning as it is shown to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// Stable code, such as `PGC-S04`.
    pub code: &'static str,
    /// The message with its chain of causes. It never contains a secret.
    pub text: String,
    /// The suggested action.
    pub next: String,
}

impl Diagnostic {
    /// Builds a diagnostic from an error and its causes.
    pub(crate) fn of(error: &dyn Error, error_code: &ErrorCode) -> Self {
        Self {
            code: error_code.code,
            text: with_causes(error),
            next: error_code.next.to_owned(),
        }
    }
}

/// Maximum warnings per code that [`raise_warning`] keeps in the status. The node's log has all of
/// them.
const RAISED_MAX: usize = 5;

/// Logs a warning about a past event, and keeps it in the status until the agent stops.
pub(crate) fn raise_warning(
    source: &str,
    status: &watch::Sender<AgentStatus>,
    error_code: &ErrorCode,
    text: String,
) {
    let (code, next) = (error_code.code, error_code.next.to_owned());
    let warning = Diagnostic { code, text, next };
    if status.borrow().warnings.contains(&warning) {
        return;
    }
    warn!(source, code, next = warning.next, "{}", warning.text);
    status.send_modify(|status| {
        let warnings = &mut status.warnings;
        if warnings.iter().filter(|it| it.code == code).count() >= RAISED_MAX
            && let Some(oldest) = warnings.iter().position(|it| it.code == code)
        {
            warnings.remove(oldest);
        }
        warnings.push(warning);
    });
}

/// The names of a source's captured tables, and of selected tables that are not captured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableList {
    pub captured: Vec<String>,
    /// Selected tables whose changes are not captured.
    pub left_out: Vec<TableLeftOut>,
    /// The mechanism that records DDL, if DDL is captured.
    pub ddl: DdlRecorder,
    /// The table selection that the tables were compared with.
    pub selection: TableSpec,
}

/// A selected table that is not captured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableLeftOut {
    pub table: String,
    pub reason: String,
    /// The SQL statement that fixes the problem. Empty if there is none.
    pub next: String,
}
