//! A view of a change log that limits how many large rows its readers hold at once. It is for readers that copy each
//! row. A reader's *turn* is its memory permit for one large batch.
//!
//! A reader that must wait for its turn drops the row, and reads it again afterwards. Any number of
//! readers can therefore wait without holding memory.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use pgcapture_engine::{checkpoint::Checkpoint, log::batch::Batch};
use tokio::time::timeout;

use super::{ChangeLog, LogError, LogReader, Start, view::View};
use crate::memory::{ConversionPermit, Converter, MemoryBudget, attach};

/// How long a reader keeps a large row while it waits for a permit that looked available. Another reader may have taken
/// the memory first.
const KEEP_MAX: Duration = Duration::from_millis(50);

/// Returns a view that passes on a large batch only once `memory` has room for the copies that `converter` makes. The
/// memory is released when the batch is dropped.
#[must_use]
pub fn paced(
    log: Arc<dyn ChangeLog>,
    memory: MemoryBudget,
    converter: Converter,
) -> Arc<dyn ChangeLog> {
    Arc::new(View {
        log: Arc::clone(&log),
        with: Pacing {
            log,
            memory,
            converter,
        },
        wrap: |reader, start, pacing| {
            Box::new(PacedReader {
                pacing,
                reader: Some(reader),
                position: start,
                turn: None,
                granted: None,
            })
        },
    })
}

#[derive(Clone, Debug)]
struct Pacing {
    log: Arc<dyn ChangeLog>,
    memory: MemoryBudget,
    converter: Converter,
}

/// The result of waiting for a turn.
struct Turn {
    reader: Box<dyn LogReader>,
    permit: ConversionPermit,
    row: Row,
}

enum Row {
    Kept(Batch),
    /// The batch was dropped, and the reader will read it again. Holds the checkpoint of its last entry.
    Dropped(Checkpoint),
}

impl Pacing {
    /// Waits for `permit`. If it is not granted promptly, drops `batch` and also `reader`, which may share the batch's
    /// buffer, and opens a new reader at `position` after the wait.
    async fn take_turn(
        self,
        reader: Box<dyn LogReader>,
        batch: Batch,
        position: Start,
        last: Checkpoint,
        mut permit: ConversionPermit,
    ) -> Result<Turn, LogError> {
        let is_kept = if position == Start::Latest {
            // Keep the batch: a reader reopened at `Start::Latest` would skip it.
            (&mut permit).await;
            true
        } else {
            permit.had_room() && timeout(KEEP_MAX, &mut permit).await.is_ok()
        };
        let (reader, row) = if is_kept {
            (reader, Row::Kept(batch))
        } else {
            drop((reader, batch));
            (&mut permit).await;
            (self.log.open_reader(position).await?, Row::Dropped(last))
        };
        Ok(Turn {
            reader,
            permit,
            row,
        })
    }
}

struct PacedReader {
    pacing: Pacing,
    /// `None` while `turn` is awaited, and after it has failed.
    reader: Option<Box<dyn LogReader>>,
    /// Where a new reader would continue after the batches that were returned.
    position: Start,
    /// The pending wait for a permit. It is stored here, so that a cancelled call loses nothing.
    turn: Option<BoxFuture<'static, Result<Turn, LogError>>>,
    /// The permit for a batch that is being read again, and that batch's last entry.
    granted: Option<(ConversionPermit, Checkpoint)>,
}

impl PacedReader {
    fn reader(&mut self) -> Result<&mut dyn LogReader, LogError> {
        match &mut self.reader {
            Some(reader) => Ok(reader.as_mut()),
            None => Err(LogError::Closed {
                reason: "the reader has failed before".to_owned(),
            }),
        }
    }

    /// Returns the batch if it needs no permit or already has one. Otherwise starts the wait for a permit and returns
    /// `None`.
    fn accept(&mut self, batch: Batch) -> Option<Batch> {
        let Some((_, last)) = batch.span else {
            return Some(batch);
        };
        let (
            Pacing {
                memory, converter, ..
            },
            bytes,
        ) = (&self.pacing, batch.entries.len());
        // A batch can have other boundaries when it is read again, and so may no longer be large.
        let is_large = bytes > memory.limit().large_batch();
        if let Some((permit, _)) = self.granted.take_if(|(_, end)| is_large || last >= *end) {
            return Some(with_permit(batch, permit));
        }
        let Some(permit) = memory.conversions().permit(bytes, || converter.clone()) else {
            return Some(batch);
        };
        let (pacing, reader) = (self.pacing.clone(), self.reader.take()?);
        let turn = pacing.take_turn(reader, batch, self.position, last, permit);
        self.turn = Some(Box::pin(turn));
        None
    }

    fn advance(&mut self, batch: Batch) -> Batch {
        if let Some((_, last)) = batch.span {
            self.position = Start::After(last);
        }
        batch
    }

    /// Waits for the pending turn, if any, and returns its batch if that was kept.
    async fn finish_turn(&mut self) -> Result<Option<Batch>, LogError> {
        let Some(turn) = &mut self.turn else {
            return Ok(None);
        };
        let turn = turn.await;
        self.turn = None;
        let Turn {
            reader,
            permit,
            row,
        } = turn?;
        self.reader = Some(reader);
        Ok(match row {
            Row::Kept(batch) => Some(with_permit(batch, permit)),
            Row::Dropped(last) => {
                self.granted = Some((permit, last));
                None
            }
        })
    }
}

fn with_permit(mut batch: Batch, permit: ConversionPermit) -> Batch {
    batch.entries = attach(batch.entries, permit);
    batch
}

#[async_trait]
impl LogReader for PacedReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.finish_turn().await? {
                return Ok(self.advance(batch));
            }
            let batch = self.reader()?.next().await?;
            if let Some(batch) = self.accept(batch) {
                return Ok(self.advance(batch));
            }
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.finish_turn().await? {
                return Ok(Some(self.advance(batch)));
            }
            let memory = self.pacing.memory.clone();
            let read = memory.limit_replica_reads(self.reader()?.try_next());
            let Some(batch) = read.await? else {
                return Ok(None);
            };
            if let Some(batch) = self.accept(batch) {
                return Ok(Some(self.advance(batch)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{
        checkpoint::Epoch,
        log::batch::{BatchBuilder, EntryKind},
        lsn::{Lsn, PgTime},
    };
    use pgcapture_proto::pgcapture::{Change, Message, message::Type};
    use prost::Message as _;

    use super::*;
    use crate::{
        log::memory::{MemoryLog, MemoryLogOptions},
        memory::MemoryLimit,
    };

    const MIB: usize = 1 << 20;
    const WAIT: Duration = Duration::from_secs(1);

    /// Returns a view with room for one row of 8 MiB. The budget counts the batches that its readers hold.
    async fn view_of(row_sizes: &[usize]) -> (Arc<dyn ChangeLog>, MemoryBudget) {
        let log: Arc<dyn ChangeLog> = MemoryLog::new(MemoryLogOptions::default());
        let mut writer = log.open_writer(Epoch(1)).await.unwrap();
        for (bytes, lsn) in row_sizes.iter().zip(1..) {
            let change = Change {
                table: "t".repeat(*bytes),
                ..Change::default()
            };
            let message = Message {
                r#type: Some(Type::Change(change)),
            };
            let mut batch = BatchBuilder::default();
            batch.push(
                Checkpoint::new(Lsn(lsn), 0),
                EntryKind::Change,
                &message.encode_to_vec(),
            );
            writer
                .append(batch.finish(Lsn(lsn + 1), PgTime(1)))
                .await
                .unwrap();
        }
        writer.flush().await.unwrap();
        let memory = MemoryBudget::new(MemoryLimit(192 * MIB));
        let counted = Arc::new(View {
            log,
            with: memory.clone(),
            wrap: |reader, _, memory| Box::new(Counted(reader, memory)),
        });
        (paced(counted, memory.clone(), Converter::default()), memory)
    }

    struct Counted(Box<dyn LogReader>, MemoryBudget);

    #[async_trait]
    impl LogReader for Counted {
        async fn next(&mut self) -> Result<Batch, LogError> {
            let mut batch = self.0.next().await?;
            batch.entries = self.1.track(batch.entries);
            Ok(batch)
        }

        async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
            self.next().await.map(Some)
        }
    }

    fn lsns(batch: &Batch) -> Vec<u64> {
        batch
            .iter()
            .map(|it| it.unwrap().checkpoint.lsn.0)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_readers_hold_no_row_and_then_get_each_row_once() {
        let (log, memory) = view_of(&[10, 7 * MIB, 7 * MIB, 10]).await;
        let mut first = log.open_reader(Start::AtLsn(Lsn(3))).await.unwrap();
        let converted = first.next().await.unwrap();
        let mut at_start = log.open_reader(Start::AtLsn(Lsn(2))).await.unwrap();
        let mut later = log.open_reader(Start::Earliest).await.unwrap();
        assert_eq!(lsns(&later.next().await.unwrap()), [1]);
        assert!(timeout(WAIT, at_start.try_next()).await.is_err());
        assert!(timeout(WAIT, later.next()).await.is_err());
        assert_eq!(memory.reserved(), converted.entries.len());

        drop(converted);
        let read = async |reader: &mut Box<dyn LogReader>| {
            let mut found = Vec::new();
            while found.last() != Some(&4) {
                found.extend(lsns(&reader.next().await.unwrap()));
            }
            found
        };
        let found = tokio::join!(read(&mut at_start), read(&mut later));
        assert_eq!(found, (vec![2, 3, 4], vec![2, 3, 4]));
    }
}
