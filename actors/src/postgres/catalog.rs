//! Catalog queries and management of slots and publications, using plain SQL with typed results.
//!
//! Every function takes an open [`super::Connection`] that is not a walsender, and caches nothing.
//! `server` and `slots` apply to every source. `tables` reads the publications and tables that
//! [`pgcapture_engine::tables::coverage`] evaluates. `plan` generates the statements for
//! `source add`. `preflight` reports the problems that would stop a source from working.

mod new_slot;
mod owner;
mod partitions;
pub mod pglogical;
mod plan;
mod preflight;
mod probe;
mod restart_points;
mod schemas;
mod server;
mod slots;
mod spares;
mod standbys;
mod tables;
mod types;
mod waits;

pub(super) use self::partitions::with_partitions;
pub(in crate::postgres) use self::{
    new_slot::enable_failover,
    schemas::SCHEMAS,
    server::TIMELINE,
    slots::{STAND_IN_SUFFIX, current_slot, stand_in_name},
    spares::{publication_names, spare_members, spares, with_spares},
    tables::is_key,
    types::{
        PARTS, dropped_attribute_count, is_bound_to_database, lacks_binary, oid_columns_sql,
        transcoder,
    },
};
pub use self::{
    new_slot::{create_plugin_slot, create_slot},
    owner::{DatabaseIdentity, database_identity, mark_slot_sql, may_share_source, slot_history},
    partitions::{
        AlteredTable, altered_suspects, attached_partitions, cached_entries, has_had_rows,
        has_rows_around, open_writers,
    },
    plan::{DEFAULT_TABLE_PATTERN, SourcePlan, SourceRequest, TablePlan, plan_source, plan_tables},
    preflight::{PreflightRequest, preflight},
    probe::{DatabaseState, SourceProbe, database_state, probe_source},
    restart_points::{
        LOG_STANDBY_SNAPSHOT_SINCE, RestartState, create_marker, log_running_transactions,
        restart_state,
    },
    schemas::table_schemas,
    server::{
        Role, ServerInfo, can_decode, current_flush_lsn, role, server_info, server_time,
        try_replication,
    },
    slots::{
        SlotHolder, SlotState, drop_slot, has_any_slot, slot, slot_holder, slot_holders,
        slot_in_use_error, slots, terminate_holder, terminate_walsender,
    },
    spares::{create_spares_sql, drop_publication_sql, publication_tables},
    standbys::{Standbys, safe_on_standbys, standbys, wake_standbys},
    tables::{
        current_names, filtered_tables, full_identity_keys, generated_keys, may_have_rows,
        mismatched_identities, publication, publication_entries, published_ancestor,
        published_generated_columns, published_names, published_partitions, published_tables,
        recently_renamed, tables_fingerprint, unfinished_detaches, unlisted_columns,
        unlogged_partitions, unselected_tables,
    },
    types::{TypeLayout, columns_without_binary, object_names, user_types},
    waits::{
        LongTransaction, OldestTransaction, OpenTransaction, WriteBarrier, long_transactions,
        open_transaction, slot_waits_for,
    },
};
