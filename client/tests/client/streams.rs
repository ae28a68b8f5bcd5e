//! Tests of streams against the mock gateway of the crate's test kit.

mod common;
mod debounce;
mod dump;
mod dump_rows;
mod handlers;
mod reconnect;
mod stream;
