//! The JSON views of pgcapture's resources, the health verdict and the explanation of lag.
//!
//! Each view is built from `pgcapture.admin.v1` messages and serializes to the JSON that `-o json`
//! prints. The crate depends on neither the CLI nor the server, so both can use it. Tables, terminal
//! text, `--until` conditions and exit codes are in the CLI's `show` module.
//!
//! The names and the order of the serialized fields are a public interface. A field marked
//! `#[serde(skip)]` holds data that only tables and terminal text use.

pub mod certificate;
pub mod check;
pub mod cluster;
pub mod consumer;
pub mod diagnostic;
pub mod doctor;
pub mod dump;
pub mod health;
pub mod lag;
pub mod manifest;
pub mod overview;
pub mod phrase;
pub mod redact;
pub mod replica;
pub mod sink;
pub mod slot;
pub mod snapshot;
pub mod source;
pub mod stream;
pub mod upgrade;
pub mod verification;
