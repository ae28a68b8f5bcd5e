//! The decisions that all sinks share. A sink writes a source's changes to a target such as Kafka.
//!
//! [`frames`] parses what the sink's session delivers. The [`collector`] applies the sink's
//! [`rules`] and groups the resulting [`event`]s into batches. [`stamp`] decides who may write to
//! a target, and [`progress`] decides when tables are dumped again. [`verify`] compares a target
//! with its source.

pub mod allow;
pub mod cells;
pub mod collector;
pub mod dump_sources;
pub mod error;
pub mod event;
pub mod former_rules;
pub mod frames;
mod mapping;
mod predicate;
pub mod progress;
pub mod request;
pub mod retry;
pub mod rules;
pub mod settings;
pub mod stamp;
pub mod table;
#[cfg(test)]
mod testing;
pub mod verify;
mod words;
