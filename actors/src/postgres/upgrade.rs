//! The SQL of an upgrade: inspect a database, fence it, make it a source, and remove what pgcapture has put there.

mod cleanup;
mod database;
mod fence;
mod globals;
mod inventory;
mod keyless;
mod pgbouncer;
mod publication;
mod rights;

pub use self::{
    database::{Database, FailedRefresh},
    globals::{Globals, GlobalsScript},
    keyless::FormerIdentity,
    pgbouncer::PgBouncer,
    publication::Capture,
};
