//! Tests a single fsync failure: the change log stops at that point, and no change is lost or
//! duplicated.

use std::{
    fs::File,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use pgcapture_actors::{
    agent::AgentState,
    log::{
        LogHealth,
        embedded::{Disk, RealDisk},
    },
};
use pgcapture_engine::codes;
use rustix::io::Errno;

use super::world::{Harness, wait_for, wait_for_code};
use crate::support::{runtime::on_node_runtime, wait::watch_for};

/// Fails the next sync on request, like a device with a bad block. The written data stays in the
/// page cache and appears intact. Later syncs succeed, but do not prove that the data is durable.
#[derive(Debug, Default)]
struct FaultyDisk {
    fails_next_sync: AtomicBool,
}

impl Disk for FaultyDisk {
    fn sync(&self, file: &File) -> io::Result<()> {
        if self.fails_next_sync.swap(false, Ordering::SeqCst) {
            return Err(Errno::IO.into());
        }
        RealDisk.sync(file)
    }
}

#[test]
fn a_failed_fsync_stops_the_log_and_later_writes_are_not_durable() {
    on_node_runtime(async {
        let disk = Arc::new(FaultyDisk::default());
        let mut harness = Harness::on(Arc::<FaultyDisk>::clone(&disk)).await;
        let agent = harness.start(Harness::spec());
        harness.insert(1..=50).await;
        harness.caught_up().await;

        disk.fails_next_sync.store(true, Ordering::SeqCst);
        harness.insert(51..=100).await;
        let is_failed = |health: &LogHealth| matches!(health, LogHealth::Failed { .. });
        let LogHealth::Failed { reason } = watch_for(harness.log.health(), is_failed).await else {
            panic!("it has failed")
        };
        assert!(reason.starts_with("PGC-L02: "), "{reason}");
        let tail = *harness.log.tail().borrow();
        let reported = wait_for_code(&agent, codes::log::WRITE_FAILED.code).await;
        let diagnostic = reported.diagnostic.expect("a reason");
        assert!(diagnostic.next.contains("kernel log"), "{diagnostic:?}");
        assert!(diagnostic.text.contains("cannot sync"), "{diagnostic:?}");

        // Despite later writes, the durable and confirmed positions stay at the last successful
        // sync.
        harness.insert(101..=150).await;
        assert_eq!(harness.log.tail().borrow().resume_lsn, tail.resume_lsn);
        assert!(harness.confirmed().await <= tail.resume_lsn);
        assert_eq!(harness.inserted_ids().await, (1..=50).collect::<Vec<i64>>());
        agent.drain().await;
        assert!(harness.confirmed().await <= tail.resume_lsn);

        harness.reopen().await;
        let agent = harness.start(Harness::spec());
        wait_for(&agent, AgentState::Following).await;
        harness.caught_up().await;
        assert_eq!(
            harness.inserted_ids().await,
            (1..=150).collect::<Vec<i64>>()
        );
        agent.drain().await;
    });
}
