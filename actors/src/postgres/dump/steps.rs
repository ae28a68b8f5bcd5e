//! State machine for a rate-limited dump range: fetch from a cursor in steps, then commit.
//!
//! The server produces one step per request and is idle in between, whereas a COPY runs until the
//! kernel buffers are full. This module only decides the next statement, and the caller owns the
//! socket. Rows of a binary cursor use their types' binary format (PostgreSQL manual, `DECLARE` and
//! `FETCH`).

use pgcapture_engine::dump::pace::StepSize;

/// The cursor's name. The cursor lasts until its transaction ends.
pub(super) const CURSOR: &str = "pgcapture_rows";

/// The progress of a stepwise read.
#[derive(Debug)]
pub(super) struct Steps {
    size: StepSize,
    stage: Stage,
    /// Rows and bytes returned before this step.
    before: (u64, u64),
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The next FETCH is due.
    Between,
    /// A FETCH for `rows` rows was sent. `had` is the count that the server reported.
    Fetching { rows: u32, had: Option<u64> },
    /// The last rows were fetched, and COMMIT is due.
    Exhausted,
    /// COMMIT was sent.
    Committing,
}

impl Steps {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            size: StepSize::new(bytes_per_second),
            stage: Stage::Between,
            before: (0, 0),
        }
    }

    /// Returns the statement to send now and marks it as sent. Returns `None` while a statement is
    /// running.
    pub(super) fn next_statement(&mut self) -> Option<String> {
        match self.stage {
            Stage::Between => {
                let rows = self.size.rows();
                self.stage = Stage::Fetching { rows, had: None };
                Some(format!("FETCH FORWARD {rows} FROM {CURSOR}"))
            }
            Stage::Exhausted => {
                self.stage = Stage::Committing;
                Some("COMMIT".to_owned())
            }
            Stage::Fetching { .. } | Stage::Committing => None,
        }
    }

    /// Records the row count from a command tag such as `FETCH 120`.
    pub(super) fn completed(&mut self, tag: &[u8]) {
        if let Stage::Fetching { had, .. } = &mut self.stage {
            let tag = std::str::from_utf8(tag).unwrap_or_default();
            let count = tag.trim_end_matches('\0').strip_prefix("FETCH ");
            *had = count.and_then(|count| count.parse().ok());
        }
    }

    /// Called when the server is ready for the next statement. `handed_out` is the total of rows
    /// and bytes returned so far. Returns whether the range has ended, or `None` if the server
    /// reported no row count for the FETCH.
    pub(super) fn ready(&mut self, handed_out: (u64, u64)) -> Option<bool> {
        if let Stage::Fetching { rows, had } = self.stage {
            let had = had?;
            let bytes = handed_out.1.saturating_sub(self.before.1);
            self.size.record(had, bytes);
            self.before = handed_out;
            self.stage = if had < u64::from(rows) {
                Stage::Exhausted
            } else {
                Stage::Between
            };
        }
        Some(matches!(self.stage, Stage::Committing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetches_continue_until_one_returns_a_partial_batch() {
        let mut steps = Steps::new(1 << 20);
        assert_eq!(
            steps.next_statement().unwrap(),
            "FETCH FORWARD 16 FROM pgcapture_rows"
        );
        assert_eq!(
            steps.next_statement(),
            None,
            "only one statement may be in flight"
        );
        steps.completed(b"FETCH 16\0");
        assert_eq!(steps.ready((16, 1_600)), Some(false));
        assert_eq!(
            steps.next_statement().unwrap(),
            "FETCH FORWARD 128 FROM pgcapture_rows"
        );
        steps.completed(b"FETCH 127\0");
        assert_eq!(steps.ready((143, 14_300)), Some(false));
        assert_eq!(steps.next_statement().unwrap(), "COMMIT");
        assert_eq!(steps.next_statement(), None);
        steps.completed(b"COMMIT\0");
        assert_eq!(steps.ready((143, 14_300)), Some(true));
    }

    #[test]
    fn an_empty_fetch_is_followed_by_commit() {
        let mut steps = Steps::new(1 << 20);
        assert!(steps.next_statement().is_some());
        steps.completed(b"FETCH 0\0");
        assert_eq!(steps.ready((0, 0)), Some(false));
        assert_eq!(steps.next_statement().unwrap(), "COMMIT");
    }

    #[test]
    fn a_missing_or_malformed_fetch_tag_is_rejected() {
        for tag in [None, Some("SELECT 3\0"), Some("FETCH\0"), Some("FETCH x\0")] {
            let mut steps = Steps::new(1 << 20);
            assert!(steps.next_statement().is_some());
            if let Some(tag) = tag {
                steps.completed(tag.as_bytes());
            }
            assert_eq!(steps.ready((0, 0)), None, "{tag:?}");
        }
    }
}
