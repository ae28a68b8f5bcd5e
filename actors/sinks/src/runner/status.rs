//! What a running sink reports about itself.

use pgcapture_engine::{checkpoint::Checkpoint, lsn::PgTime, sink::error::SinkError};

use crate::clock;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Starting,
    Running,
    Retrying,
    Halted,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub state: State,
    /// Set while the sink is retrying or halted.
    pub error: Option<SinkError>,
    pub failing_since: Option<PgTime>,
    /// The target has every change up to this checkpoint.
    pub position: Option<Checkpoint>,
    /// The commit time of the first change in the batch that is being written.
    pub oldest_unwritten: Option<PgTime>,
    /// The commit time of the first change that waits for a later batch.
    pub oldest_collected: Option<PgTime>,
    pub row_count: u64,
    pub dead_letter_count: u64,
    pub error_count: u64,
    /// Why a resync cannot start, or why its last dump did not finish.
    pub resync_error: Option<SinkError>,
}

impl Status {
    pub(super) fn fail(&mut self, state: State, error: SinkError) {
        self.state = state;
        self.error = Some(error);
        self.failing_since.get_or_insert_with(clock::now);
        self.error_count += 1;
    }
}
