//! A wrapper that transforms a change log's readers and delegates everything else to the change
//! log.

use std::{fmt::Debug, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::{checkpoint::Epoch, lsn::Lsn};
use tokio::sync::watch;

use super::{ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail};
use crate::memory::MemoryBudget;

#[derive(Debug)]
pub(super) struct View<T> {
    pub(super) log: Arc<dyn ChangeLog>,
    /// The argument passed to `wrap` for each reader.
    pub(super) with: T,
    pub(super) wrap: fn(Box<dyn LogReader>, Start, T) -> Box<dyn LogReader>,
}

#[async_trait]
impl<T: Clone + Debug + Send + Sync + 'static> ChangeLog for View<T> {
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        self.log.open_writer(epoch).await
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        let reader = self.log.open_reader(start).await?;
        Ok((self.wrap)(reader, start, self.with.clone()))
    }

    async fn open_throttled_reader(
        &self,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Box<dyn LogReader>, LogError> {
        let reader = self.log.open_throttled_reader(start, memory).await?;
        Ok((self.wrap)(reader, start, self.with.clone()))
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.log.tail()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.log.health()
    }

    fn extent(&self) -> LogExtent {
        self.log.extent()
    }

    fn request_progress(&self, at: Lsn) {
        self.log.request_progress(at);
    }

    fn requested_progress(&self) -> Option<watch::Receiver<Lsn>> {
        self.log.requested_progress()
    }
}
