//! Replacement for `prost-build` 0.13 that does not need `protoc`.
//!
//! The `pulsar` crate compiles Pulsar's protocol at build time, and the original `prost-build`
//! requires `protoc`, which few machines have. This crate provides the one function that `pulsar`
//! calls. It parses the files with protox, which pgcapture also uses for its own protocol.

use std::{io, path::Path};

/// Generates Rust types for `.proto` files into `OUT_DIR`.
///
/// # Errors
///
/// Fails if a file is invalid or the output cannot be written.
pub fn compile_protos(files: &[impl AsRef<Path>], includes: &[impl AsRef<Path>]) -> io::Result<()> {
    let descriptors = protox::compile(files, includes).map_err(io::Error::other)?;
    prost_build_newer::Config::new().compile_fds(descriptors)
}
