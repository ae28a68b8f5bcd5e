//! Services of the node in this process, without the program: over real gRPC on free ports, on logs in memory,
//! scripted replicas and an agreed state in the test's hand.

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
