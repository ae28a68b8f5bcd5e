//! Detects problems that would prevent a node from starting, without starting it.

use std::path::{Path, absolute};

use pgcapture_cluster::store::StoreError;
use pgcapture_config::{config::Config, tls::Tls};
use rustix::fs::{Access, access};

use crate::rpc::auth::Guard;

/// Reads the files and secrets that the configuration refers to, whether they are needed at startup
/// or later.
///
/// Does not check that the addresses are free, because the node may be running. Does not inspect
/// the contents of the data directory.
///
/// # Errors
///
/// Returns the error that startup would return.
pub fn check(config: &Config) -> anyhow::Result<()> {
    Guard::read(config, Tls::read(config)?)?;
    config.pulsar.check()?;
    Ok(may_write(&config.node.data_dir)?)
}

/// Checks that startup could create `directory`: its nearest existing ancestor must be writable.
fn may_write(directory: &Path) -> Result<(), StoreError> {
    let rejected = |source| StoreError::Unwritable {
        action: "write to",
        path: directory.to_owned(),
        source,
    };
    let directory = absolute(directory).map_err(rejected)?;
    let there = directory.ancestors().find(|ancestor| ancestor.exists());
    let there = there.unwrap_or(&directory);
    if !there.is_dir() {
        return Err(rejected(std::io::ErrorKind::NotADirectory.into()));
    }
    access(there, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| rejected(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_that_would_prevent_startup_are_detected() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        let config = |text: String| Config::from_text("x", &text).unwrap();
        let with = |path: &Path| config(format!("[node]\ndata_dir = \"{}\"\n", path.display()));
        assert!(check(&with(&folder.path().join("new/deep"))).is_ok());
        let rejected = check(&with(&file.join("new"))).unwrap_err();
        assert!(rejected.to_string().contains("PGC-N03"), "{rejected:#}");
        let rejected = check(&config("[auth]\ntoken = \"file:/nowhere\"\n".to_owned()));
        assert!(rejected.is_err());
        let tls = "[tls]\ncert = \"/nowhere\"\nkey = \"/nowhere\"\n".to_owned();
        assert!(check(&config(tls)).is_err());
        let pulsar = "[pulsar]\nbrokers = [\"b\"]\ntoken = \"file:/nowhere\"\n".to_owned();
        assert!(check(&config(pulsar)).is_err());
    }
}
