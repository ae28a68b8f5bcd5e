//! What an upgrade does in a database: look at it, fence it, make it a source, open it.

mod database;
mod inventory;
mod pgbouncer;

pub use self::{
    database::{Capture, Database},
    inventory::inventory,
    pgbouncer::PgBouncer,
};
