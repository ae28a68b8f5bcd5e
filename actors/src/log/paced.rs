//! A view of a change log whose readers take turns at large rows, for readers that copy each row.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::log::batch::Batch;

use super::{ChangeLog, LogError, LogReader, view::View};
use crate::memory::{ConversionPermit, Converter, MemoryBudget, attach};

/// Returns a view that passes on a large batch only when `memory` has room for its copies. The room
/// is free again when the batch is dropped.
#[must_use]
pub fn paced(
    log: Arc<dyn ChangeLog>,
    memory: MemoryBudget,
    converter: Converter,
) -> Arc<dyn ChangeLog> {
    Arc::new(View {
        log,
        with: (memory, converter),
        wrap,
    })
}

fn wrap(
    reader: Box<dyn LogReader>,
    (memory, converter): (MemoryBudget, Converter),
) -> Box<dyn LogReader> {
    Box::new(PacedReader {
        reader,
        memory,
        converter,
        waiting: None,
    })
}

struct PacedReader {
    reader: Box<dyn LogReader>,
    memory: MemoryBudget,
    converter: Converter,
    /// Stored here, so that a dropped call loses nothing.
    waiting: Option<(Batch, ConversionPermit)>,
}

impl PacedReader {
    /// Returns a batch that is not large. A large one is left waiting.
    fn accept(&mut self, batch: Batch) -> Option<Batch> {
        let conversions = self.memory.conversions();
        let Some(permit) = conversions.permit(batch.entries.len(), || self.converter.clone())
        else {
            return Some(batch);
        };
        self.waiting = Some((batch, permit));
        None
    }

    async fn take_waiting(&mut self) -> Option<Batch> {
        let (_, permit) = self.waiting.as_mut()?;
        permit.await;
        let (mut batch, permit) = self.waiting.take()?;
        batch.entries = attach(batch.entries, permit);
        Some(batch)
    }
}

#[async_trait]
impl LogReader for PacedReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.take_waiting().await {
                return Ok(batch);
            }
            let batch = self.reader.next().await?;
            if let Some(batch) = self.accept(batch) {
                return Ok(batch);
            }
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.take_waiting().await {
                return Ok(Some(batch));
            }
            let Some(batch) = self.reader.try_next().await? else {
                return Ok(None);
            };
            if let Some(batch) = self.accept(batch) {
                return Ok(Some(batch));
            }
        }
    }
}
