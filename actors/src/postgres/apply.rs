//! PostgreSQL as a target: what an applier does to the database that it writes to.
//!
//! [`position`] keeps how far the database is, and who may write; a [`Session`] carries statements to it and compares
//! the answers with what was expected. Which statements is decided in [`pgcapture_engine::apply`].

mod outbox;

pub mod position;

mod tables;

mod session;

mod stale;

pub use self::{
    session::{Fault, RowsMade, Session},
    stale::Refill,
};
