//! In-process tests of the node's services, without the binary. They use real gRPC on free ports,
//! in-memory change logs, scripted dump sources and a cluster state that the test controls.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

#[path = "../../../actors/tests/support/runtime.rs"]
mod runtime;
#[path = "../../../actors/tests/support/wait.rs"]
mod wait;

mod capture;
mod dumps;
mod peer_log;
mod peer_ranges;
mod raft;
mod support;
