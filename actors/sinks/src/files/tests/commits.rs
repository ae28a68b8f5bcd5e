//! Crashes, competing writers and faults of a directory.

use std::{fs, os::unix::fs::symlink, sync::Arc};

use pgcapture_engine::sink::{event::Batch, settings::Format};
use pgcapture_harness::{Disk, Folder, Result};

use super::support::{
    assert_complete, assert_equal_files, check, code, crash, fence, ids, inserts, local, names,
    open, resume, write_whole_and_streamed,
};
use crate::{
    files::{Files, commit::MANIFESTS_KEPT, layout},
    sink::Connector as _,
    testing::RecordedRepairs,
};

#[tokio::test]
async fn a_crash_at_any_step_loses_and_duplicates_nothing() -> Result<()> {
    let folder = Folder::new(None)?;
    let (mut uncommitted_count, mut unpublished_count) = (0, 0);
    for steps in 0.. {
        let root = folder.path().join(steps.to_string());
        let target = local(&root, Format::Json, &[]);
        let has_ended = crash(&target, steps, Some(&inserts(1..4))).await;
        let visible = ids(&root.join("public/orders"));
        // The recovery crashes as well, one step later each time.
        let mut recovery_steps = 0;
        while !crash(&target, recovery_steps, None).await {
            recovery_steps += 1;
        }
        let is_committed = open(&target).await?.position.is_some();
        assert!(is_committed || visible.is_empty());
        uncommitted_count += usize::from(!is_committed);
        unpublished_count += usize::from(is_committed && visible.is_empty());
        // After a restart, batches end at other rows.
        resume(&target, 6).await;
        assert_complete(&root, 6);
        if has_ended {
            break;
        }
    }
    assert!(uncommitted_count > 2 && unpublished_count > 2);
    Ok(())
}

#[tokio::test]
async fn only_the_latest_claim_can_write() -> Result<()> {
    let folder = Folder::new(None)?;
    fence(&local(folder.path(), Format::Json, &[])).await;
    assert_complete(folder.path(), 4);
    Ok(())
}

#[tokio::test]
async fn racing_instances_write_each_change_once() -> Result<()> {
    let folder = Folder::new(None)?;
    let target = local(folder.path(), Format::Json, &[]);
    let instance = async || {
        for _ in 0..30 {
            let Ok(mut opened) = open(&target).await else {
                continue;
            };
            let next = opened.position.map_or(1, |position| position.lsn.0 + 1);
            for id in next..next + 5 {
                if opened.sink.write(&inserts(id..id + 1)).await.is_err() {
                    break;
                }
            }
        }
    };
    tokio::join!(instance(), instance());
    resume(&target, 400).await;
    assert_complete(folder.path(), 400);
    Ok(())
}

#[tokio::test]
async fn a_stale_writer_stays_fenced_after_old_manifests_are_removed() -> Result<()> {
    let folder = Folder::new(None)?;
    let target = local(folder.path(), Format::Json, &[]);
    let (mut stale, mut current) = (open(&target).await?, open(&target).await?);
    let end = MANIFESTS_KEPT + 5;
    for id in 1..end {
        current.sink.write(&inserts(id..id + 1)).await.unwrap();
    }
    assert_eq!(code(stale.sink.write(&inserts(1..2)).await), "PGC-K11");
    resume(&target, end + 1).await;
    assert_complete(folder.path(), end + 1);
    let manifests = names(&folder.path().join("_pgcapture/manifests"));
    assert_eq!(manifests.len() as u64, MANIFESTS_KEPT);
    Ok(())
}

#[tokio::test]
async fn batches_without_a_position_are_all_kept() -> Result<()> {
    let folder = Folder::new(None)?;
    let target = local(folder.path(), Format::Json, &[]);
    let letters = Arc::new(Batch {
        events: inserts(7..8).events.clone(),
        position: None,
    });
    for _ in 0..2 {
        let mut opened = open(&target).await?;
        assert_eq!(opened.position, None);
        opened.sink.write(&letters).await.unwrap();
    }
    assert_eq!(ids(&folder.path().join("public/orders")), [7, 7]);
    Ok(())
}

#[tokio::test]
async fn a_full_disk_is_reported_and_loses_nothing() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return pgcapture_harness::skip("mounting a small disk requires root");
    }
    let folder = Folder::new(None)?;
    let mount = folder.path().join("disk");
    fs::create_dir(&mount)?;
    let disk = Disk::mount(&mount, "256k")?;
    let root = mount.join("lake");
    let target = local(&root, Format::Json, &[]);
    let mut opened = open(&target).await?;
    opened.sink.write(&inserts(1..3)).await.unwrap();
    assert_eq!(code(opened.sink.write(&inserts(3..5_000)).await), "PGC-K08");
    assert_complete(&root, 3);
    disk.fill()?;
    assert_eq!(code(check(&target).await), "PGC-K08");
    assert_eq!(code(open(&target).await), "PGC-K08");
    disk.empty()?;
    resume(&target, 9).await;
    assert_complete(&root, 9);
    Ok(())
}

#[tokio::test]
async fn symbolic_links_below_the_directory_are_not_followed() -> Result<()> {
    let folder = Folder::new(None)?;
    let (root, outside) = (folder.path().join("lake"), folder.path().join("outside"));
    fs::create_dir(&outside)?;
    let target = local(&root, Format::Json, &[]);
    let mut opened = open(&target).await?;
    symlink(&outside, root.join("public"))?;
    assert_eq!(code(opened.sink.write(&inserts(1..3)).await), "PGC-K09");
    assert_eq!(code(open(&target).await), "PGC-K09");
    assert_eq!(names(&outside), [""; 0]);
    fs::remove_file(root.join("public"))?;
    resume(&target, 3).await;
    assert_complete(&root, 3);
    Ok(())
}

#[tokio::test]
async fn a_removed_directory_or_a_damaged_manifest_is_noticed() -> Result<()> {
    let folder = Folder::new(None)?;
    let root = folder.path().join("new/lake");
    let target = local(&root, Format::Json, &[]);
    check(&target).await?;
    assert!(!folder.path().join("new").exists());

    let mut opened = open(&target).await?;
    opened.sink.write(&inserts(1..3)).await.unwrap();
    let manifest = root.join("_pgcapture/manifests/00000000000000000002.json");
    let escaping = fs::read_to_string(&manifest)?.replace("public/items", "../items");
    for content in [escaping.as_str(), "{"] {
        fs::write(&manifest, content)?;
        assert_eq!(code(open(&target).await), "PGC-K09");
    }

    fs::remove_dir_all(&root)?;
    assert_eq!(code(opened.sink.write(&inserts(3..4)).await), "PGC-K05");
    assert_eq!(open(&target).await?.position, None);
    Ok(())
}

#[tokio::test]
async fn a_file_that_does_not_fit_in_memory_is_written_whole() -> Result<()> {
    let folder = Folder::new(None)?;
    write_whole_and_streamed(&local(folder.path(), Format::Json, &[])).await;
    assert_equal_files(folder.path());
    Ok(())
}

#[tokio::test]
async fn a_writer_does_not_hide_that_its_last_commit_was_removed() -> Result<()> {
    let folder = Folder::new(None)?;
    let target = local(folder.path(), Format::Json, &[]);
    let mut sink = open(&target).await?.sink;
    let batches = [inserts(1..2), inserts(2..3), inserts(3..4)];
    sink.write(&batches[0]).await.unwrap();
    sink.write(&batches[1]).await.unwrap();
    fs::remove_file(folder.path().join(layout::manifest(3)))?;
    assert!(sink.write(&batches[2]).await.is_err());
    assert_eq!(open(&target).await?.position, batches[0].position);
    Ok(())
}

/// A recursive delete that races with the writer misses the latest manifests.
#[tokio::test]
async fn a_removed_older_manifest_causes_one_resync() -> Result<()> {
    let folder = Folder::new(None)?;
    let target = local(folder.path(), Format::Json, &[]);
    let mut sink = open(&target).await?.sink;
    sink.write(&inserts(1..3)).await.unwrap();
    fs::remove_file(folder.path().join(layout::manifest(1)))?;
    assert_eq!(code(sink.write(&inserts(3..4)).await), "PGC-K05");

    let repairs = Arc::new(RecordedRepairs::default());
    for _ in 0..2 {
        Files::new(target.clone())?
            .open(Arc::<RecordedRepairs>::clone(&repairs))
            .await?;
        assert_eq!(repairs.0.lock().unwrap().len(), 1);
    }
    resume(&target, 6).await;
    assert_complete(folder.path(), 6);
    Ok(())
}
