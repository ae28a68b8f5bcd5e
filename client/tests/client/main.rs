//! Integration tests of the client crate's public API.

mod derive;
mod examples;
mod programs;
mod released;
mod streams;
mod types;
