//! The SQL for comparing a logical replica with its source.
//!
//! `side` is a session on either database. `table` defines the compared columns and their hashes.
//! `pair` holds two sessions at the same position. `rows` merges the rows that differ.
//! [`crate::verify`] runs these steps.

mod pair;
mod rows;
mod side;
mod table;

pub(crate) use self::{
    pair::{Outcome, Pair},
    side::Side,
    table::Table,
};
