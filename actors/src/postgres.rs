//! PostgreSQL as a source and as a target: connect, look, read a slot in two ways, apply.
//!
//! The modules stand in the order of use. [`Config`] says where; [`Connection`] speaks the
//! protocol; [`ReplicationStream`] follows a slot by walsender, [`SlotCopy`] drains a backlog by
//! COPY, [`wal`] reads the log itself; [`catalog`] looks and manages by SQL; [`ddl`] has the statements recorded that change the schema;
//! [`dump`] reads existing rows; [`copy`] brings them all to another database and [`apply`] writes the changes of
//! a log there; [`upgrade`] has two databases change places. Decides nothing about
//! positions: what is confirmed is the caller's word.

pub mod apply;
pub mod catalog;
mod config;
mod connection;
pub mod copy;
pub mod ddl;
pub mod dump;
mod error;
mod guard;
pub mod history;
pub(crate) mod old_rows;
mod replication;
mod row;
pub mod schema;
mod secret;
pub mod sequences;
mod slot_copy;
pub mod upgrade;
pub(crate) mod verify;
pub mod wal;

pub use pgcapture_engine::coverage::quote_ident;

pub use self::{
    config::{
        AuthMethod, ChannelBinding, Config, ConfigError, Host, SslMode, TargetSession, TlsVersion,
        TypedAddress,
    },
    connection::{Connection, CopyOut, Replication, password_from_file, quote_literal},
    error::{PgError, Remedy, ServerError},
    replication::{
        Received, ReplicationEvent, ReplicationOptions, ReplicationStream, StatusHandle,
    },
    secret::Secret,
    slot_copy::{
        ChunkReader, NextChunk, Rows, SlotCopies, SlotCopy, SlotCopyError, SlotCopyOptions,
        SlotRow, advance_slot, keep_slot_active,
    },
};
