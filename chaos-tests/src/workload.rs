//! Known writes: what the writers do to the source, and a journal of what became of it.

mod bank;
pub mod journal;
mod ledger;
pub mod load;
pub mod plan;
pub mod schema;
