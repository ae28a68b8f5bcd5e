//! Reads PostgreSQL's write-ahead log itself, and makes of it the messages that pgoutput would send.
//!
//! The modules stand in the order of the data; [`WalReader`] puts them together. Whatever is not known for certain ends
//! in a [`Doubt`], never in a guess: the caller then has the slot decode from the same place. All positions here are the
//! server's own. The layouts are those of a little-endian server with 8-byte alignment; any other fails at its first page.

mod doubt;

mod fields;

mod format;

mod records;

mod event;

mod reorder;

pub mod facts;

mod validity;

mod catalog;

mod tuple;

mod toast;

mod send;

mod output;

mod reader;

pub mod digest;

pub mod commit;

pub mod scan;

pub use self::{
    doubt::Doubt,
    format::{Format, WalLayout},
    reader::{Step, WalReader, WalReaderOptions},
};
