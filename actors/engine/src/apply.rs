//! Applying a log to another database: what is decided, as pure values.
//!
//! The modules stand in the order of the data: a [`change`] is read from the log, a `plan` says by which statements
//! its table takes it, the [`planner`] which changes go together, [`ddl`] what changes the schema, [`effects`]
//! what that did on the source, [`fallback`] what is tried when it fails, [`muting`] which triggers must not fire,
//! [`conflict`] what happens to what does not fit, [`recovery`] how far a promoted standby is. [`guard`] decides which
//! tables are written as their owners. Nothing here knows of a connection.

pub mod change;

pub mod guard;

pub mod table;

mod sql;

mod plan;

pub mod planner;

pub mod ddl;

pub mod effects;

pub mod owner_notices;

pub mod fallback;

pub mod muting;

pub mod conflict;

pub mod recovery;

pub use self::{
    conflict::OnConflict,
    plan::{Misfit, Statement},
    sql::truncate,
};
