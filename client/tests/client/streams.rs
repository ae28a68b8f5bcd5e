//! The crate against the gateway of its test kit.

mod common;
mod debounce;
mod dump;
mod existing_rows;
mod handlers;
mod reconnect;
mod stream;
