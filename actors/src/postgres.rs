//! PostgreSQL as a source and as a target: connections, catalog queries, two ways of reading a
//! slot, and applying changes.
//!
//! The main parts, in order of use:
//!
//! - [`Config`] holds the connection settings, and [`Connection`] is a session. Queries take
//!   [`Parameter`]s and return [`Row`]s.
//! - [`ReplicationStream`] streams a slot from a walsender, [`SlotCopy`] drains a backlog with
//!   COPY, and [`wal`] reads the WAL directly.
//! - [`catalog`] inspects and manages the server with SQL, and [`ddl`] sets up the recording of
//!   schema changes.
//! - [`dump`] reads the existing rows of tables, and [`copy`] copies all of them to another
//!   database.
//! - [`apply`] writes a change log to that database, and [`upgrade`] swaps the roles of two
//!   databases.
//!
//! This module makes no decisions about positions. The caller decides which LSN is confirmed.

pub mod apply;
pub mod catalog;
pub mod catalog_poll;
mod config;
mod connection;
pub mod copy;
pub mod ddl;
mod ddl_guard;
pub mod ddl_preflight;
pub mod doctor;
pub mod dump;
mod error;
mod event_triggers;
pub mod former_sessions;
mod former_source;
mod guard;
pub mod history;
pub(crate) mod identity;
pub mod lock_waits;
pub(crate) mod old_rows;
pub mod ownership;
mod parameter;
mod private_function;
pub mod publication_switch;
pub(crate) mod read_guard;
mod read_only;
mod replication;
mod row;
mod row_columns;
pub mod schema;
pub mod schema_check;
mod secret;
pub mod sequences;
mod slot_copy;
pub(crate) mod stand_ins;
pub mod superusers;
pub(crate) mod undecodable;
pub mod upgrade;
pub mod verify;
pub mod wal;

pub use pgcapture_engine::tables::coverage::quote_ident;

pub use self::{
    config::{
        AuthMethod, ChannelBinding, Config, ConfigError, Host, SslMode, TargetSession, TlsVersion,
        TypedAddress,
    },
    connection::{Connection, CopyOut, Replication, password_from_file, quote_literal},
    error::{PgError, RetryPolicy, ServerError},
    parameter::{Parameter, Scalar},
    replication::{
        Received, ReplicationEvent, ReplicationOptions, ReplicationStream, StatusHandle,
    },
    row::{Field, FromField, Row},
    secret::Secret,
    slot_copy::{
        ChunkReader, NextChunk, Rows, SlotCopies, SlotCopy, SlotCopyError, SlotCopyOptions,
        SlotRow, advance_slot, keep_slot_active,
    },
};
