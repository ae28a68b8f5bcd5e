//! Returns freed heap memory to the operating system.
//!
//! glibc's allocator does this automatically only at the top of a heap. One small live allocation
//! pins all memory below it, so a node would otherwise stay at its peak size from when the most
//! consumers were active.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
// SAFETY: the signature is that of malloc_trim(3). It takes no pointer, any `pad` is valid, and it is thread-safe.
unsafe extern "C" {
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Releases all free pages, wherever they are in the heap. An allocating thread blocks while its
/// arena is scanned. Does nothing with a C library other than glibc.
pub fn trim() {
    // The return value only reports whether any memory was released.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    malloc_trim(0);
}
