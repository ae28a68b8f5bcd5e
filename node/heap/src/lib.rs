//! Gives memory that the process has freed back to the system.
//!
//! glibc's allocator does so by itself only at the end of a heap. One small value that lives on keeps all that lies
//! below it, so a node would stay as large as it was when most consumers worked at once.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
// SAFETY: the signature is that of malloc_trim(3). It takes no pointer, any `pad` is valid, and it is thread-safe.
unsafe extern "C" {
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Returns the whole pages that are free, wherever they lie. Threads that allocate wait while their arena is gone
/// through. Does nothing with another C library.
pub fn trim() {
    // Its answer only tells whether there were any.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    malloc_trim(0);
}
