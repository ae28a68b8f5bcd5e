//! The version and the commit of the running binary.
//!
//! `main` supplies the commit at run time, so that a new commit rebuilds no library.

use std::sync::{LazyLock, OnceLock};

/// The version number.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the commit's hash, or `unknown`.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// Returns `NUMBER (COMMIT)`.
#[must_use]
pub fn with_commit() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{NUMBER} ({})", commit()));
    &TEXT
}
