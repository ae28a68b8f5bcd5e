//! Capture streams over real gRPC: the contract with legacy clients, the options for new clients,
//! and error handling.
//!
//! The change log is in memory. Everything from the session to the socket is production code.

mod contract;
mod dump_faults;
mod dumps;
mod faults;
mod harness;
mod homes;
mod members;
mod options;
mod orders;
mod sharing;
