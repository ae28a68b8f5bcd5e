//! The write workload of a trial, and the journal of its outcomes.

mod bank;
pub mod journal;
mod ledger;
pub mod load;
pub mod plan;
pub mod schema;
