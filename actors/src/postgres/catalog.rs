//! Catalog queries and management of slots and publications, using plain SQL with typed results.
//!
//! Every function takes an open [`super::Connection`], with or without the replication protocol,
//! and caches nothing. `server` and `slots` apply to every source. `tables` reads the publications
//! and tables that [`pgcapture_engine::tables::coverage`] evaluates. `plan` generates the statements for
//! `source add`. `preflight` reports the problems that would stop a source from working.

mod look;
mod owner;
mod partitions;
pub mod pglogical;
mod plan;
mod preflight;
mod server;
mod slots;
mod standbys;
mod tables;
mod types;
mod waits;

pub use self::{
    look::{SourceLook, Watched, look, watched},
    owner::{DatabaseIdentity, database_identity, mark_slot_sql, slot_past},
    partitions::{cached_entries, has_had_rows, has_rows_around},
    plan::{EVERYTHING, SourcePlan, SourceRequest, TablePlan, plan_source, plan_tables},
    preflight::{PreflightRequest, preflight},
    server::{Role, ServerInfo, can_decode, role, server_info, try_replication},
    slots::{
        NOTES_FROM, SlotHolder, SlotState, create_slot, drop_slot, log_running_transactions, slot,
        slot_holder, slot_holders, slot_in_use_error, slots, terminate_holder, terminate_walsender,
    },
    standbys::{Standbys, safe_on_standbys, standbys, wake_standbys},
    tables::{
        filtered_tables, keys_of_whole_rows, publication, published_names, published_tables,
        tables_mark,
    },
    types::{TypeLayout, columns_without_binary, object_names, users_types},
    waits::{OpenTransaction, WrittenMark, long_transactions, slot_waits_for},
};
pub(in crate::postgres) use self::{
    tables::is_key,
    types::{PARTS, is_bound_to_database, lacks_binary, transcoder},
};
