//! The WAL reader: decodes PostgreSQL's physical WAL into the messages that pgoutput would send.
//!
//! The modules are listed in data flow order, and [`WalReader`] combines them. The reader never
//! guesses. On any uncertainty it returns a [`FallbackReason`], and the caller falls back to the slot from
//! the same position.
//!
//! All positions here are the server's own LSNs. The record layouts are those of a little-endian
//! server with 8-byte alignment. WAL from any other server fails at its first page.

mod fallback;

mod fields;

mod format;

mod records;

mod event;

mod spill;

mod reorder;

pub mod catalog_rows;

mod validity;

mod catalog;

mod tuple;

mod toast;

mod send;

mod past;

mod output;

mod reader;

pub mod digest;

pub mod commit;

pub mod scan;

pub use self::{
    fallback::FallbackReason,
    format::{Format, WalLayout},
    past::Probe,
    reader::{Step, WalReader, WalReaderOptions},
};
