//! Classifies permanently lost changes and declares them as gaps.
//!
//! The gap is written to the change log first. The agent then halts or continues, depending on
//! whether the gap is accepted. Dropping the slot to protect the source also creates a gap.

use std::{borrow::Cow, sync::atomic::Ordering, time::Duration};

use metrics::{Counter, counter};
use pgcapture_engine::{
    cluster::{self, ForcedAdvance},
    codes::{ErrorCode, source as codes},
    lsn::Lsn,
    slot::{history::History, wal_guard::WalForecast},
};
use tokio::time::timeout;
use tracing::{error, warn};

use super::{
    error::AgentError,
    free_slot::free_slot,
    gap::{Gap, ON_ANOTHER_NODE},
    parts::PipelineParts,
    spec::{AgentSpec, Durability},
};
use crate::{
    log::Tail,
    postgres::{Config, Connection, PgError, Replication, catalog},
    publisher::PublisherHandle,
};

/// The reason of a gap that protects the source from retaining too much WAL.
pub(super) const GUARD_REASON: &str = "wal_guard";

/// The reasons of the gaps that an agent detects itself, and the code with which it halts at each. A
/// gap stores only its reason.
const REASONS: [(&str, &ErrorCode); 8] = [
    ("failover", &codes::SLOT_MISSING),
    ("other_server", &codes::OTHER_SERVER),
    ("publication_dropped", &codes::PUBLICATION_DROPPED),
    ("slot_ahead", &codes::POSITION_AHEAD),
    ("slot_dropped", &codes::SLOT_MISSING),
    ("slot_invalidated", &codes::SLOT_INVALIDATED),
    ("undecodable", &codes::UNDECODABLE),
    (GUARD_REASON, &codes::WAL_GUARD),
];

/// Timeout for writing a gap to the change log before the slot is dropped without it. A blocked
/// change log may be the cause of the retained WAL. The gap is then recorded only in the cluster
/// state.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cause of a permanent loss of changes.
#[derive(Clone, Debug)]
pub(super) struct Lost {
    error_code: &'static ErrorCode,
    reason: Cow<'static, str>,
    detail: String,
}

impl Lost {
    pub(super) fn new(
        error_code: &'static ErrorCode,
        reason: &'static str,
        detail: String,
    ) -> Self {
        Self {
            error_code,
            reason: Cow::Borrowed(reason),
            detail,
        }
    }

    /// The publication was dropped while the slot was in use. A new publication may have the same
    /// name.
    pub(super) fn publication(spec: &AgentSpec) -> Self {
        let (publication, slot) = (&spec.publication, &spec.slot);
        let detail =
            format!("publication \"{publication}\" was dropped while slot \"{slot}\" was in use");
        Self::new(&codes::PUBLICATION_DROPPED, "publication_dropped", detail)
    }

    /// The slot was advanced past changes that the change log does not hold.
    pub(super) fn moved(spec: &AgentSpec, confirmed: Lsn) -> Self {
        let slot = &spec.slot;
        let detail = format!(
            "slot \"{slot}\" is at {confirmed}: another client advanced it, or the change log was lost"
        );
        Self::new(&codes::POSITION_AHEAD, "slot_ahead", detail)
    }

    /// A promoted server had no slot, and transactions committed before the new slot was created.
    pub(super) fn failed_over(slot: &str, missing: Option<u64>) -> Self {
        let count = missing.map_or_else(|| "some".to_owned(), |count| count.to_string());
        let detail = format!(
            "the server was promoted without slot \"{slot}\": {count} transaction(s) were committed before \
             the slot was recreated"
        );
        Self::new(&codes::SLOT_MISSING, "failover", detail)
    }

    /// An operator accepted a different server as the source.
    pub(super) fn other_server() -> Self {
        let detail = "an operator accepted a different server as the source".to_owned();
        Self::new(&codes::OTHER_SERVER, "other_server", detail)
    }

    /// The slot was advanced past a transaction at which the server failed with `error`.
    pub(super) fn undecodable(error: &PgError) -> Self {
        let detail = format!(
            "the undelivered part of one transaction was skipped, because it cannot be decoded: {error}"
        );
        Self::new(&codes::UNDECODABLE, "undecodable", detail)
    }

    /// The source retains too much WAL, and the slot must be dropped.
    pub(super) fn guard(spec: &AgentSpec, forecast: WalForecast) -> Self {
        let (slot, limit) = (&spec.slot, forecast.limit_bytes);
        let detail =
            format!("slot \"{slot}\" retained {limit} bytes of WAL or more and was dropped");
        Self::new(&codes::WAL_GUARD, GUARD_REASON, detail)
    }

    /// Returns the loss that a read error implies, or `None` if the error is not about the slot or
    /// the publication.
    ///
    /// The slot may be dropped between the check and the start of replication. If the publication
    /// was missing at the slot's position, PostgreSQL 14 to 17 fail there permanently.
    pub(super) fn of(spec: &AgentSpec, error: &PgError) -> Option<Self> {
        let slot = &spec.slot;
        let (code, text) = (error.code(), error.to_string());
        // Losing the temporary slot copy that a catch-up reads does not lose changes.
        let is_ours = text.contains(&format!("\"{slot}\"")) || text.contains("WAL segment");
        if code == codes::PUBLICATION_MISSING.code {
            Some(Self::publication(spec))
        } else if code == codes::SLOT_MISSING.code && is_ours {
            Some(Self::dropped(slot))
        } else if code == codes::SLOT_INVALIDATED.code && is_ours {
            let detail = format!("slot \"{slot}\" was invalidated by the server: {text}");
            let (error_code, reason) = (&codes::SLOT_INVALIDATED, "slot_invalidated");
            Some(Self::new(error_code, reason, detail))
        } else {
            None
        }
    }

    /// Returns the gap that this loss leaves in the change log.
    fn gap(&self, from: Lsn, to: Option<Lsn>) -> Gap {
        Gap {
            from,
            to,
            reason: self.reason.clone(),
            detail: self.detail.clone(),
        }
    }

    /// Returns the error that halts the agent. `from` is the end of the change log.
    fn halt(self, from: Lsn) -> AgentError {
        AgentError::Gap {
            error_code: self.error_code,
            from,
            detail: self.detail,
        }
    }

    /// Returns whether reading can continue from the slot's position, because the slot has all
    /// later changes. That is not so after a missing publication, where servers up to version 17
    /// fail permanently.
    fn is_slot_usable(&self) -> bool {
        matches!(
            self.reason.as_ref(),
            "slot_ahead" | "other_server" | "failover" | "undecodable"
        )
    }

    pub(super) fn dropped(slot: &str) -> Self {
        let detail = format!("slot \"{slot}\" was dropped");
        Self::new(&codes::SLOT_MISSING, "slot_dropped", detail)
    }

    /// Returns the loss for an open gap that the change log already ends with. The entry that closes the gap repeats
    /// its reason and its detail.
    pub(super) fn already_declared(declared: Option<Gap>) -> Self {
        let detail = "the change log ends with a gap".to_owned();
        let unknown = Self::new(&codes::POSITION_AHEAD, "declared_before", detail);
        match declared {
            Some(Gap { reason, detail, .. }) => Self {
                error_code: error_code_of(&reason),
                reason,
                detail,
            },
            None => unknown,
        }
    }

    /// Returns the loss for a gap that is open in the cluster state, so that this node's change log gets a gap with the
    /// same reason.
    ///
    /// The detail comes from `last`, the gap that this change log ends with, because the cluster state stores none.
    pub(super) fn open_in_cluster(gap: &cluster::Gap, last: Option<&Gap>) -> Self {
        let cluster::Gap { from, reason, .. } = gap;
        let same = last.filter(|it| it.to.is_none() && it.reason == reason.as_str());
        Self {
            error_code: error_code_of(reason),
            reason: Cow::Owned(reason.clone()),
            detail: same.map_or_else(
                || format!("a gap was declared at {from} ({reason})"),
                |it| it.detail.clone(),
            ),
        }
    }
}

fn error_code_of(reason: &str) -> &'static ErrorCode {
    let known = REASONS.into_iter().find(|(known, _)| *known == reason);
    known.map_or(&codes::POSITION_AHEAD, |(_, error_code)| error_code)
}

/// Returns the gap counter for a reason.
fn gaps_total(source: &str, reason: &str) -> Counter {
    let labels = [("source", source.to_owned()), ("reason", reason.to_owned())];
    counter!("pgcapture_gaps_total", &labels)
}

/// Initializes the gap counters to zero, so that the first gap is visible as an increase.
pub(super) fn init_counters(source: &str) {
    for (reason, _) in REASONS {
        gaps_total(source, reason).increment(0);
    }
}

/// Drops the slot if it exists, after the ownership checks on any session that holds it.
async fn drop_slot(parts: &PipelineParts, config: &Config) -> Result<Connection, AgentError> {
    let slot = parts.spec.slot.as_str();
    let mut connection = Connection::connect(config, Replication::Off).await?;
    free_slot(&mut connection, &parts.name, slot).await?;
    catalog::drop_slot(&mut connection, slot, false).await?;
    Ok(connection)
}

/// Declares a gap and then drops the slot, so that the source can remove WAL. Returns the error
/// that ends the pipeline.
pub(super) async fn protect_source(
    parts: &PipelineParts,
    config: &Config,
    publisher: &PublisherHandle,
    forecast: WalForecast,
) -> AgentError {
    let lost = Lost::guard(&parts.spec, forecast);
    let declared = timeout(
        DECLARE_TIMEOUT,
        declare_open(parts, publisher, lost.clone()),
    )
    .await;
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
            warn!(source = %parts.spec.source, slot = %parts.spec.slot, "dropped the slot to release retained WAL");
            error
        }
        Err(error) => error,
    }
}

/// Records a gap only in the cluster state, because the change log is blocked. A later run finds
/// the slot missing and writes the gap entry.
async fn record_only(parts: &PipelineParts, lost: Lost) -> Result<AgentError, AgentError> {
    let from = parts.log.tail().borrow().resume_lsn;
    let gap = lost.gap(from, None);
    parts.host.record_gap(gap.to_state()).await?;
    Ok(lost.halt(from))
}

/// The context for resuming after a gap.
pub(super) struct GapRecovery<'a> {
    pub(super) config: &'a Config,
    pub(super) publisher: &'a PublisherHandle,
    pub(super) tail: Tail,
    pub(super) history: &'a History,
    /// The slot's position, if the slot has all changes from there on.
    pub(super) slot: Option<Lsn>,
    /// Whether another node has captured more than this change log holds.
    pub(super) is_behind: bool,
}

impl GapRecovery<'_> {
    /// Resumes after the gap if it is accepted, and returns the resume position. Otherwise writes
    /// an open gap and halts.
    ///
    /// An accepted gap is written with its end. That is the position of the existing slot if it is
    /// usable, or else of a recreated slot.
    pub(super) async fn resume(
        &self,
        parts: &PipelineParts,
        lost: Lost,
    ) -> Result<Lsn, AgentError> {
        // The acceptance stays valid until the takeover succeeds, so that failures on the way are
        // retried.
        let is_accepted = parts.decision.is_accepted.load(Ordering::SeqCst);
        if !parts.spec.accepts_gap && !is_accepted {
            if lost.reason == GUARD_REASON {
                // A crash may have occurred between writing the gap entry and dropping the slot.
                drop_slot(parts, self.config).await?;
            }
            self.record_missing_range(parts, None, &lost).await?;
            return Err(declare_open(parts, self.publisher, lost).await);
        }
        let goes_on = match self.slot.filter(|_| lost.is_slot_usable()) {
            Some(position) => position,
            None => {
                let mut connection = drop_slot(parts, self.config).await?;
                let created =
                    catalog::create_slot(self.config, &mut connection, &parts.spec.slot).await?;
                self.history.position_of_end(created)
            }
        };
        if parts.spec.durability == Durability::Slot {
            // Record the acceptance, so that the next owner does not halt at the same gap.
            let reason = lost.reason.clone().into_owned();
            let forced_advance = ForcedAdvance {
                to: goes_on,
                reason,
            };
            parts
                .host
                .force_advance(parts.spec.epoch, forced_advance)
                .await?;
        }
        self.record_missing_range(parts, Some(goes_on), &lost)
            .await?;
        let gap = lost.gap(self.tail.resume_lsn, Some(goes_on));
        write(parts, self.publisher, &gap).await?;
        Ok(goes_on)
    }

    /// Commits a missing range if an earlier owner may have some of the changes that this change
    /// log lacks.
    async fn record_missing_range(
        &self,
        parts: &PipelineParts,
        to: Option<Lsn>,
        lost: &Lost,
    ) -> Result<(), AgentError> {
        if self.is_behind {
            let gap = lost.gap(self.tail.resume_lsn, to);
            let reason = Some(lost.reason.clone().into_owned());
            let (host, epoch) = (&parts.host, parts.spec.epoch);
            host.record_missing_range(epoch, gap.checkpoint(), reason)
                .await?;
        }
        Ok(())
    }
}

/// Declares a gap for a forced advance that happened before this node took over the slot. The gap
/// extends from the end of the change log to the slot's position. The slot itself is usable.
pub(super) async fn declare_forced_advance(
    parts: &PipelineParts,
    publisher: &PublisherHandle,
    tail: Tail,
    slot: Lsn,
    forced_advance: ForcedAdvance,
) -> Result<(), AgentError> {
    let ForcedAdvance { to, reason } = forced_advance;
    let lost = Lost {
        error_code: &codes::POSITION_AHEAD,
        reason: Cow::Owned(reason),
        detail: format!("the slot was forcibly advanced to {to}; {ON_ANOTHER_NODE}"),
    };
    let gap = lost.gap(tail.resume_lsn, Some(slot));
    write(parts, publisher, &gap).await
}

/// Writes an open gap and returns the error that halts the agent.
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
        error!(source, %from, to = to.map(tracing::field::display), %reason, detail, "changes were lost; declaring a gap");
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
    fn read_errors_that_imply_lost_changes_are_classified_as_lost() {
        let spec = AgentSpec::example();
        let reason = |error_code, text: &str| {
            let error = PgError::check(error_code, text.to_owned());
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
