//! Typed PostgreSQL values, their binary and text formats, and their JSON output. No I/O.
//!
//! [`Value::decode`] borrows from a value in PostgreSQL's binary format. [`json::write`] and
//! [`text::write`] append a value to the caller's buffer, with no intermediate `String`. [`Types`]
//! describes the user-defined types of a source.

pub mod array;
mod buffer;
mod builtin;
pub mod calendar;
mod compound;
pub mod from_text;
pub mod growth;
pub mod guess;
pub mod json;
mod nested;
pub mod numeric;
pub mod oid;
mod reader;
pub mod text;
mod times;
mod types;
mod value;

pub use self::{types::Types, value::Value};
