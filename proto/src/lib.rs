//! The protobuf and gRPC wire contract used by legacy and current consumers, the CLI and the
//! console.
//!
//! The types are generated from `proto/*.proto`. Existing clients depend on the names and field
//! numbers in the `pgcapture` package, so these never change. The `client` feature enables the
//! generated gRPC clients, and the `server` feature enables the servers.

#![warn(missing_docs)]

#[cfg(feature = "tonic")]
pub mod status;

pub use self::generated::{admin, peer, pgcapture};

#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::clone_on_ref_ptr,
    clippy::pedantic,
    clippy::str_to_string,
    clippy::wildcard_enum_match_arm,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
mod generated {
    /// The data API for consumers: package `pgcapture`.
    pub mod pgcapture {
        include!(concat!(env!("OUT_DIR"), "/pgcapture.rs"));
    }

    /// The admin API: package `pgcapture.admin.v1`.
    pub mod admin {
        /// Version 1.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/pgcapture.admin.v1.rs"));
        }
    }

    /// The API between the nodes of a cluster: package `pgcapture.peer.v1`.
    pub mod peer {
        /// Version 1.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/pgcapture.peer.v1.rs"));
        }
    }
}

/// All descriptors, encoded as a `google.protobuf.FileDescriptorSet`, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
