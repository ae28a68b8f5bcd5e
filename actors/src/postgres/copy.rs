//! The initial copy of a replica that follows: all SQL and all programs that it takes.
//!
//! The modules stand in the order of use. `look` says what would not work before anything is done; `snapshot` is
//! the moment that is copied and its position; `tables` says what there is to copy; `programs` and `archive` bring
//! the schema; `target` is the replica, with its lock and the mark of an unfinished copy; `rows` brings rows.
//! `whole` is what the whole schema takes more, `resume` what is kept of a copy that was cut off.
//! [`crate::copy`] puts them in order.

mod archive;
mod error;
mod look;
mod places;
mod programs;
mod refresh;
mod resume;
mod rows;
mod snapshot;
mod tables;
mod target;
mod whole;

pub use self::{
    archive::Archive,
    error::CopyError,
    look::{Finding, look},
    programs::Programs,
    refresh::{MaterializedView, Refreshes},
    resume::Unfinished,
    rows::Stream,
    snapshot::Snapshot,
    tables::{CopyTable, Plan, Scope},
    target::Target,
    whole::{Unsupported, unsupported},
};
pub(super) use self::{rows::pour, tables::ALL_PAGES};
