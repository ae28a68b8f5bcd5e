//! Decisions about a replication slot: how to read it, who owns it, and how far to confirm it.

pub mod advance;
pub mod confirm;
pub mod delay;
pub mod fence;
pub mod freshness;
pub mod history;
pub mod mark;
pub mod mode;
pub mod polling;
pub mod progress;
pub mod read_pace;
pub mod reader_choice;
pub mod synchronous;
pub mod undecodable;
pub mod wal_guard;
