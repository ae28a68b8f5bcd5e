//! Errors in opening or using the store.

use std::{
    io,
    path::{Path, PathBuf},
};

use pgcapture_engine::{codes, formats};

/// An error in opening or using the store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process holds the lock on the data directory.
    #[error("{}: {} is in use by another node", codes::node::DATA_DIR_IN_USE.code, directory.display())]
    InUse { directory: PathBuf },
    /// The directory cannot be created or written.
    #[error("{}: cannot {action} {}", codes::node::DATA_DIR_UNWRITABLE.code, path.display())]
    Unwritable {
        /// The operation that failed.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The store was written by a newer version of pgcapture.
    #[error("{}: {} has format version {found}; this binary supports versions up to {}", codes::node::NEWER_STORE.code, path.display(), formats::STORE)]
    NewerVersion {
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
    /// The file is corrupt.
    #[error("{}: the node's store is corrupt: {what}", codes::node::STORE_DAMAGED.code)]
    Damaged {
        /// A description of the corruption. At startup it includes the file's path.
        what: String,
    },
    /// The store belongs to a cluster member with a different name than the configured one.
    #[error("{}: this data directory belongs to node \"{found}\" of a cluster, not to \"{wanted}\"", codes::cluster::NAME_CHANGED.code)]
    OtherNode {
        /// The name in the store.
        found: String,
        /// The name in the configuration.
        wanted: String,
    },
    /// A disk operation failed.
    #[error("{}: the node's store cannot be used: {what}", codes::node::STORE_FAILED.code)]
    Failed {
        /// redb's error message.
        what: String,
    },
}

impl StoreError {
    /// Adds the file's path to a `Damaged` error.
    pub(super) fn in_file(self, path: &Path) -> Self {
        if let Self::Damaged { what } = self {
            let what = format!("{}: {what}", path.display());
            return Self::Damaged { what };
        }
        self
    }

    /// Returns the error code, with its meaning and next step.
    #[must_use]
    pub const fn error_code(&self) -> &'static codes::ErrorCode {
        match self {
            Self::InUse { .. } => &codes::node::DATA_DIR_IN_USE,
            Self::Unwritable { .. } => &codes::node::DATA_DIR_UNWRITABLE,
            Self::NewerVersion { .. } => &codes::node::NEWER_STORE,
            Self::Damaged { .. } => &codes::node::STORE_DAMAGED,
            Self::OtherNode { .. } => &codes::cluster::NAME_CHANGED,
            Self::Failed { .. } => &codes::node::STORE_FAILED,
        }
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "map_err passes the error by value"
)]
pub(super) fn failed(error: redb::Error) -> StoreError {
    StoreError::Failed {
        what: error.to_string(),
    }
}
