//! Dump reader capacity of the nodes. Each node reports its capacity in its heartbeats, and the
//! leader passes the capacity of the other nodes to the dump controller.

use std::{num::NonZero, sync::Arc, thread::available_parallelism};

use pgcapture_actors::{consensus::Consensus, dump::OtherNodes};
use pgcapture_engine::{dump::schedule::NODE_RANGES_MAX, memory::MemoryLimit};
use tokio::{sync::watch, time::sleep_until};

use super::LivenessTable;

/// Concurrent dump ranges per CPU. A range uses only part of a CPU, and spends the rest of the time
/// waiting for its dump source or its consumer.
const PERMITS_PER_CPU: u32 = 8;

/// Returns the maximum number of dump ranges that this machine reads concurrently.
#[must_use]
pub fn permits(memory: MemoryLimit) -> u32 {
    let count = available_parallelism().map_or(1, NonZero::get);
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let count = count.saturating_mul(PERMITS_PER_CPU).min(NODE_RANGES_MAX);
    count.min(memory.dump_ranges())
}

/// Keeps the dump controller informed of what the other nodes can read. Publishes an empty set
/// while this node is not the leader.
pub async fn notify_controller(
    consensus: Arc<dyn Consensus>,
    entry: LivenessTable,
    others: watch::Sender<OtherNodes>,
) {
    let (mut state, mut changes) = (consensus.state(), entry.changes());
    loop {
        let replicated = Arc::clone(&state.borrow_and_update());
        changes.borrow_and_update();
        let seen = entry.read(|liveness, now| {
            let next = liveness.next_deadline(&replicated, now);
            (liveness.readers(&replicated, now), next)
        });
        let (readers, next) = seen.unwrap_or_default();
        others.send_if_modified(|known| {
            let is_new = **known != readers;
            if is_new {
                *known = Arc::new(readers);
            }
            is_new
        });
        let next_poll = async {
            match next {
                Some(at) => sleep_until(entry.instant_at(at)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = next_poll => (),
            changed = state.changed() => if changed.is_err() { return },
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}
