//! Sinks through the CLI, with real targets and independent clients that read them.

mod bad_input;
mod clickhouse;
mod dev;
mod failures;
mod migrations;
mod resync;
mod rules;
mod targets;
mod upgrades;
mod verify;
