//! Decodes logical replication messages and WAL records into the entries of the change log.

pub mod cache_guard;
pub mod charset;
pub mod decoder;
pub mod encode;
pub mod old_row;
pub mod partition_watch;
pub mod pglogical;
pub mod pgoutput;
pub mod plugin;
pub mod relations;
pub mod schema_watch;
pub mod transcode;
pub mod two_phase;
pub mod value_format;
pub mod wal;
