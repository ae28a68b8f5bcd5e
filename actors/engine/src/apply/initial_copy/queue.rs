//! Hands out the pieces that an initial copy still lacks, and keeps its progress.

use std::{collections::VecDeque, time::Duration};

use super::{CopyProgress, CopyStep, Piece, TableCopy};

#[derive(Clone, Debug)]
pub struct QueuedTable {
    pub name: String,
    /// The tables of extensions are committed first. PostGIS, for example, checks the rows of other tables against
    /// `spatial_ref_sys`.
    pub is_in_extension: bool,
}

#[derive(Debug)]
struct TableState {
    copy: TableCopy,
    /// The pieces that are waiting or being copied.
    missing_count: usize,
}

/// The pieces are copied in phases. A phase begins when all pieces of the previous one are committed.
#[derive(Debug)]
pub struct PieceQueue {
    current: VecDeque<Piece>,
    later_phases: VecDeque<Vec<Piece>>,
    tables: Vec<TableState>,
    /// The size of the pieces that earlier attempts have copied.
    resumed_bytes: u64,
    progress: CopyProgress,
}

impl PieceQueue {
    /// [`Piece::table`] is an index into `tables`. Each phase keeps the order of `missing`.
    #[must_use]
    pub fn new(tables: Vec<QueuedTable>, all: &[Piece], missing: Vec<Piece>) -> Self {
        let (early, late): (Vec<Piece>, Vec<Piece>) = missing
            .into_iter()
            .partition(|piece| tables.get(piece.table).is_some_and(|it| it.is_in_extension));
        let mut tables = Vec::from_iter(tables.into_iter().map(|it| TableState {
            copy: TableCopy {
                name: it.name,
                ..TableCopy::default()
            },
            missing_count: 0,
        }));
        for piece in all {
            if let Some(table) = tables.get_mut(piece.table) {
                table.copy.bytes += piece.bytes;
                table.copy.bytes_done += piece.bytes;
            }
        }
        for piece in early.iter().chain(&late) {
            if let Some(table) = tables.get_mut(piece.table) {
                table.copy.bytes_done = table.copy.bytes_done.saturating_sub(piece.bytes);
                table.missing_count += 1;
            }
        }
        let progress = CopyProgress {
            step: CopyStep::Rows,
            tables: tables.len() as u64,
            tables_done: tables.iter().filter(|it| it.missing_count == 0).count() as u64,
            bytes: tables.iter().map(|it| it.copy.bytes).sum(),
            bytes_done: tables.iter().map(|it| it.copy.bytes_done).sum(),
            ..CopyProgress::default()
        };
        Self {
            current: VecDeque::new(),
            later_phases: VecDeque::from([early, late]),
            tables,
            resumed_bytes: progress.bytes_done,
            progress,
        }
    }

    /// Returns the number of pieces in the next phase, or `None` after the last phase.
    pub fn begin_phase(&mut self) -> Option<usize> {
        self.current = self.later_phases.pop_front()?.into();
        Some(self.current.len())
    }

    /// Returns the next piece of the current phase.
    pub fn take(&mut self) -> Option<Piece> {
        let piece = self.current.pop_front()?;
        if let Some(table) = self.tables.get(piece.table) {
            self.progress
                .running
                .entry(piece.table)
                .or_insert_with(|| table.copy.clone());
        }
        Some(piece)
    }

    /// Records a committed piece. `elapsed` is the time since the queue was created.
    pub fn finish(&mut self, piece: &Piece, elapsed: Duration) {
        if let Some(table) = self.tables.get_mut(piece.table) {
            table.missing_count = table.missing_count.saturating_sub(1);
            self.progress
                .copied(piece.table, piece.bytes, table.missing_count == 0);
            self.progress.estimate(self.resumed_bytes, elapsed);
        }
    }

    #[must_use]
    pub const fn progress(&self) -> &CopyProgress {
        &self.progress
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::initial_copy::{TableSize, cut};

    #[test]
    fn a_resumed_copy_takes_the_tables_of_extensions_first_and_counts_earlier_pieces() {
        let sizes = [10, 20, 30].map(|bytes| TableSize { pages: 3, bytes });
        let tables = [("done", false), ("half", false), ("extension", true)].map(
            |(name, is_in_extension)| QueuedTable {
                name: name.to_owned(),
                is_in_extension,
            },
        );
        let all = cut(&sizes, 10);
        let mut queue = PieceQueue::new(tables.into(), &all, all[2..].to_vec());
        let counts =
            |queue: &PieceQueue| (queue.progress().tables_done, queue.progress().bytes_done);
        assert_eq!((counts(&queue), queue.progress().bytes), ((1, 20), 60));

        assert_eq!(queue.begin_phase(), Some(3));
        let early = Vec::from_iter(std::iter::from_fn(|| queue.take()));
        assert_eq!(early, all[3..]);
        for (piece, expected) in early.iter().zip([(1, 30), (1, 40), (2, 50)]) {
            queue.finish(piece, Duration::from_secs(3));
            assert_eq!(counts(&queue), expected);
        }
        assert_eq!(queue.progress().remaining, Some(Duration::from_secs(1)));

        assert_eq!((queue.begin_phase(), queue.take()), (Some(1), Some(all[2])));
        let running = queue.progress().running.values();
        assert!(
            running
                .map(|it| (&*it.name, it.bytes_done, it.bytes))
                .eq([("half", 10, 20)])
        );
        assert_eq!((queue.take(), queue.begin_phase()), (None, None));
    }
}
