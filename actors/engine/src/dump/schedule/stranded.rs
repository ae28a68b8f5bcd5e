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
        let books = self.replicas.iter();
        let ready: Vec<_> = books
            .map(|(name, book)| self.is_ready(name, book))
            .collect();
        for (book, is_ready) in self.replicas.values_mut().zip(ready) {
            book.unavailable_since = (!is_ready).then_some(book.unavailable_since.unwrap_or(now));
        }
        let mut effects = Vec::new();
        for job in self.jobs.values().filter(|job| job.is_active()) {
            let source = &job.dump.source;
            let mut books = self.replicas.values();
            if !books.any(|book| book.is_of(source) && book.unavailable_since.is_none()) {
                continue;
            }
            for (index, table) in (0..).zip(&job.dump.tables) {
                // Explicit page ranges cannot move, because they refer to different rows on another
                // server.
                let Some(pin) = table.wanted.pin().filter(|pin| pin.ranges.is_none()) else {
                    continue;
                };
                let book = self.replicas.get(&pin.replica);
                let book = book.filter(|book| book.is_of(source) && book.has_pages_of(table));
                let is_lost = book.is_none_or(|book| {
                    book.unavailable_since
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
