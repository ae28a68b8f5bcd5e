//! PostgreSQL as a target: what an applier does to the database that it writes to.
//!
//! [`position`] keeps how far the database is, and who may write; a [`Session`] carries statements to it and compares
//! the answers with what was expected. Which statements is decided in [`pgcapture_engine::apply`].

mod outbox;

pub mod position;

mod tables;

mod session;

mod owners;

pub(super) mod hooks;

mod privileges;

mod replay;

mod stale;

pub mod repair;

pub(crate) use self::hooks::hooks_of_source;
pub use self::{
    replay::{Replayed, RowsMade},
    session::{Fault, Session},
    stale::Refill,
};
pub use super::guard::stand_in::STAND_IN;
