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

use super::world::{World, wait_for, wait_for_code};
use crate::support::{runtime::on_node_runtime, wait::watch_for};

/// Fails the next sync on request, like a device with a bad block. The written data stays in the
/// page cache and appears intact. Later syncs succeed, but do not prove that the data is durable.
#[derive(Debug, Default)]
struct LyingDisk {
    refuses: AtomicBool,
}

impl Disk for LyingDisk {
    fn sync(&self, file: &File) -> io::Result<()> {
        if self.refuses.swap(false, Ordering::SeqCst) {
            return Err(Errno::IO.into());
        }
        RealDisk.sync(file)
    }
}

#[test]
fn a_refused_fsync_ends_the_log_and_nothing_behind_it_counts() {
    on_node_runtime(async {
        let disk = Arc::new(LyingDisk::default());
        let mut world = World::on(Arc::<LyingDisk>::clone(&disk)).await;
        let agent = world.start(World::spec());
        world.insert(1..=50).await;
        world.caught_up().await;

        disk.refuses.store(true, Ordering::SeqCst);
        world.insert(51..=100).await;
        let is_failed = |health: &LogHealth| matches!(health, LogHealth::Failed { .. });
        let LogHealth::Failed { reason } = watch_for(world.log.health(), is_failed).await else {
            panic!("it has failed")
        };
        assert!(reason.starts_with("PGC-L02: "), "{reason}");
        let tail = *world.log.tail().borrow();
        let told = wait_for_code(&agent, codes::log::WRITE_FAILED.code).await;
        let trouble = told.trouble.expect("a reason");
        assert!(trouble.next.contains("kernel log"), "{trouble:?}");
        assert!(trouble.text.contains("cannot sync"), "{trouble:?}");

        // Despite later writes, the durable and confirmed positions stay at the last successful
        // sync.
        world.insert(101..=150).await;
        assert_eq!(world.log.tail().borrow().resume_lsn, tail.resume_lsn);
        assert!(world.confirmed().await <= tail.resume_lsn);
        assert_eq!(world.inserted_ids().await, (1..=50).collect::<Vec<i64>>());
        agent.drain().await;
        assert!(world.confirmed().await <= tail.resume_lsn);

        world.reopen().await;
        let agent = world.start(World::spec());
        wait_for(&agent, AgentState::Following).await;
        world.caught_up().await;
        assert_eq!(world.inserted_ids().await, (1..=150).collect::<Vec<i64>>());
        agent.drain().await;
    });
}
