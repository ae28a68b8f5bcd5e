//! Black-box chaos tests of pgcapture's guarantees.
//!
//! Every [`experiment`] is invoked in the same way. It starts real processes with
//! [`pgcapture_harness`], injects faults ([`nemesis`]) on a [`schedule`] while background tasks
//! ([`task_group`]) write, and prints a one-line result ([`run_result`]).
//!
//! [`one_node`], [`cluster`] and [`pulsar`] run the same [`trial`] on three different deployments.
//! A trial has known writes with a journal of their outcomes ([`workload`]), a record of what each
//! [`consumer`] received ([`history`]), one checker per property ([`checkers`]) and a [`report`] of
//! the violations. The checkers read files, so an updated checker can recheck an earlier run.
//!
//! The other scenarios check their results while running. [`dump`] uses tables that are too large
//! for a history, [`postgres`] has servers that lose commits, and [`replica`] has a database
//! instead of a consumer. [`migration`] injects no faults: it runs random DDL during an upgrade.
//! [`sink`] reads a sink's target after the faults, and compares it with the source.
//!
//! This crate does not link the product. It uses only SQL, gRPC, HTTP and processes.

pub mod checkers;
pub mod cluster;
pub mod consumer;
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
pub mod run_result;
pub mod schedule;
pub mod sink;
pub mod task_group;
pub mod trial;
pub mod workload;
