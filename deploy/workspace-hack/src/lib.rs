//! An empty dev-dependency that lets `cargo test -p CRATE` reuse the artifacts of
//! `cargo test --workspace`.
//!
//! Cargo builds a dependency with the features that the selected packages request, so each package
//! selection would rebuild most dependencies. The manifest lists the crates that cause the feature
//! differences, and `actors/tests/tidy.rs` fails if one is missing. No shipped crate depends on
//! this one.
