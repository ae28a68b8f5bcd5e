//! Finds the programs that `deploy/lib/sink_targets.sh` has installed.

use std::{env, path::PathBuf};

use anyhow::{Context as _, Result};

/// A Python with the packages of `deploy/harness/python/requirements.txt`.
pub const PYTHON: &str = "PGCAPTURE_SINK_PYTHON";

/// A directory with the JAR files of a Kafka broker.
pub const KAFKA_LIBS: &str = "PGCAPTURE_KAFKA_LIBS";

/// A directory with the JAR files of Kafka Connect and Debezium. Only benchmarks need it.
pub const DEBEZIUM_JARS: &str = "PGCAPTURE_DEBEZIUM_JARS";

/// The SeaweedFS binary.
pub(super) const WEED: &str = "PGCAPTURE_WEED";

/// Returns the path in the environment variable `variable`.
pub(super) fn path(variable: &str) -> Result<PathBuf> {
    let path = env::var_os(variable).map(PathBuf::from);
    path.with_context(|| format!("{variable} is not set; `deploy/quickstart test` sets it"))
}

/// Returns whether the environment variable `variable` is set to a path that exists.
#[must_use]
pub fn exists(variable: &str) -> bool {
    path(variable).is_ok_and(|path| path.exists())
}

/// Returns whether all `variables` are set. Otherwise reports that the calling test is skipped.
pub(super) fn available_or_skip(variables: &[&str]) -> Result<bool> {
    match variables.iter().find_map(|variable| path(variable).err()) {
        Some(missing) => crate::skip::skip(&missing.to_string()).map(|()| false),
        None => Ok(true),
    }
}
