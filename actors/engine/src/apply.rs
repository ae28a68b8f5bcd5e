//! Pure decision logic for applying a change log to a logical replica. Nothing here uses a
//! connection.
//!
//! The modules are listed in data flow order:
//!
//! - [`change`] parses a change from the change log.
//! - [`guard`] decides which tables are written as their owners.
//! - `plan` builds the SQL statements that apply a change to its table.
//! - [`planner`] groups the changes that can be applied together.
//! - [`ddl`] decides which DDL to replay.
//! - [`effects`] describes the effects of that DDL on the source.
//! - [`fallback`] chooses what to try when replayed DDL fails.
//! - [`renames`] remembers the renames that replayed DDL may need undone.
//! - [`bindings`] finds names that mean a newer object on the replica.
//! - [`role_clause`] decides which routines may be defined with a `SET role` clause.
//! - [`stand_ins`] decides the rights of the roles that substitute for the source's roles.
//! - [`stand_in_schedule`] decides when those rights are compared with the source's.
//! - [`superusers`] decides which roles may act as the replica's superusers.
//! - [`muting`] disables the triggers that must not fire.
//! - [`conflict`] resolves changes that conflict with the replica.
//! - [`halt`] classifies the errors at which a replica halts.
//! - [`recovery`] determines how far a promoted standby had applied the change log.

pub mod change;
pub mod change_parser;
pub mod drift;
pub mod fence;
pub mod former_source;
pub mod initial_copy;
pub mod late_refreshes;
pub mod refresh_order;
pub mod rewinds;
pub mod schema;
pub mod upgrade;
pub mod verify;

pub mod guard;

pub mod table;

mod sql;

mod plan;

pub mod planner;

pub mod ddl;

mod command_tag;
pub mod effects;
pub mod encoding;
pub mod evaluation;

pub mod owner_notices;

pub mod fallback;

pub mod bindings;
pub mod database_name;
pub mod grants;
pub(crate) mod identifier;
pub mod local_objects;
mod mentions;
pub mod owner_clauses;
pub mod partial_schema;
pub mod pool_route;
pub mod private_schemas;
pub mod renames;
pub mod role_clause;
pub mod stand_in_schedule;
pub mod stand_ins;
pub mod superusers;

pub mod muting;

pub mod conflict;

pub mod halt;

pub mod recovery;

pub use self::{
    conflict::OnConflict,
    plan::{SchemaMismatch, Statement},
    sql::{lock_for_truncate, truncate},
};
