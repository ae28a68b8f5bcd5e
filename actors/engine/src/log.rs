//! The change log: batches, the segment format, retention, and the rules for Pulsar topics.

pub mod backend;
pub mod batch;
pub mod entry_limit;
pub mod follow;
pub mod retention;
pub mod segment;
pub mod token_cache;
pub mod topic_continuity;
pub mod topic_policy;
