//! The decisions of pgcapture as pure values: values in, values out.
//!
//! Nothing here owns a clock, a socket, a task, a thread or a random source; the manifest and a
//! tidy test enforce it. The modules stand in the order of the data: from PostgreSQL's positions
//! through the decoder to the session.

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

// Keeping a log
pub mod log_place;

pub mod uris;

pub mod entry_limit;
pub mod topic_continuity;
pub mod topic_policy;

pub mod token_cache;

pub mod segment;

pub mod retention;

// Which tables are captured
pub mod table_pattern;

pub mod coverage;

pub mod table_watch;

// Replicas, existing rows and upgrades
pub mod apply;

pub mod dump;

pub mod copy_row;

pub mod copy;

pub mod schema;

pub mod upgrade;

pub mod verify;

// Delivering to consumers, and their acknowledgements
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

// What operators are told
pub mod codes;

pub mod metrics;

// What nodes agree on
pub mod cluster;

pub mod membership;

pub mod formats;
