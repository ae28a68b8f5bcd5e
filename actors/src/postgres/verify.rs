//! The SQL for comparing a source with a logical replica or with a sink's target.
//!
//! `side` is a session on the source or a replica. `table` defines the compared columns and their
//! hashes. `pair` holds two sessions at the same position, and `rows` merges the rows that differ.
//! [`crate::verify`] runs these steps. `scan` reads the source's rows for a sink instead. `waiters` finds the
//! sessions that a comparison blocks. `at_risk` lists the tables that the row check compares by default.

mod at_risk;
mod pair;
mod rows;
mod scan;
mod side;
mod stop;
mod table;
mod waiters;

pub use self::{
    at_risk::at_risk_tables,
    scan::{LockedTable, Scanner},
    stop::Stop,
    table::Table,
};
pub(crate) use self::{
    pair::{Outcome, Pair},
    side::Side,
    waiters::WaiterWatch,
};
