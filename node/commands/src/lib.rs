//! The commands that ask a running node, and those that need none: `pgcapture <noun> <verb>`.
//!
//! Data goes to stdout, talk to stderr. They speak `pgcapture.admin.v1` and `pgcapture`, and know nothing of how a
//! node works. Every failure ends with a next step and an exit code of the table in [`failure`].

mod global;

pub mod show;

pub mod failure;

pub mod interrupt;

pub mod connect;

pub mod address;

mod removal;

mod watch;

mod screen;

pub mod source;

pub mod slot;

pub mod stream;

pub mod tail;

pub mod consumer;

pub mod dump;

pub mod replica;

pub mod upgrade;

pub mod ask;

pub mod configure;

pub mod cluster;

pub mod cert;

pub mod explain;

pub use self::{
    failure::Failure,
    global::{Format, Global},
};
