//! The I/O layer of pgcapture: actors, sockets and files. All decision logic is in
//! `pgcapture-engine`.
//!
//! The modules are listed in data flow order: PostgreSQL, the agent that reads a slot, the change
//! log, the applier that writes it to another database, and the gateway that serves consumers.

pub mod supervise;

mod task_actor;

pub mod clock;

pub mod causes;

pub mod crypto;

pub mod settings_file;

pub mod memory;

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
