//! The implementation for glibc's allocator.
//!
//! `malloc_trim` releases the top of the main thread's heap only. Another thread's heap (*arena*)
//! shrinks only when a block of 64 KiB or more is freed in it while its top exceeds the trim threshold.
//! An idle thread frees nothing, so each thread leaves an *anchor* in its heap. `realloc` keeps a block
//! in its heap whichever thread calls it, so resizing the anchor frees such a block there.

use std::{
    ffi::c_int,
    hint::black_box,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

// SAFETY: the signatures are those of malloc_trim(3) and mallopt(3). They take no pointer, accept any value, and lock
// the allocator themselves.
unsafe extern "C" {
    safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    safe fn malloc_trim(pad: usize) -> c_int;
}

const M_TRIM_THRESHOLD: c_int = -1;
const M_MMAP_THRESHOLD: c_int = -3;

/// Too large for a thread's cache of small blocks, which may hold blocks of other heaps.
const ANCHOR_BYTES: usize = 2 << 10;

/// Frees more than 64 KiB when it shrinks again, and stays below the lowest mmap threshold.
const GROWN_ANCHOR_BYTES: usize = 96 << 10;

/// With this many anchors, a new thread removes those of ended threads. Not every process trims.
const ANCHORS_MAX: usize = 1_024;

struct Anchor {
    block: Vec<u8>,
    thread: Weak<()>,
}

impl Anchor {
    fn has_thread(&self) -> bool {
        self.thread.strong_count() > 0
    }
}

struct Heaps {
    anchors: Vec<Anchor>,
    trim_threshold: usize,
}

static HEAPS: Mutex<Heaps> = Mutex::new(Heaps {
    anchors: Vec::new(),
    // glibc's initial value.
    trim_threshold: 128 << 10,
});

thread_local! {
    /// Dropped when the thread ends.
    static THREAD: Arc<()> = Arc::new(());
}

fn heaps() -> MutexGuard<'static, Heaps> {
    // A panic cannot leave the list inconsistent.
    HEAPS.lock().unwrap_or_else(PoisonError::into_inner)
}

fn set(parameter: c_int, bytes: usize) {
    // The call fails only for an mmap threshold above 32 MiB.
    mallopt(parameter, c_int::try_from(bytes).unwrap_or(c_int::MAX));
}

pub(crate) fn register_thread() {
    let anchor = Anchor {
        block: Vec::with_capacity(ANCHOR_BYTES),
        thread: THREAD.with(Arc::downgrade),
    };
    let anchors = &mut heaps().anchors;
    if anchors.len() >= ANCHORS_MAX {
        anchors.retain(Anchor::has_thread);
    }
    anchors.push(anchor);
}

pub(crate) fn trim() {
    shrink_thread_heaps();
    // The return value only reports whether any memory was released.
    malloc_trim(0);
}

fn shrink_thread_heaps() {
    let mut heaps = heaps();
    set(M_TRIM_THRESHOLD, 0);
    heaps.anchors.retain_mut(|anchor| {
        let has_thread = anchor.has_thread();
        anchor.block.reserve_exact(GROWN_ANCHOR_BYTES);
        // The compiler could otherwise merge the two calls.
        black_box(&mut anchor.block).shrink_to(ANCHOR_BYTES);
        has_thread
    });
    set(M_TRIM_THRESHOLD, heaps.trim_threshold);
}

pub(crate) fn limit_retained_blocks(bytes: usize) {
    let mut heaps = heaps();
    heaps.trim_threshold = 2 * bytes;
    set(M_MMAP_THRESHOLD, bytes);
    set(M_TRIM_THRESHOLD, heaps.trim_threshold);
}
