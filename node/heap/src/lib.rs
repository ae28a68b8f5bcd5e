//! Returns freed heap memory to the operating system.
//!
//! glibc's allocator does this automatically only at the top of a heap. One small live allocation
//! pins all memory below it, so a node would otherwise stay at its peak size from when the most
//! consumers were active.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
// SAFETY: the signatures are those of malloc_trim(3) and mallopt(3). They take no pointer, accept any value, and lock
// the allocator themselves.
unsafe extern "C" {
    safe fn mallopt(parameter: std::ffi::c_int, value: std::ffi::c_int) -> std::ffi::c_int;
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Releases all free pages, wherever they are in the heap. An allocating thread blocks while its
/// arena is scanned. Does nothing with a C library other than glibc.
pub fn trim() {
    // The return value only reports whether any memory was released.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    malloc_trim(0);
}

/// The largest size that [`limit_retained_blocks`] accepts.
pub const RETAINED_BLOCK_BYTES_MAX: usize = 16 << 20;

/// Makes the allocator return a freed block of `bytes` or more to the operating system at once, and keep up to twice
/// that size at the top of each thread's heap, where [`trim`] does not reach. Does nothing with another C library.
///
/// By default glibc derives both limits from the largest block that was freed so far. They can then be as high as 32 and
/// 64 MiB, or so low that most batches of rows cause page faults.
pub fn limit_retained_blocks(bytes: usize) {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        const M_TRIM_THRESHOLD: std::ffi::c_int = -1;
        const M_MMAP_THRESHOLD: std::ffi::c_int = -3;
        // Buffers for ordinary rows must stay below the threshold, or each would cause page faults.
        if let Ok(bytes) = std::ffi::c_int::try_from(bytes.clamp(2 << 20, RETAINED_BLOCK_BYTES_MAX))
        {
            // These calls fail only for values outside that range.
            mallopt(M_MMAP_THRESHOLD, bytes);
            mallopt(M_TRIM_THRESHOLD, 2 * bytes);
        }
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let _ = bytes;
}
