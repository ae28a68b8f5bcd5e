//! The shells of pgcapture: actors, sockets, files. Every decision they take lies in
//! `pgcapture-engine`.
//!
//! The modules stand in the order of the data: PostgreSQL, the agent that reads a slot, the log, the applier that
//! carries it into another database, the gateway that serves consumers.

pub mod supervise;

pub mod clock;

pub mod causes;

pub mod postgres;

pub mod agent;

pub(crate) mod decoder;

pub(crate) mod publisher;

pub mod log;

pub mod apply;

pub mod dump;

pub mod copy;

pub mod verify;

mod failpoint;

pub mod gateway;

pub mod cursors;

pub mod consensus;
