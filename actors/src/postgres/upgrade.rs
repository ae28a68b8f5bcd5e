//! The SQL for an upgrade: inspects a database, fences it, turns it into a source, and removes
//! pgcapture's objects.

mod cleanup;
mod counters;
mod database;
mod extensions;
mod fence;
mod foreign_keys;
mod globals;
mod inventory;
mod keyless;
mod pgbouncer;
mod privileges;
mod publication;
mod tablespaces;
mod trial;
mod views;

pub use self::{
    database::Database,
    extensions::ExtensionFindings,
    globals::{Globals, GlobalsScript},
    keyless::FormerIdentity,
    pgbouncer::PgBouncer,
    publication::Capture,
    views::FailedRefresh,
};
