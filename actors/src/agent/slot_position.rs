//! Finds the position from which an agent can read its replication slot.

use pgcapture_engine::{codes::source as codes, lsn::Lsn};

use super::{error::AgentError, lost::Lost, spec::AgentSpec};
use crate::postgres::{
    PgError,
    catalog::{SlotState, SourceProbe},
};

/// Returns the slot's confirmed position, or the reason that its changes are lost.
pub(super) fn find_position(
    spec: &AgentSpec,
    probe: &SourceProbe,
    database: &str,
    is_new: bool,
) -> Result<Result<Lsn, Lost>, AgentError> {
    match &probe.slot {
        Some(slot) => check_slot(&spec.slot, slot, database),
        None if is_new => {
            let what = format!("slot \"{}\" does not exist", spec.slot);
            Err(PgError::check(&codes::SLOT_MISSING, what).into())
        }
        None => Ok(Err(Lost::dropped(&spec.slot))),
    }
}

/// Validates an existing slot. Returns its position, or the reason that its changes are lost.
fn check_slot(
    name: &str,
    slot: &SlotState,
    database: &str,
) -> Result<Result<Lsn, Lost>, AgentError> {
    if let Some(reason) = &slot.invalidation_reason {
        let detail = format!("slot \"{name}\" was invalidated by the server ({reason})");
        return Ok(Err(Lost::new(
            &codes::SLOT_INVALIDATED,
            "slot_invalidated",
            detail,
        )));
    }
    slot.check(database)?;
    Ok(Ok(slot.confirmed_flush_lsn.unwrap_or_default()))
}
