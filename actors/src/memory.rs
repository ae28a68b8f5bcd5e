//! The node's memory budget (`limits.memory`): counts the rows in memory, makes consumers' reads
//! wait for room, and evicts stalled sessions. [`pgcapture_engine::memory`] makes the decisions.
//!
//! # Invariants
//!
//! - A reservation is attached to its buffer, and ends when the last reference to the buffer does.
//! - Only a reader that holds no unread rows waits for memory. Everything else is charged without
//!   waiting and has a limit of its own. Waiting therefore cannot deadlock, and cannot stop capture.
//!   Sources wait only for each other.
//! - Reads for other nodes wait in a budget of their own, which no consumer holds. Two nodes that
//!   read each other's change logs would otherwise wait for each other.

mod budget;
mod capture;
mod conversions;
mod eviction;
mod large_rows;
mod recent_rows;
mod units;

pub use pgcapture_engine::memory::MemoryLimit;

pub(crate) use self::{
    budget::{BudgetId, CacheShare, WRITE_UNIT_BYTES, attach},
    capture::CaptureTurn,
    eviction::Evictable,
};
pub use self::{
    budget::{MemoryBudget, Reservation},
    capture::CaptureShare,
    conversions::{ConversionPermit, Converter},
    large_rows::RangeQuota,
};
