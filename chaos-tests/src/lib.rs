//! Checks the promises of pgcapture from outside.
//!
//! Every [`experiment`] is called in one way, sets real processes up with [`pgcapture_world`], breaks them
//! ([`nemesis`]) by a [`schedule`] while a [`crew`] writes, and ends in a [`verdict`] of one line.
//!
//! [`one_node`], [`cluster`] and [`pulsar`] are the same [`trial`] on three sites: known writes with a journal of
//! their outcomes ([`workload`]), a record of what each [`consumer`] was given ([`history`]), one judge per property
//! ([`checkers`]) and a [`report`] of what they found. Judging reads files, so that a changed checker can judge an old
//! run again.
//!
//! The others judge as they go: [`dump`] has tables too large for a history, [`postgres`] servers that undo commits,
//! and [`replica`] a database in the place of a consumer. [`migration`] injects no faults: it runs random DDL during an
//! upgrade.
//!
//! Nothing here links the product: it sees SQL, gRPC, HTTP and processes only.

pub mod checkers;
pub mod cluster;
pub mod consumer;
pub mod crew;
pub mod dump;
pub mod experiment;
pub mod history;
pub mod migration;
pub mod nemesis;
pub mod one_node;
pub mod postgres;
pub mod pulsar;
pub mod replica;
pub mod report;
pub mod schedule;
pub mod trial;
pub mod verdict;
pub mod workload;
