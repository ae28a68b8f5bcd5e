//! What an agent is doing, as operators see it.

use std::{error::Error, sync::Arc};

use pgcapture_engine::{
    codes::Explanation,
    lsn::{Lsn, PgTime},
    wal_guard::WalOutlook,
};
use tokio::sync::watch;
use tracing::warn;

use crate::{causes::with_causes, postgres::ddl::DdlRecorder};

/// What an agent is doing, for `source show`, `slot ls`, metrics and readiness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentStatus {
    /// Where it stands in its life.
    pub state: AgentState,
    /// Last position received from PostgreSQL.
    pub received_lsn: Lsn,
    /// Position that is durable in the log.
    pub durable_lsn: Lsn,
    /// Position last reported to PostgreSQL.
    pub confirmed_lsn: Lsn,
    /// End of the server's WAL as last heard.
    pub server_end_lsn: Lsn,
    /// Commit time of the newest durable transaction; zero when unknown.
    pub commit_time: PgTime,
    /// WAL that PostgreSQL keeps for the slot, as last asked; 0 when unknown.
    pub wal_retained_bytes: u64,
    /// How that stands to what it may keep; zeros without a limit.
    pub wal_outlook: WalOutlook,
    /// Temporary space that a catch-up may take on the source now, at most; 0 when following.
    pub source_temp_bytes_max: u64,
    /// Rows decoded since the agent started.
    pub row_count: u64,
    /// Transactions decoded since the agent started.
    pub transaction_count: u64,
    /// Times the pipeline was built again.
    pub rebuild_count: u64,
    /// The last trouble, kept until the next success.
    pub trouble: Option<Trouble>,
    /// What should be mended though the source is read.
    pub warnings: Vec<Trouble>,
    /// Which tables come; `None` until they were looked at.
    pub tables: Option<Arc<TableList>>,
    /// Who decodes.
    pub reader: ReaderStatus,
}

/// Who decodes a source: PostgreSQL through the slot, or this node from the write-ahead log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReaderStatus {
    /// `log` or `slot`; empty before either has begun.
    pub name: &'static str,
    /// Why this one.
    pub reason: String,
    /// Times the log reader has handed over to the slot.
    pub handover_count: u64,
    /// Bytes of its messages that were found equal to pgoutput's.
    pub verified_bytes: u64,
}

/// Where an agent stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum AgentState {
    /// Connecting, checking, taking the slot.
    #[default]
    Starting,
    /// Reading changes as they are committed.
    Following,
    /// Reading a backlog, by COPY or from the write-ahead log itself.
    CatchingUp,
    /// The log takes nothing; the source waits with it.
    Blocked,
    /// Waiting before the next attempt after a passing trouble.
    Retrying,
    /// Stopped for good: a human must act; see `trouble`.
    Halted,
    /// Drained.
    Stopped,
}

impl AgentState {
    /// Returns the stable lower-case word for output and labels.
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

/// An error as an operator reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// Stable code, such as `PGC-S04`.
    pub code: &'static str,
    /// What happened, the chain of causes joined. Never a secret.
    pub text: String,
    /// What to do.
    pub next: String,
}

impl Trouble {
    /// Says an error with its causes.
    pub(crate) fn of(error: &dyn Error, explanation: &Explanation) -> Self {
        Self {
            code: explanation.code,
            text: with_causes(error),
            next: explanation.next.to_owned(),
        }
    }
}

/// Warnings of one code that [`raise_warning`] keeps; the node's log has all.
const RAISED_MAX: usize = 5;

/// Logs a warning about something that has happened, and shows it until the agent ends.
pub(crate) fn raise_warning(
    source: &str,
    status: &watch::Sender<AgentStatus>,
    explanation: &Explanation,
    text: String,
) {
    let (code, next) = (explanation.code, explanation.next.to_owned());
    let warning = Trouble { code, text, next };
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

/// Which tables of a source come, and which do not though they match, both by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableList {
    /// Tables whose changes come.
    pub captured: Vec<String>,
    /// Tables that were asked for and whose changes do not come.
    pub left_out: Vec<TableLeftOut>,
    /// Who records the statements that change them, when those come.
    pub ddl: DdlRecorder,
}

/// A table that was asked for and is not captured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableLeftOut {
    /// Its name.
    pub table: String,
    /// Why.
    pub reason: String,
    /// The statement that helps; empty when none does.
    pub next: String,
}
