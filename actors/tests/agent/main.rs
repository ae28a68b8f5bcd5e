//! The agent against a real PostgreSQL: what is committed is in the log, once, whatever ends a
//! pipeline on the way; what cannot be had any more is declared.

mod world;

mod exactly_once;

mod lost_changes;

mod failing_disk;

mod cluster;

mod take_over;

mod slot_truth;

mod alone;

mod publication;

mod rights;

mod values;

mod log_reader;

#[path = "../postgres/address.rs"]
mod address;
