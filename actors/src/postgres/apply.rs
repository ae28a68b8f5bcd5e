//! PostgreSQL as a target: the applier's operations on the database that it writes to.
//!
//! [`position`] stores the database's applied position and controls which applier may write. A
//! [`Session`] sends statements and compares the responses with the expected results.
//! [`pgcapture_engine::apply`] decides which statements to send.

mod outbox;

pub mod position;

mod tables;

mod session;

mod owners;

mod extensions;

pub(super) mod hooks;

mod privileges;

pub(super) mod readers;

mod referencing;

mod renames;

mod replay;

mod resolution;

mod local_objects;

mod stale;

mod stand_ins;

mod truncate_triggers;

mod views;

pub mod repair;

pub(crate) use self::{hooks::hooks_of_source, stand_ins::Claim};
pub use self::{
    replay::{ReplayEffects, RowsWritten},
    session::{APPLICATION_PREFIX, PipelineError, Session},
    stale::Refill,
};
