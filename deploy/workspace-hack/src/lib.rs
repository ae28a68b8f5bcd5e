//! No code: a dev-dependency that makes `cargo test -p CRATE` use what `cargo test --workspace` has built.
//!
//! Cargo builds a dependency with the features that the chosen packages ask for, so each choice would build most of
//! them again. The manifest names the crates that bring in the differences; `actors/tests/tidy.rs` says when one is
//! missing. Nothing that is shipped depends on this crate.
