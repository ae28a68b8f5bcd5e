//! Sinks, which write a source's changes to Kafka, ClickHouse, webhooks, files and S3.
//!
//! The [`runner`] reads an in-process subscription, and hands batches of events to a
//! [`Sink`](sink::Sink). It acknowledges a batch only after the sink has written it durably. The
//! decisions are in the engine's module `sink`.
//!
//! Each kind of target is one module with a cargo feature of the same name, and is listed in
//! [`definition`].

#[cfg(any(feature = "clickhouse", feature = "files", feature = "webhook"))]
mod blocking;
#[cfg(feature = "clickhouse")]
mod clickhouse;
mod clock;
pub mod definition;
#[cfg(feature = "files")]
mod files;
pub mod format;
pub mod host;
#[cfg(any(feature = "clickhouse", feature = "files", feature = "webhook"))]
mod http;
#[cfg(feature = "kafka")]
mod kafka;
pub mod runner;
pub mod sink;
#[cfg(test)]
mod testing;
pub mod verify;
#[cfg(feature = "webhook")]
mod webhook;
