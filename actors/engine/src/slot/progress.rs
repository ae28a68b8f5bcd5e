//! Tracks the LSN that may be confirmed to PostgreSQL, and emits progress batches for WAL without
//! captured changes.
//!
//! The tracker knows which batches were handed to the change log, which are durable, and the
//! positions in the server's keepalives. It does no I/O. The agent feeds it events, appends the
//! batches that it returns, and confirms [`Progress::confirmable`].
//!
//! A keepalive carries the LSN up to which the server has decoded and sent. The decoder is *quiet*
//! when no transaction is open and all its output was taken. A keepalive received while the decoder
//! is quiet proves that nothing is missing up to its LSN: every earlier commit was received, and
//! every other transaction commits later.
//!
//! That LSN is still not confirmed immediately. It first goes through the change log as a *progress
//! batch*, a batch without entries, so that the slot never passes what the change log holds
//! durably.
//!
//! # Invariants
//!
//! - `confirmable` never decreases and never passes the position that the change log has reported
//!   as durable.
//! - A progress batch never has a position before that of an earlier batch.

use std::time::Duration;

use crate::{
    checkpoint::Checkpoint,
    log::batch::Batch,
    lsn::{Lsn, PgTime},
};

/// Minimum interval between progress batches. Each one costs a sync of the change log, and one per
/// second is enough to keep an idle database from retaining WAL.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The contents of a server keepalive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// The position up to which the server has sent everything.
    pub server_end: Lsn,
    /// Whether the server requests a reply. A server that is shutting down requests one and waits
    /// until its last position is confirmed, so the progress interval does not apply.
    pub is_reply_requested: bool,
}

/// Tracks the emitted, durable and confirmable positions.
#[derive(Clone, Debug)]
pub struct Progress {
    emitted_last: Option<Checkpoint>,
    emitted_resume: Lsn,
    durable_last: Option<Checkpoint>,
    durable_resume: Lsn,
    commit_time: PgTime,
    /// All changes up to this LSN have been emitted.
    quiet_end: Lsn,
    is_urgent: bool,
    /// Readers of the change log are waiting for this position.
    wanted: Lsn,
    interval: Duration,
    last_progress: Option<Duration>,
}

impl Progress {
    /// Starts at the durable end of the change log, given as its last entry, its resume LSN and the
    /// commit time of its newest transaction.
    #[must_use]
    pub const fn new(last: Option<Checkpoint>, resume_lsn: Lsn, commit_time: PgTime) -> Self {
        Self {
            emitted_last: last,
            emitted_resume: resume_lsn,
            durable_last: last,
            durable_resume: resume_lsn,
            commit_time,
            quiet_end: Lsn::ZERO,
            is_urgent: false,
            wanted: Lsn::ZERO,
            interval: PROGRESS_INTERVAL,
            last_progress: None,
        }
    }

    /// Sets the interval between progress batches.
    #[must_use]
    pub const fn with_interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Records that a batch is handed to the change log. Call this before the change log can report
    /// the batch as durable.
    ///
    /// `now` is the time since any fixed instant. A progress batch restarts the progress interval.
    pub fn emitted(&mut self, batch: &Batch, now: Duration) {
        match batch.span {
            Some((_, last)) => self.emitted_last = self.emitted_last.max(Some(last)),
            None => {
                self.is_urgent = false;
                self.last_progress = Some(now);
            }
        }
        self.emitted_resume = self.emitted_resume.max(batch.resume_lsn);
        self.commit_time = self.commit_time.max(batch.commit_time);
    }

    /// Records the durable end of the change log. Stale reports are ignored.
    pub fn durable(&mut self, last: Option<Checkpoint>, resume_lsn: Lsn) {
        self.durable_last = self.durable_last.max(last);
        self.durable_resume = self.durable_resume.max(resume_lsn);
    }

    /// Records a keepalive and returns the progress batch that is due, if any. See [`Self::poll`].
    ///
    /// `is_quiet` is [`crate::decode::decoder::Decoder::is_quiet`]. The keepalive's position is ignored
    /// unless the decoder is quiet. `now` is the time since any fixed instant.
    pub fn keepalive(
        &mut self,
        keepalive: Keepalive,
        is_quiet: bool,
        now: Duration,
    ) -> Option<Batch> {
        if is_quiet {
            self.passed(keepalive.server_end);
        }
        self.is_urgent |= keepalive.is_reply_requested;
        self.poll(now)
    }

    /// Records that all changes up to `lsn` were read and emitted. Besides keepalives, this applies
    /// to the end of a chunk read with COPY and to a run of empty transactions.
    pub fn passed(&mut self, lsn: Lsn) {
        self.quiet_end = self.quiet_end.max(lsn);
    }

    /// Returns the position before which all changes were emitted.
    #[must_use]
    pub fn reached(&self) -> Lsn {
        self.quiet_end.max(self.emitted_resume)
    }

    /// Records that readers are waiting for the change log to reach `lsn`. The progress batch that
    /// reaches it is exempt from the interval. Returns whether no emitted batch has reached the
    /// requested position yet.
    pub fn want(&mut self, lsn: Lsn) -> bool {
        self.wanted = self.wanted.max(lsn);
        self.wanted > self.emitted_resume
    }

    /// Returns the progress batch to append next, if one is due.
    ///
    /// A batch is due when the position has advanced, no batch is in flight and the interval has
    /// elapsed. It stays due until it is passed to [`Self::emitted`], so a dropped batch is
    /// returned again. Also call this after [`Self::durable`], because a keepalive received while a
    /// batch was in flight becomes due then.
    pub fn poll(&mut self, now: Duration) -> Option<Batch> {
        if self.quiet_end <= self.emitted_resume {
            self.is_urgent = false;
            return None;
        }
        let is_wanted = self.quiet_end >= self.wanted && self.wanted > self.emitted_resume;
        let is_due = self.is_urgent || is_wanted || self.is_interval_over(now);
        if self.is_in_flight() || !is_due {
            return None;
        }
        Some(Batch::progress(self.quiet_end, self.commit_time))
    }

    /// Returns whether an emitted batch is not durable yet.
    #[must_use]
    pub fn is_in_flight(&self) -> bool {
        self.emitted_last > self.durable_last || self.emitted_resume > self.durable_resume
    }

    /// Returns the LSN that may be confirmed to PostgreSQL as flushed, which is the durable end of
    /// the change log.
    #[must_use]
    pub const fn confirmable(&self) -> Lsn {
        self.durable_resume
    }

    fn is_interval_over(&self, now: Duration) -> bool {
        self.last_progress
            .is_none_or(|last| now.saturating_sub(last) >= self.interval)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry_batch(lsn: u64, resume: u64) -> Batch {
        let checkpoint = Checkpoint::new(Lsn(lsn), 1);
        Batch {
            span: Some((checkpoint, checkpoint)),
            entry_count: 1,
            ..Batch::progress(Lsn(resume), PgTime(7))
        }
    }

    fn progress() -> Progress {
        Progress::new(None, Lsn(10), PgTime(0))
    }

    const fn keepalive(server_end: u64) -> Keepalive {
        Keepalive {
            server_end: Lsn(server_end),
            is_reply_requested: false,
        }
    }

    const START: Duration = Duration::ZERO;

    /// Feeds a keepalive and marks the resulting progress batch as emitted.
    fn feed_keepalive(
        progress: &mut Progress,
        keepalive: Keepalive,
        now: Duration,
    ) -> Option<Batch> {
        let due = progress.keepalive(keepalive, true, now);
        if let Some(batch) = &due {
            progress.emitted(batch, now);
        }
        due
    }

    #[test]
    fn a_batch_that_was_not_handed_to_the_log_is_due_again() {
        let mut progress = progress();
        let waiting = Keepalive {
            is_reply_requested: true,
            ..keepalive(20)
        };
        assert!(progress.keepalive(waiting, true, START).is_some());
        // The next keepalive supersedes it, as happens when several arrive in one read.
        let batch = progress.keepalive(keepalive(30), true, START).unwrap();
        assert_eq!(batch.resume_lsn, Lsn(30));
        assert!(!progress.is_in_flight(), "neither position was reported");
        assert_eq!(progress.poll(START), Some(batch.clone()));
        progress.emitted(&batch, START);
        assert_eq!(progress.poll(START), None);
        progress.durable(None, Lsn(30));
        assert_eq!(progress.confirmable(), Lsn(30));
    }

    #[test]
    fn keepalive_does_not_pass_an_unacked_commit() {
        let mut progress = progress();
        progress.emitted(&entry_batch(20, 25), START);
        assert_eq!(progress.keepalive(keepalive(90), true, START), None);
        assert_eq!(progress.confirmable(), Lsn(10));
        progress.durable(Some(Checkpoint::new(Lsn(20), 1)), Lsn(25));
        assert_eq!(progress.confirmable(), Lsn(25));
        let batch = progress.poll(START).unwrap();
        assert_eq!(batch, Batch::progress(Lsn(90), PgTime(7)));
        progress.emitted(&batch, START);
        assert_eq!(progress.confirmable(), Lsn(25), "not durable yet");
        progress.durable(Some(Checkpoint::new(Lsn(20), 1)), Lsn(90));
        assert_eq!(progress.confirmable(), Lsn(90));
        assert!(!progress.is_in_flight());
    }

    #[test]
    fn a_keepalive_inside_a_transaction_emits_no_progress() {
        let mut progress = progress();
        assert_eq!(progress.keepalive(keepalive(90), false, START), None);
        assert_eq!(progress.poll(PROGRESS_INTERVAL), None);
    }

    #[test]
    fn progress_keeps_its_interval_unless_the_server_waits() {
        let mut progress = progress();
        assert!(feed_keepalive(&mut progress, keepalive(20), START).is_some());
        progress.durable(None, Lsn(20));
        let soon = PROGRESS_INTERVAL / 2;
        assert_eq!(feed_keepalive(&mut progress, keepalive(30), soon), None);
        let waiting = Keepalive {
            is_reply_requested: true,
            ..keepalive(30)
        };
        assert!(feed_keepalive(&mut progress, waiting, soon).is_some());
        progress.durable(None, Lsn(30));
        assert_eq!(
            feed_keepalive(&mut progress, waiting, soon),
            None,
            "no news"
        );
        assert_eq!(feed_keepalive(&mut progress, keepalive(40), soon), None);
        assert!(progress.poll(soon + PROGRESS_INTERVAL).is_some());
    }

    #[test]
    fn progress_is_emitted_immediately_once_a_requested_lsn_is_reached() {
        let mut progress = progress();
        assert!(feed_keepalive(&mut progress, keepalive(20), START).is_some());
        progress.durable(None, Lsn(20));
        assert!(!progress.want(Lsn(20)));
        assert!(progress.want(Lsn(40)));
        assert_eq!(feed_keepalive(&mut progress, keepalive(39), START), None);
        let batch = feed_keepalive(&mut progress, keepalive(45), START).unwrap();
        assert_eq!(batch.resume_lsn, Lsn(45));
        assert!(!progress.want(Lsn(40)));
        progress.durable(None, Lsn(45));
        let more = feed_keepalive(&mut progress, keepalive(50), START);
        assert_eq!(more, None, "no more is wanted");
    }

    #[test]
    fn an_old_report_changes_nothing() {
        let mut progress = progress();
        progress.durable(None, Lsn(30));
        progress.durable(None, Lsn(20));
        assert_eq!(progress.confirmable(), Lsn(30));
    }

    #[derive(Clone, Debug)]
    enum Event {
        Transaction {
            length: u64,
        },
        Durable {
            count: usize,
        },
        Keepalive {
            ahead: u64,
            is_urgent: bool,
            is_quiet: bool,
        },
        Time {
            millis: u64,
        },
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (1_u64..100).prop_map(|length| Event::Transaction { length }),
            (0_usize..4).prop_map(|count| Event::Durable { count }),
            (0_u64..200, any::<bool>(), any::<bool>()).prop_map(|(ahead, is_urgent, is_quiet)| {
                Event::Keepalive {
                    ahead,
                    is_urgent,
                    is_quiet,
                }
            }),
            (0_u64..800).prop_map(|millis| Event::Time { millis }),
        ]
    }

    proptest! {
        /// Uses a model change log that makes batches durable in order, at arbitrary times.
        #[test]
        fn the_confirmed_position_is_monotonic_and_durable(events in prop::collection::vec(event(), 0..200)) {
            let mut progress = progress();
            let (mut appended, mut durable_count) = (Vec::<Batch>::new(), 0);
            let (mut server, mut now, mut confirmed) = (10, START, Lsn(10));
            let mut last = None;
            for event in events {
                let mut produced = None;
                match event {
                    Event::Transaction { length } => {
                        server += length;
                        produced = Some(entry_batch(server - 1, server));
                    }
                    Event::Durable { count } => {
                        for batch in appended.iter().skip(durable_count).take(count) {
                            durable_count += 1;
                            last = batch.span.map(|(_, last)| last).or(last);
                            progress.durable(last, batch.resume_lsn);
                        }
                    }
                    Event::Keepalive { ahead, is_urgent, is_quiet } => {
                        // While the decoder is not quiet, a transaction may be partly sent, so the
                        // keepalive's position must be ignored.
                        let server_end = if is_quiet { server += ahead; server } else { u64::MAX };
                        let keepalive = Keepalive { server_end: Lsn(server_end), is_reply_requested: is_urgent };
                        produced = progress.keepalive(keepalive, is_quiet, now);
                    }
                    Event::Time { millis } => {
                        now += Duration::from_millis(millis);
                        produced = progress.poll(now);
                    }
                }
                if let Some(batch) = produced {
                    progress.emitted(&batch, now);
                    let before = appended.last().map_or(Lsn(10), |batch| batch.resume_lsn);
                    prop_assert!(batch.resume_lsn > before, "the log takes batches in order");
                    if batch.span.is_none() {
                        prop_assert_eq!(durable_count, appended.len(), "nothing was in flight");
                    }
                    appended.push(batch);
                }
                let durable = durable_count.checked_sub(1).map_or(Lsn(10), |index| appended[index].resume_lsn);
                prop_assert!(progress.confirmable() >= confirmed);
                prop_assert_eq!(progress.confirmable(), durable);
                prop_assert_eq!(progress.is_in_flight(), durable_count < appended.len());
                confirmed = progress.confirmable();
            }
        }
    }
}
