//! Capture streams over real gRPC: the contract with legacy clients, the options for new clients,
//! and error handling.
//!
//! The change log is in memory. Everything from the session to the socket is production code.

mod contract;
mod dump_faults;
mod dumps;
mod faults;
mod harness;
mod members;
mod operations;
mod options;
mod owners;
mod sharing;
