//! A change log that is written through one implementation and read through another, so that
//! read-only implementations can run the contract tests.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_actors::log::{
    ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail,
};
use pgcapture_engine::checkpoint::Epoch;
use tokio::sync::watch;

#[derive(Debug)]
pub(crate) struct SplitLog {
    pub(crate) written: Arc<dyn ChangeLog>,
    pub(crate) read: Arc<dyn ChangeLog>,
}

#[async_trait]
impl ChangeLog for SplitLog {
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        self.written.open_writer(epoch).await
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        if start == Start::Latest {
            // The read side's tail lags slightly behind the write side's.
            let durable = self.written.tail().borrow().last;
            let mut tails = self.read.tail();
            let reached = tails.wait_for(|tail| tail.last >= durable).await;
            drop(reached.expect("the log is still open"));
        }
        self.read.open_reader(start).await
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.written.tail()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.written.health()
    }

    fn extent(&self) -> LogExtent {
        self.written.extent()
    }
}
