//! Skips a transaction that PostgreSQL cannot decode, once its loss is accepted.

use std::sync::atomic::Ordering;

use pgcapture_engine::{
    decode::plugin::Plugin,
    lsn::Lsn,
    slot::{history::History, undecodable::Undecodable},
};

use super::{error::AgentError, lost::Lost, parts::PipelineParts};
use crate::postgres::{
    Connection,
    catalog::{self, SourceProbe},
    undecodable::StuckSlot,
};

/// Advances the slot past an undecodable transaction if the gap is accepted, and updates the slot in `probe`.
///
/// Returns the loss if a transaction was skipped. `captured` is the end of the change log.
///
/// After a crash before the gap is declared, the next takeover finds the slot ahead of the change log.
pub(super) async fn skip_undecodable(
    parts: &PipelineParts,
    connection: &mut Connection,
    probe: &mut SourceProbe,
    history: &History,
    captured: Lsn,
) -> Result<Option<Lost>, AgentError> {
    let spec = &parts.spec;
    let is_accepted = spec.accepts_gap || parts.decision.is_accepted.load(Ordering::SeqCst);
    let plugin = probe
        .slot
        .as_ref()
        .and_then(catalog::SlotState::known_plugin);
    let is_confirmed = *parts.undecodable() == Undecodable::Confirmed;
    if !is_confirmed || !is_accepted || plugin != Some(Plugin::Pgoutput) {
        return Ok(None);
    }
    let slot = StuckSlot {
        connection,
        name: &spec.slot,
        publication: &spec.publication,
    };
    let (captured, wal_end) = (history.lsn(captured), history.lsn(probe.flush_lsn));
    let failure = slot.skip_transaction(captured, wal_end).await?;
    *parts.undecodable() = Undecodable::No;
    probe.slot = catalog::slot(connection, &spec.slot).await?;
    if let Some(slot) = &mut probe.slot {
        let confirmed = slot.confirmed_flush_lsn;
        slot.confirmed_flush_lsn = confirmed.map(|lsn| history.position_of_end(lsn));
    }
    Ok(failure.as_ref().map(Lost::undecodable))
}
