//! Returns freed heap memory to the operating system.
//!
//! glibc's allocator does this automatically only at the top of a heap. One small live allocation
//! pins all memory below it, so a node would otherwise stay at its peak size from when the most
//! consumers were active. With a C library other than glibc, these functions do nothing.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc;

/// The largest size that [`limit_retained_blocks`] accepts.
pub const RETAINED_BLOCK_BYTES_MAX: usize = 16 << 20;

/// Releases the free pages of all heaps, except at the top of a heap whose thread has not called
/// [`register_thread`]. An allocating thread blocks while its heap is scanned.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::trim();
}

/// Lets [`trim`] release the top of the calling thread's heap, even after the thread has ended.
pub fn register_thread() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::register_thread();
}

/// Makes the allocator return a freed block of `bytes` or more to the operating system at once, and
/// keep up to twice that size at the top of each heap until the next [`trim`].
///
/// By default glibc derives both limits from the largest block that was freed so far. They can then be as high as 32 and
/// 64 MiB, or so low that most batches of rows cause page faults.
pub fn limit_retained_blocks(bytes: usize) {
    // Buffers for ordinary rows must stay below the limit, or each would cause page faults.
    let bytes = bytes.clamp(2 << 20, RETAINED_BLOCK_BYTES_MAX);
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::limit_retained_blocks(bytes);
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let _ = bytes;
}
