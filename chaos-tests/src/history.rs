//! The history of a chaos run: the messages that its readers received, in order.
//!
//! It is stored as one JSON object per line, so that an updated checker can recheck an earlier run.

pub mod event;
pub mod reader;
pub mod recorder;
pub mod row;
pub(crate) mod sampler;
