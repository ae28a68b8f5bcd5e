//! The decision logic of pgcapture, as pure functions and state machines without I/O.
//!
//! This crate uses no clock, socket, task, thread or random source. The manifest and a tidy test
//! enforce that. The modules are listed in data flow order, from PostgreSQL positions through the
//! decoder to the session.

// Positions
pub mod lsn;

pub mod history;

pub mod checkpoint;

pub mod batch;

// Decoding
pub mod charset;

pub mod transcode;

pub mod plugin;

pub mod wal;

pub mod pgoutput;

pub mod pglogical;

pub mod relations;

pub mod schema_watch;

pub mod encode;

pub mod decoder;

// Reading a slot, and confirming to PostgreSQL
pub mod read_pace;

pub mod slot_mode;

pub mod reader_choice;

pub mod asked_form;

pub mod two_phase;

pub mod cache_guard;

pub mod partition_watch;

pub mod old_row;

pub mod progress;

pub mod confirm;

pub mod fence;

pub mod slot_mark;

pub mod synchronous;

pub mod wal_guard;

// Change log storage
pub mod log_place;

pub mod uris;

pub mod entry_limit;
pub mod topic_continuity;
pub mod topic_policy;

pub mod token_cache;

pub mod segment;

pub mod retention;

// Table selection
pub mod table_pattern;

pub mod coverage;

pub mod table_watch;

// Logical replicas, dumps and upgrades
pub mod apply;

pub mod dump;

pub mod copy_row;

pub mod copy;

pub mod schema;

pub mod upgrade;

pub mod verify;

// Delivery to consumers and acknowledgements
pub mod capture_options;

pub mod readers;

pub mod filter;

pub mod ledger;

pub mod splice;

pub mod subscription;

pub mod capture_frame;

pub mod backoff;
pub mod duty_cycle;

pub mod follow;

// Error codes and metrics
pub mod codes;

pub mod metrics;

// Cluster state and formats
pub mod cluster;

pub mod membership;

pub mod formats;
