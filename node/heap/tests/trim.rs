//! This file has one test, because the resident size belongs to the whole process.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

use std::{fs, hint::black_box, sync::Barrier, thread};

use pgcapture_heap::{RETAINED_BLOCK_BYTES_MAX, limit_retained_blocks, register_thread, trim};

/// Less than the allocator keeps at the top of a heap.
const USED_MIB: usize = 24;

fn resident_mib() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<usize>().unwrap() >> 10
}

fn use_memory() {
    register_thread();
    let blocks: [Vec<u8>; USED_MIB] = std::array::from_fn(|_| vec![1; 1 << 20]);
    drop(black_box(blocks));
}

#[test]
fn trim_releases_the_heaps_of_idle_and_ended_threads() {
    limit_retained_blocks(RETAINED_BLOCK_BYTES_MAX);
    let before = resident_mib();
    // The second round shows that the allocator keeps freed memory for reuse after a trim too.
    for _ in 0..2 {
        let barrier = Barrier::new(2);
        let (kept, left) = thread::scope(|scope| {
            scope.spawn(|| {
                use_memory();
                barrier.wait();
                barrier.wait();
            });
            barrier.wait();
            thread::spawn(use_memory).join().unwrap();
            let kept = resident_mib();
            trim();
            let left = resident_mib();
            barrier.wait();
            (kept, left)
        });
        assert!(kept + 2 >= before + 2 * USED_MIB, "{before} and {kept} MiB");
        assert!(left <= before + 2, "{before} and {left} MiB");
    }
}
