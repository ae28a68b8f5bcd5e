//! Raft tests with several nodes: they discover each other, survive the loss of any node, and never
//! apply a command twice.

mod damage;
mod full_disk;
mod harness;
mod membership;
mod network;
mod protocol;
mod replication;
