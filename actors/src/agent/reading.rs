//! Keeps the cluster state informed of whether this node reads the slot. See [`Reading`].

use std::time::Duration;

use pgcapture_engine::{cluster::Reading, lsn::Lsn};
use tokio::time::timeout;
use tracing::warn;

use super::{parts::PipelineParts, spec::Durability};
use crate::postgres::catalog::SlotState;

/// How long a stopping agent waits to record its stop. That needs a quorum, which is lost when the whole cluster stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Records in the cluster state that this node reads `slot`. `connected_at` is the end of the server's WAL at the
/// takeover, and `server_end` is its current end.
pub(super) async fn record_active(
    parts: &PipelineParts,
    slot: Option<&SlotState>,
    connected_at: Lsn,
    server_end: Lsn,
) {
    let waits_for_standbys = slot.is_some_and(|slot| slot.waits_for_standbys);
    let reading = Reading::Active {
        epoch: parts.spec.epoch,
        connected_at,
        server_end,
        needs_registration: parts.spec.durability == Durability::Slot && !waits_for_standbys,
    };
    record(parts, reading).await;
}

/// Records where the change log of a stopped agent ends.
pub(super) async fn record_stopped(parts: &PipelineParts) {
    let end = parts.log.tail().borrow().origin();
    let recorded = timeout(STOP_TIMEOUT, record(parts, Reading::Stopped { end })).await;
    if recorded.is_err() {
        warn!(source = %parts.spec.source, "cannot record the end of the change log without a quorum; if PostgreSQL \
             fails over before capture resumes, another node will report a possible gap");
    }
}

async fn record(parts: &PipelineParts, reading: Reading) {
    if let Err(error) = parts.host.record_reading(reading).await {
        warn!(source = %parts.spec.source, code = error.error_code.code, "{error}");
    }
}
