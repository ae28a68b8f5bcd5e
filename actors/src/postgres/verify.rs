//! The comparison of a replica with its source: all SQL that it takes.
//!
//! `side` is a session on either database, `table` what is compared and how it is hashed, `pair` two sessions at one
//! position, `rows` the merge of the rows that differ. [`crate::verify`] puts them in order.

mod pair;
mod rows;
mod side;
mod table;

pub(crate) use self::{
    pair::{Outcome, Pair},
    side::Side,
    table::Table,
};
