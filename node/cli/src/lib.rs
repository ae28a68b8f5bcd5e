//! CLI commands (`pgcapture <noun> <verb>`) that call a running node or work without one.
//!
//! Data goes to stdout and messages go to stderr. The commands use only the `pgcapture.admin.v1`
//! and `pgcapture` gRPC APIs and do not depend on node internals. Every failure prints a suggested
//! next step and exits with a code from the table in [`failure`].

mod global;

pub mod show;

pub mod failure;

pub mod interrupt;

pub mod connect;

pub mod address;

mod removal;

mod watch;

mod screen;

mod snapshot;

pub mod source;

pub mod slot;

pub mod stream;

pub mod tail;

pub mod consumer;

pub mod lag;

pub mod dump;

pub mod replica;

pub mod sink;

pub mod upgrade;

pub mod manifest;

pub mod doctor;

pub mod remote;

pub mod configure;

pub mod cluster;

pub mod cert;

pub mod explain;

pub use self::{
    failure::Failure,
    global::{Format, Global},
};
