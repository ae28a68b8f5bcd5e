//! Replans tables that are pinned to a logical replica that can no longer be read.

use std::time::Duration;

use super::{Effect, Schedule};

/// A replica that is down or lagging for this long loses its tables, which restart on another dump
/// source. Waiting out a shorter outage is cheaper than restarting.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);

impl Schedule {
    /// Requests a replan of the tables whose replica was removed or has been unavailable for too
    /// long, provided that another dump source is ready. Returns whether there were any.
    pub fn move_stranded(&mut self, now: Duration) -> bool {
        let replicas = self.replicas.iter();
        let ready: Vec<_> = replicas
            .map(|(name, entry)| self.is_ready(name, entry))
            .collect();
        for (entry, is_ready) in self.replicas.values_mut().zip(ready) {
            entry.unavailable_since = (!is_ready).then_some(entry.unavailable_since.unwrap_or(now));
        }
        let mut effects = Vec::new();
        for job in self.jobs.values().filter(|job| job.is_active()) {
            let source = &job.dump.source;
            let mut replicas = self.replicas.values();
            if !replicas.any(|entry| entry.is_of(source) && entry.unavailable_since.is_none()) {
                continue;
            }
            for (index, table) in (0..).zip(&job.dump.tables) {
                // Explicit page ranges cannot move, because they refer to different rows on another
                // server.
                let Some(pin) = table.wanted.pin().filter(|pin| pin.ranges.is_none()) else {
                    continue;
                };
                let entry = self.replicas.get(&pin.replica);
                let entry = entry.filter(|entry| entry.is_of(source) && entry.has_pages_of(table));
                let is_lost = entry.is_none_or(|entry| {
                    entry
                        .unavailable_since
                        .is_some_and(|since| since + UNAVAILABLE_TIMEOUT <= now)
                });
                if is_lost
                    && table.failure.is_none()
                    && !table.is_done()
                    && !job.has_pending_effect(index)
                {
                    effects.push(Effect::Replan {
                        dump: job.dump.id,
                        table: index,
                        generation: table.generation,
                    });
                }
            }
        }
        let is_any = !effects.is_empty();
        for effect in effects {
            self.queue_effect(effect, now);
        }
        is_any
    }
}
