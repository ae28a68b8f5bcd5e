//! The crate as its users see it.

mod derive;
mod examples;
mod programs;
mod released;
mod streams;
mod types;
