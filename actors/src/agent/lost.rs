//! Changes that cannot be had any more: what that means, and how it is declared.
//!
//! A gap is an entry of the log before anything else happens; then the agent halts or goes on, as it
//! was told. Letting a slot go to protect the source is a gap that we make ourselves.

use std::{borrow::Cow, sync::atomic::Ordering, time::Duration};

use metrics::{Counter, counter};
use pgcapture_engine::{
    cluster::{self, LetGo},
    codes::{Explanation, source as codes},
    history::History,
    lsn::Lsn,
    wal_guard::WalOutlook,
};
use tokio::time::timeout;
use tracing::{error, warn};

use super::{
    AgentSpec, Durability,
    error::AgentError,
    free_slot::free_slot,
    gap::{Gap, ON_ANOTHER_NODE},
    parts::PipelineParts,
};
use crate::{
    log::Tail,
    postgres::{Config, Connection, PgError, Replication, catalog},
    publisher::PublisherHandle,
};

/// The word of a gap that protects the source.
pub(super) const GUARD_REASON: &str = "wal_guard";

/// The words of gaps that an agent finds by itself.
const REASONS: [&str; 7] = [
    "failover",
    "other_server",
    "publication_dropped",
    "slot_ahead",
    "slot_dropped",
    "slot_invalidated",
    GUARD_REASON,
];

/// Time for the log to take a gap before the source is protected without it: a log that takes
/// nothing may be why the WAL is kept. The agreed state has the gap then.
const DECLARE_MAX: Duration = Duration::from_secs(5);

/// Changes that cannot be had any more.
#[derive(Clone, Debug)]
pub(super) struct Lost {
    explanation: &'static Explanation,
    reason: Cow<'static, str>,
    detail: String,
}

impl Lost {
    pub(super) fn new(
        explanation: &'static Explanation,
        reason: &'static str,
        detail: String,
    ) -> Self {
        Self {
            explanation,
            reason: Cow::Borrowed(reason),
            detail,
        }
    }

    /// The publication went away while the slot was in use; another one may have its name.
    pub(super) fn publication(spec: &AgentSpec) -> Self {
        let (publication, slot) = (&spec.publication, &spec.slot);
        let detail =
            format!("publication \"{publication}\" was dropped while slot \"{slot}\" was in use");
        Self::new(&codes::PUBLICATION_DROPPED, "publication_dropped", detail)
    }

    /// The slot has let go of what the log does not hold.
    pub(super) fn moved(spec: &AgentSpec, confirmed: Lsn) -> Self {
        let slot = &spec.slot;
        let detail = format!(
            "slot \"{slot}\" stands at {confirmed}: someone else has moved it, or the log was lost"
        );
        Self::new(&codes::POSITION_AHEAD, "slot_ahead", detail)
    }

    /// A promoted server had no slot, and something was committed before it got one.
    pub(super) fn failed_over(slot: &str, missing: Option<u64>) -> Self {
        let count = missing.map_or_else(|| "some".to_owned(), |count| count.to_string());
        let detail = format!(
            "the server was promoted without slot \"{slot}\": {count} transaction(s) were committed before \
             it had a new one"
        );
        Self::new(&codes::SLOT_MISSING, "failover", detail)
    }

    /// The source is another server now.
    pub(super) fn other_server() -> Self {
        let detail = "the source is another server now, as was accepted".to_owned();
        Self::new(&codes::OTHER_SERVER, "other_server", detail)
    }

    /// The source keeps too much WAL, and is to be protected.
    pub(super) fn guard(spec: &AgentSpec, outlook: WalOutlook) -> Self {
        let (slot, limit) = (&spec.slot, outlook.limit_bytes);
        let detail = format!("slot \"{slot}\" keeps {limit} bytes of WAL or more and was let go");
        Self::new(&codes::WAL_GUARD, GUARD_REASON, detail)
    }

    /// What an error of reading says of objects that were there when it began; `None` when it says
    /// nothing of them. A slot may go between the look at it and the start; a publication that
    /// was missing is complained of for ever (14 to 17), since the slot stands where it was not.
    pub(super) fn of(spec: &AgentSpec, error: &PgError) -> Option<Self> {
        let slot = &spec.slot;
        let (code, text) = (error.code(), error.to_string());
        // The copy of the slot that a catch-up reads may go without any loss.
        let is_ours = text.contains(&format!("\"{slot}\"")) || text.contains("WAL segment");
        if code == codes::PUBLICATION_MISSING.code {
            Some(Self::publication(spec))
        } else if code == codes::SLOT_MISSING.code && is_ours {
            Some(Self::dropped(slot))
        } else if code == codes::SLOT_INVALIDATED.code && is_ours {
            let detail = format!("slot \"{slot}\" was invalidated by the server: {text}");
            let (explanation, reason) = (&codes::SLOT_INVALIDATED, "slot_invalidated");
            Some(Self::new(explanation, reason, detail))
        } else {
            None
        }
    }

    /// Returns the hole that it leaves in a log.
    fn gap(&self, from: Lsn, to: Option<Lsn>) -> Gap {
        Gap {
            from,
            to,
            reason: self.reason.clone(),
            detail: self.detail.clone(),
        }
    }

    /// Returns the error that halts the agent behind a log that ends at `from`.
    fn halt(self, from: Lsn) -> AgentError {
        AgentError::Gap {
            explanation: self.explanation,
            from,
            detail: self.detail,
        }
    }

    /// Tells whether the slot can be read on from where it stands: it lacks nothing that comes after. Where
    /// a publication was missing, servers up to 17 fail for ever.
    fn leaves_the_slot(&self) -> bool {
        matches!(
            self.reason.as_ref(),
            "slot_ahead" | "other_server" | "failover"
        )
    }

    pub(super) fn dropped(slot: &str) -> Self {
        let detail = format!("slot \"{slot}\" was dropped");
        Self::new(&codes::SLOT_MISSING, "slot_dropped", detail)
    }

    /// A gap that the log ends with already; its end gets the same reason.
    pub(super) fn before(declared: Option<Gap>) -> Self {
        let detail = "the log ends with a gap that nobody has accepted yet".to_owned();
        let unknown = Self::new(&codes::POSITION_AHEAD, "declared_before", detail);
        match declared {
            Some(Gap { reason, .. }) => Self { reason, ..unknown },
            None => unknown,
        }
    }

    /// A gap that another owner has declared; this node's log gets it for the same reason.
    pub(super) fn declared_by_another(gap: &cluster::Gap) -> Self {
        let from = gap.from;
        Self {
            explanation: &codes::POSITION_AHEAD,
            reason: Cow::Owned(gap.reason.clone()),
            detail: format!("a gap was declared at {from} that nobody has accepted yet"),
        }
    }
}

/// Counts gaps by their reason.
fn gaps_total(source: &str, reason: &str) -> Counter {
    let labels = [("source", source.to_owned()), ("reason", reason.to_owned())];
    counter!("pgcapture_gaps_total", &labels)
}

/// Shows the counters of gaps before there is one: the first is an increase only then.
pub(super) fn show_counters(source: &str) {
    for reason in REASONS {
        gaps_total(source, reason).increment(0);
    }
}

/// Drops the slot if it is still there; whoever reads it is judged first.
async fn drop_slot(parts: &PipelineParts, config: &Config) -> Result<Connection, AgentError> {
    let slot = parts.spec.slot.as_str();
    let mut connection = Connection::connect(config, Replication::Off).await?;
    free_slot(&mut connection, &parts.name, slot).await?;
    catalog::drop_slot(&mut connection, slot, false).await?;
    Ok(connection)
}

/// Lets the slot go so that the source can remove WAL, the gap declared before. Returns the error
/// that ends the pipeline.
pub(super) async fn protect_source(
    parts: &PipelineParts,
    config: &Config,
    publisher: &PublisherHandle,
    outlook: WalOutlook,
) -> AgentError {
    let lost = Lost::guard(&parts.spec, outlook);
    let declared = timeout(DECLARE_MAX, declare_open(parts, publisher, lost.clone())).await;
    let error = match declared {
        Ok(error @ AgentError::Gap { .. }) => error,
        Ok(error) => return error,
        Err(_elapsed) => match record_only(parts, lost).await {
            Ok(error) => error,
            Err(error) => return error,
        },
    };
    match drop_slot(parts, config).await {
        Ok(_) => {
            warn!(source = %parts.spec.source, slot = %parts.spec.slot, "the slot was let go");
            error
        }
        Err(error) => error,
    }
}

/// Records a gap that the log does not take; the missing slot makes the log declare it later.
async fn record_only(parts: &PipelineParts, lost: Lost) -> Result<AgentError, AgentError> {
    let from = parts.log.tail().borrow().resume_lsn;
    let gap = lost.gap(from, None);
    parts.host.record_gap(gap.to_state()).await?;
    Ok(lost.halt(from))
}

/// What is needed to go on after a gap.
pub(super) struct Passing<'a> {
    pub(super) config: &'a Config,
    pub(super) publisher: &'a PublisherHandle,
    pub(super) tail: Tail,
    pub(super) history: &'a History,
    /// Where the slot stands, if it holds everything from there on.
    pub(super) slot: Option<Lsn>,
    /// Whether another node has captured more than the log holds.
    pub(super) is_behind: bool,
}

impl Passing<'_> {
    /// Goes on after a gap when that was allowed, and writes where the gap ends: where a slot that is whole
    /// stands, or where one begins that is made anew. Halts otherwise, with the gap written.
    pub(super) async fn pass(&self, parts: &PipelineParts, lost: Lost) -> Result<Lsn, AgentError> {
        // It counts until the source was taken: what fails on the way is tried again.
        let is_accepted = parts.decision.is_accepted.load(Ordering::SeqCst);
        if !parts.spec.accepts_gap && !is_accepted {
            if lost.reason == GUARD_REASON {
                // A crash may have come between the entry and the slot.
                drop_slot(parts, self.config).await?;
            }
            self.note_hole(parts, None, &lost).await?;
            return Err(declare_open(parts, self.publisher, lost).await);
        }
        let goes_on = match self.slot.filter(|_| lost.leaves_the_slot()) {
            Some(position) => position,
            None => {
                let mut connection = drop_slot(parts, self.config).await?;
                let created = catalog::create_slot(&mut connection, &parts.spec.slot).await?;
                self.history.position_of_end(created)
            }
        };
        if parts.spec.durability == Durability::Slot {
            // The next owner must not halt again at what was accepted here.
            let reason = lost.reason.clone().into_owned();
            let let_go = LetGo {
                to: goes_on,
                reason,
            };
            parts.host.let_go(parts.spec.epoch, let_go).await?;
        }
        self.note_hole(parts, Some(goes_on), &lost).await?;
        let gap = lost.gap(self.tail.resume_lsn, Some(goes_on));
        write(parts, self.publisher, &gap).await?;
        Ok(goes_on)
    }

    /// Has it agreed on that an earlier owner may have some of what is missing here.
    async fn note_hole(
        &self,
        parts: &PipelineParts,
        to: Option<Lsn>,
        lost: &Lost,
    ) -> Result<(), AgentError> {
        if self.is_behind {
            let gap = lost.gap(self.tail.resume_lsn, to);
            let reason = Some(lost.reason.clone().into_owned());
            let (host, epoch) = (&parts.host, parts.spec.epoch);
            host.note_hole(epoch, gap.checkpoint(), reason).await?;
        }
        Ok(())
    }
}

/// Declares to consumers what a decision has let go before this node took the slot over: from the end
/// of its log to where the slot stands. The slot is whole.
pub(super) async fn declare_let_go(
    parts: &PipelineParts,
    publisher: &PublisherHandle,
    tail: Tail,
    slot: Lsn,
    let_go: LetGo,
) -> Result<(), AgentError> {
    let LetGo { to, reason } = let_go;
    let lost = Lost {
        explanation: &codes::POSITION_AHEAD,
        reason: Cow::Owned(reason),
        detail: format!("the slot was let go up to {to} by a decision; {ON_ANOTHER_NODE}"),
    };
    let gap = lost.gap(tail.resume_lsn, Some(slot));
    write(parts, publisher, &gap).await
}

/// Writes a gap whose end is not known and returns the error that halts the agent.
pub(super) async fn declare_open(
    parts: &PipelineParts,
    publisher: &PublisherHandle,
    lost: Lost,
) -> AgentError {
    let from = match publisher.flush().await {
        Ok(tail) => tail.resume_lsn,
        Err(error) => return error.into(),
    };
    match write(parts, publisher, &lost.gap(from, None)).await {
        Ok(()) => lost.halt(from),
        Err(error) => error,
    }
}

async fn write(
    parts: &PipelineParts,
    publisher: &PublisherHandle,
    gap: &Gap,
) -> Result<(), AgentError> {
    let tail = publisher.flush().await?;
    if let Some(batch) = gap.batch(&tail) {
        let source = parts.spec.source.as_str();
        gaps_total(source, &gap.reason).increment(1);
        let Gap {
            from,
            to,
            reason,
            detail,
        } = gap;
        error!(source, %from, ?to, %reason, detail, "changes are lost: declaring a gap");
        publisher.publish(batch).await?;
        publisher.flush().await?;
        parts.host.record_gap(gap.to_state()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_reading_that_means_lost_changes_is_one() {
        let spec = AgentSpec::example();
        let reason = |explanation, text: &str| {
            let error = PgError::check(explanation, text.to_owned());
            Lost::of(&spec, &error).map(|lost| lost.reason.into_owned())
        };
        let missing = |slot: &str| {
            let text = format!("replication slot \"{slot}\" does not exist");
            reason(&codes::SLOT_MISSING, &text)
        };
        assert_eq!(missing("s"), Some("slot_dropped".to_owned()));
        assert_eq!(missing("s_copy"), None);
        let removed = "requested WAL segment 1 has already been removed";
        let invalidated = reason(&codes::SLOT_INVALIDATED, removed);
        assert_eq!(invalidated, Some("slot_invalidated".to_owned()));
        let publication = reason(&codes::PUBLICATION_MISSING, "");
        assert_eq!(publication, Some("publication_dropped".to_owned()));
        assert_eq!(reason(&codes::SLOT_IN_USE, "slot \"s\""), None);
    }
}
